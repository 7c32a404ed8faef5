#!py
"""Stand in for the operator's pillar files, which may not render. See isolation.py."""

import os
import runpy


def run():
    isolation = runpy.run_path(os.path.join(os.path.dirname(__file__), "isolation.py"))
    return isolation["render_pillar"](__opts__, __grains__, __pillar__, __salt__)
