"""The deployment follows from the files of a saltenv."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import mock
import pytest

from metalk8s_expand.cluster.context import ClusterContext
from metalk8s_expand.deployments.detection import RENEWAL
from metalk8s_expand.deployments.metalk8s.deployment import MetalK8s
from metalk8s_expand.deployments.resolver import resolve_deployment
from metalk8s_expand.deployments.standalone.deployment import Standalone
from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt.file_server import FileServer
from metalk8s_expand.platform.salt.saltenv import DEPLOY_NODE_SLS

VERSION = "134.0.0"


@pytest.fixture(autouse=True)
def server(tmp_path: Path) -> Iterator[mock.Mock]:
    """A file server that serves ``tmp_path`` as the saltenv of VERSION."""

    def find_file(path: str, saltenv: str) -> dict[str, str]:
        exists = saltenv == f"metalk8s-{VERSION}" and (tmp_path / path).exists()
        return {"path": str(tmp_path / path) if exists else ""}

    with mock.patch.object(FileServer, "_server", mock.Mock()) as served:
        served.find_file.side_effect = find_file
        yield served


def serve(root: Path, *names: str) -> ClusterContext:
    for name in names:
        path = root / f"{name.replace('.', '/')}.sls"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    return ClusterContext({})


@pytest.mark.parametrize(
    ("names", "expected"),
    [((DEPLOY_NODE_SLS,), MetalK8s), ((DEPLOY_NODE_SLS, RENEWAL), Standalone), ((), Standalone)],
)
def test_saltenv_is_resolved_once_from_its_states(tmp_path, server, names, expected):
    cluster = serve(tmp_path, *names)
    deployment = resolve_deployment(cluster, VERSION)
    assert isinstance(deployment, expected)

    server.find_file.reset_mock()
    assert resolve_deployment(cluster, VERSION) is deployment
    server.find_file.assert_not_called()


def test_unreadable_defaults_do_not_change_the_deployment(tmp_path):
    cluster = serve(tmp_path, DEPLOY_NODE_SLS)
    (tmp_path / "metalk8s" / "defaults.yaml").write_text("{")

    deployment = resolve_deployment(cluster, VERSION)

    assert isinstance(deployment, MetalK8s)
    with pytest.raises(UnreachableError):
        deployment.read_host_requirements(cluster, VERSION, dict)


def test_failing_file_server_is_not_taken_for_standalone(tmp_path, server):
    server.find_file.side_effect = OSError
    with pytest.raises(UnreachableError) as caught:
        resolve_deployment(serve(tmp_path), VERSION)
    assert caught.value.code == "file-server-unreadable"
