"""What the releases offered and stored. See *Compatibility* in ``docs/dev/develop.md``."""
