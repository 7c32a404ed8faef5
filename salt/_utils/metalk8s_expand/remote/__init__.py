"""Scripts that the Salt master sends over SSH to hosts that may not have Salt.

Each script is a single file that runs on Python 3.6 or later and uses only the standard library.
"""
