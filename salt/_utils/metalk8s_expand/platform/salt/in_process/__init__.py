"""The code that has to run inside Salt's own process. On Salt 3002, that is Python 3.6.

It extends or patches Salt's classes, inspects Salt's process, or holds objects that cannot be
copied to another process. A plain call of Salt needs nothing here: see ``dispatch``.

This is a package of its own because Python 3.6 cannot import the rest of the library, not even its
errors. So it contains no decisions of ours, takes and returns only plain data, and raises whatever
Salt raises.
"""
