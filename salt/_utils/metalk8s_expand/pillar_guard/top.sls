#!py
"""Attach the pillar guard, and return the operator's top file. See isolation.py."""

import os
import runpy

isolation = runpy.run_path(os.path.join(os.path.dirname(__file__), "isolation.py"))
# Not in run(), where Salt would replace a render error with a traceback of this file.
top = isolation["render_top"]()


def run():
    return top
