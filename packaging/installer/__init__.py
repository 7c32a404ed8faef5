"""Install metalk8s-expand into the Salt master of a MetalK8s bootstrap host.

The archive ships this package with its ``install`` command (``bundle/install_script.py``). It must
work on Python 3.6 with only the standard library, because a bootstrap host has nothing else. Like
MetalK8s's own scripts, it queries and restarts the Salt master through ``crictl``.

Start reading at ``install.py`` and ``uninstall.py``. Both follow two rules:

* Every check runs before the first change, so a rejected run leaves the host as it was.
* A run may be killed at any point, and the next run completes it, because unfinished work is
  noted in installed.json (see ``record.py``).

Import modules at the top of a file only. When the installed copy of the installer runs with
``--uninstall``, it deletes its own source files, so a later import would fail.
"""
