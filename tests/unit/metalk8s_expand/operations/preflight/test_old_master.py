"""On MetalK8s 128 to 133, the master and the hosts both have Python 3.6."""

import pytest

from metalk8s_expand.operations.preflight.checks.system import check_python
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import cluster_with, host


@pytest.mark.parametrize(
    ("master_python", "host_python", "passes"),
    [((3, 6), [3, 6, 8], True), ((3, 6), [3, 5, 2], False), ((3, 10), [3, 6, 8], False)],
)
def test_host_needs_no_newer_python_than_the_master(master_python, host_python, passes):
    context = host({"python": host_python}, cluster=cluster_with(master_python=master_python))

    assert (check_python(context) is None) == passes
