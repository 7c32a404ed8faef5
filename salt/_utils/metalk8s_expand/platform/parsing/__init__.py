"""Strict parsers for untrusted input: the pillar, arguments and responses of other hosts.

For the operator's input, start at ``reader``. It takes a mapping key by key, applies the parsers in
``scalars``, and collects every problem with its pillar path. For a response from another host, use
``schema``.
"""
