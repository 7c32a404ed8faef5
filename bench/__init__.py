"""Benchmarks. Most compare this project with a "peer": another tool that does the same work."""

import sys
from pathlib import Path

# Make this checkout's library importable under the name that Salt's sync gives it. The Salt
# programs that are measured do not use this path.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "salt" / "_utils"))
