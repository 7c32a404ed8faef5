"""A cluster in memory on which the real runner functions run. See docs/dev/develop.md."""
