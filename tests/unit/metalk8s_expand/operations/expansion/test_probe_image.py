"""Test that ``probe=True`` uses an image that the cluster has without the internet."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from metalk8s_expand.deployments.metalk8s.host_profile import DEFAULTS_FILE
from tests.fakes.runner import PILLAR, RunnerCalls, node
from tests.fakes.runner_scenarios import MakeRunner

pytestmark = pytest.mark.usefixtures("rendered_pillars")


def probe(runner: RunnerCalls) -> list[str]:
    """Probe w-1, and return the images of its Pod and its peer's."""
    assert runner.expand("w-1", probe=True)["ok"]
    pods = runner.cluster.kube.pod_network.created_pods
    return [pod["spec"]["containers"][0]["image"] for pod in pods]


def add_proxy(runner: RunnerCalls, name: str, image: str) -> None:
    pod = {
        "metadata": {"name": f"apiserver-proxy-{name}", "namespace": "kube-system"},
        "spec": {"containers": [{"name": "nginx", "image": image}]},
    }
    runner.cluster.kube.put_pod(pod, name)


def write(path: Path, content: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))


def test_each_pod_on_metalk8s_has_the_image_of_its_nodes_proxy(make_runner: MakeRunner) -> None:
    runner = make_runner(node("w-1"), node("w-2"))
    add_proxy(runner, "w-1", "registry.invalid/metalk8s-2.0/nginx:2-alpine")
    add_proxy(runner, "w-2", "registry.invalid/metalk8s-1.0/nginx:1-alpine")

    assert probe(runner) == [
        "registry.invalid/metalk8s-1.0/nginx:1-alpine",
        "registry.invalid/metalk8s-2.0/nginx:2-alpine",
    ]


@pytest.mark.parametrize("registry", [None, "renamed.invalid"])
def test_metalk8s_without_a_proxy_pod_has_its_toolbox(
    make_runner: MakeRunner, tmp_path: Path, registry: str | None
) -> None:
    runner = make_runner(node("w-1"), node("w-2"))
    write(tmp_path / "tree" / DEFAULTS_FILE, {"repo": {"registry_endpoint": registry}})

    expected = registry or "metalk8s-registry-from-config.invalid"
    assert probe(runner) == [f"{expected}/metalk8s-2.0/metalk8s-utils:2.0"] * 2


def test_declared_image_wins(make_runner: MakeRunner) -> None:
    runner = make_runner(node("w-1"), node("w-2"), pillar={**PILLAR, "probe_image": "own:1"})
    add_proxy(runner, "w-1", "nginx")

    assert probe(runner) == ["own:1"] * 2


@pytest.mark.parametrize("image", [None, "mirror.invalid/busybox:2"])
def test_standalone_cluster_has_the_busybox_that_it_imports(
    make_runner: MakeRunner, tmp_path: Path, image: str | None
) -> None:
    runner = make_runner(node("w-1"), node("w-2"))
    write(tmp_path / "tree/metalk8s/orchestrate/renew_certificates.sls", {})
    description = {"cluster": {"images": {"busybox": image}}}
    write(tmp_path / "pillar/declared.sls", {"metalk8s_expand": PILLAR, "metalk8s": description})

    assert probe(runner) == [image or "docker.io/library/busybox:1.37"] * 2
