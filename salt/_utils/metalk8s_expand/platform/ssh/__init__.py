"""OpenSSH on the Salt master: commands, scripts and host keys.

Start at ``client``. It makes a ``login`` to a ``target``, within the limits of ``process``. If that
fails, ``diagnosis`` looks the login's log up in the table of ``failures``.
"""
