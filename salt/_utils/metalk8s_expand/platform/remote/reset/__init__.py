"""The parts of the script ``reset_host.py``.

Its four jobs are ``inspection``, ``clearing``, ``api_server`` and ``wipe``. The other modules serve
several of them. On the host they all share one namespace, so no two may define the same name, and
they import each other only as ``from MODULE import NAMES``.
"""
