"""Benchmarks that guard against regressions. Run them with ``make bench``.

Each part is a module whose ``measure_round`` yields the samples of one round:

* ``plan``: the time of ``plan``, relative to Salt's startup;
* ``worker``: the time to add one prepared worker, relative to its deployment;
* ``window``: the time to add six prepared nodes, relative to the manual procedure;
* ``write_gap``: the longest gap between writes while a large etcd gets a second member;
* ``dead_host``: how long runs wait for a host that crashes or reboots;
* ``fleet``: the cost of commands on 5,000 simulated nodes.

``limits`` has every limit, and ``rows`` judges the samples. The first five parts share ``lab``.
``fleet`` uses ``simulated_nodes`` instead. docs/measurements.md has the results.
"""

import sys
from pathlib import Path

# Make this checkout's library importable under the name that Salt's sync gives it. The Salt
# programs that are measured do not use this path.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "salt" / "_utils"))
# The helpers of the lab tests import the builders of the archives.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "packaging"))
