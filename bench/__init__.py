"""Benchmarks of this extension. Run them with ``make bench``.

Most of them compare the extension with a baseline: another way to do the same work, such as
kubectl, Ansible or kubeadm. They fail if the ratio between the two exceeds a limit.

* ``api``: registration, planning and the roster, against a real API server;
* ``ssh`` and ``preflight``: checks of hundreds of simulated hosts, through a real sshd;
* ``fleet``: the cost of commands on 5,000 simulated nodes, with a real API server;
* ``expansion``: complete expansions on lab hosts, which run real Salt and Kubernetes;
* ``dead_host``: runs on lab hosts that crash or reboot;
* ``sync``: what the archive adds to the sync of a minion;
* ``old_salt``: commands on Salt 3002 and Salt 3006, in two labs.

The other modules support these. docs/measurements.md has the results.
"""

import sys
from pathlib import Path

# Make this checkout's library importable under the name that Salt's sync gives it. The Salt
# programs that are measured do not use this path.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "salt" / "_utils"))
# The builders of the archives.
sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "packaging"))
