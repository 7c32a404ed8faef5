"""Code for hosts that do not have the library.

The Salt master sends it over SSH to hosts that may not have Salt, or syncs it to minions whose
Python is too old for the library. Each module is a single file that runs on Python 3.6 or later. It
uses only the standard library, except that ``read_certificates.py`` needs a minion's PyYAML.
"""
