"""Strict parsers for untrusted input: the pillar, arguments and responses of other hosts.

For the operator's input, start at ``reader``. It checks a mapping against a table of keys, applies
the parsers in ``scalars``, and collects every problem with its path. For a response from another
host, use ``schema``.
"""
