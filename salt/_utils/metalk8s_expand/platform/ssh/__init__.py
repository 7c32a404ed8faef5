"""OpenSSH: commands, keys, host keys and the diagnosis of failures. Runs on the Salt master.

Start at ``client``, which runs ``ssh`` for a ``target`` within the limits of ``process``. Only
after a failure does ``diagnosis`` examine the port, the keys, or the debug log of a login through a
jump host. It names a cause from ``failures``, which has the hint for it.
"""
