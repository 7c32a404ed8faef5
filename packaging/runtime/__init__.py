"""Assemble the private Python runtime that runs the library on masters with Salt 3002.

The runtime is an interpreter from conda-forge and libraries from PyPI. ``pins`` lists them, and
``assembly.collect_files`` returns their files.
"""
