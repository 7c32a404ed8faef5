"""Follow the tutorial and the guides on nodes. ``tests/documented.py`` explains their markers."""

import pytest

from tests.lab import guides
from tests.lab.book import open_guide
from tests.lab.clusters import runs_on
from tests.lab.hosts import REPOSITORY, get, lab, names
from tests.lab.snapshots import changes, keeps
from tests.lab.standalone import expanded


@keeps(expanded)
def test_tutorial_leaves_the_cluster_as_it_was():
    before = names(get("nodes"))

    with open_guide("tutorial.md"):
        pass

    report = REPOSITORY / "report.html"
    html = report.read_text(encoding="utf-8")
    report.unlink()
    assert "worker-2" in html
    assert names(get("nodes")) == before
    # The next tests need a host that has never been a node.
    lab("reset", "worker-2")


@pytest.mark.full
@changes(expanded)
def test_node_is_added_by_hand_without_metalk8s():
    with open_guide("standalone.md"):
        pass

    assert "worker-2" in names(get("nodes"))


@pytest.mark.full
@runs_on(guides.CLUSTER)
@pytest.mark.parametrize(
    "stage",
    [
        pytest.param(stage, marks=changes(stage.parent, into=stage), id=stage.build.__name__)
        for stage in guides.dead_master_replaced.lineage[1:]
    ],
)
def test_guide(stage, cluster):
    """Each stage follows its guides, and checks their outcome."""
    stage.build(cluster)
