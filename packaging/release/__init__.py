"""Build the files of a release: wheel, archives, bills of materials, notes and checksums.

``make release`` runs ``python -m release``. See docs/dev/release.md for the whole procedure.
"""
