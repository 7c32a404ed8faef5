"""Every call that the library makes into Salt. This package must run on Python 3.6.

On Salt 3006 and newer, these are ordinary function calls. Salt 3002 has a Python that is too old
for the rest of the library, which therefore runs in a child process, while this package runs in
Salt's process. ``dispatch.py`` explains how a call gets from one to the other.

So that both cases work, the functions here contain no decisions of ours, and take and return only
plain data: strings, numbers, lists and dictionaries. They raise whatever Salt raises.
"""
