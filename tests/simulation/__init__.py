"""A cluster in memory on which the real runner functions run. docs/develop.md explains it."""
