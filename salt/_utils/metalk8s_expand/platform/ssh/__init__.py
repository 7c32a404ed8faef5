"""OpenSSH: commands, keys, host keys and the diagnosis of failures. Runs on the Salt master.

Start at ``command``, which runs ``ssh`` for a ``target`` within the limits of ``process``.
``scripts`` uses it to run the modules of ``platform/remote`` on a host.

Only after a failure does ``diagnosis`` examine the port, the private key and the host keys, or
``proxy`` the debug log of a login through a jump host. Both name a cause from ``failures``, which
has the hint for it.
"""
