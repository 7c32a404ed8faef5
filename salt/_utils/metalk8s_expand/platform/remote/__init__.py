"""Code for hosts that do not have the library.

The Salt master sends it over SSH to hosts that may not have Salt, or syncs it to minions whose
Python is too old for the library. Each module runs on Python 3.6 or later, and uses only the
standard library, except that ``read_certificates.py`` needs a minion's PyYAML. A script that is
sent over SSH may import its own parts, as ``reset_host.py`` does: see ``script_source.py``.
"""
