"""The library behind the metalk8s_expand Salt plugins. docs/dev/design.md describes its layers.

Keep this file free of state: Salt can load it twice when the library is synced.
"""

__version__ = "0.7.0"
