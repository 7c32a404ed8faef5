"""Strict parsers for untrusted input: the pillar, arguments and responses of other hosts."""
