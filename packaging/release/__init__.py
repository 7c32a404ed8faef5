"""Build the files of a release: wheel, archive, bills of materials, release notes and checksums.

``make release`` runs ``python -m release``. See docs/release.md for the whole procedure.
"""
