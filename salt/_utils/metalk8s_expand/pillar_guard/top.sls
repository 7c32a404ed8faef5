#!py
"""Stand in for the operator's top file, which may not render. See isolation.py."""

import os
import runpy


def run():
    isolation = runpy.run_path(os.path.join(os.path.dirname(__file__), "isolation.py"))
    return isolation["render_top"](__opts__, __salt__)
