"""Run a lab of real hosts on one machine, using only the standard library.

The entry point is ``lab/lab``.
"""
