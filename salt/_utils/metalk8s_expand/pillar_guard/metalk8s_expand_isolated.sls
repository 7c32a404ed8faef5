#!py
"""Attach the pillar guard for metalk8s_expand.sls, which cannot be written in Python.

Salt registers a Python SLS in sys.modules under its file name, where it would replace the library.
"""

import os
import runpy


def run():
    isolation = runpy.run_path(os.path.join(os.path.dirname(__file__), "isolation.py"))
    isolation["attach_guard"]()
    return {}
