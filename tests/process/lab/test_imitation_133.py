"""Compare the imitation of MetalK8s 133 with a built archive."""

from metalk8s_lab import bootstrap

from bundle import old_minions, thin_plugins
from tests.unit.lab import test_imitation_133 as unit_tests

# Fixtures shared with the unit tests.
tree = unit_tests.tree


def test_tree_hides_no_file_of_the_archive(tree):
    root = bootstrap.REPOSITORY
    files = {**thin_plugins.collect_files(root), **old_minions.collect_files(root)}
    served = [name.removeprefix("salt-3002/") for name in files if name.startswith("salt-3002/")]

    assert "_modules/metalk8s_expand_host.py" in served
    assert [name for name in served if (tree / name).exists()] == []
