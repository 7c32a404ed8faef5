"""Run the renewal with Salt on the CA's own node, with certificates that are valid for minutes.

A temporary directory replaces the real one.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from saltfactories.manager import FactoriesManager

from metalk8s_expand.cluster.certificates import signing_policies, x509
from metalk8s_expand.deployments.standalone.host import fence
from tests import extension, masters
from tests.functional.sls_site import CLUSTER, Chunk, Site, documented

ROLES = ["bootstrap", "master", "etcd", "infra"]
MINUTE = 1 / 1440
STATE = "Issue the certificates"
OF_SALT_API = {
    "Generate the key of salt-api",
    "Sign the certificate of salt-api",
    "Restart salt-api",
}


class Node:
    """The minion of the bootstrap node, with ports that no other process uses.

    It runs a copy of the extension whose paths point into the test's directory.
    """

    def __init__(self, factories: FactoriesManager, site: Site) -> None:
        self.site = site
        self.pki = site.base / "pki"
        roles = site.base / "srv" / "metalk8s" / "roles"
        roles.unlink()
        shutil.copytree(extension.served("roles"), roles)
        extension_copy = site.base / "extension"
        kinds = ("modules", "pillar", "states", "utils")
        for kind in kinds:
            shutil.copytree(extension.ROOT / "salt" / f"_{kind}", extension_copy / f"_{kind}")
        library = extension_copy / "_utils" / "metalk8s_expand"
        for path in (
            roles / "map.jinja",
            roles / "ca" / "init.sls",
            library / "cluster" / "certificates" / "signing_policies.py",
        ):
            path.write_text(path.read_text().replace(signing_policies.PKI, str(self.pki)))
        epoch = library / "deployments" / "standalone" / "host" / "fence.py"
        epoch.write_text(epoch.read_text().replace(fence.PATH, str(site.epoch)))
        # Keep the test away from this machine's salt-api and its files.
        api = roles / "bootstrap" / "salt_api.sls"
        text = api.read_text().replace("/etc/salt/pki/api", str(site.base / "api"))
        assert text.count("ctr --namespace k8s.io") == 2
        api.write_text(text.replace("ctr --namespace k8s.io", "true"))
        inspection = library / "cluster" / "certificates" / "inspection.py"
        inspection.write_text(
            inspection.read_text().replace(
                "ports: Mapping[str, int] = signing_policies.PORTS", "ports: Mapping[str, int] = {}"
            )
        )
        assert "= signing_policies.PORTS" not in inspection.read_text()
        plugins = {
            option: [str(extension_copy / Path(path).name) for path in paths]
            for option, paths in extension.tree_options(*kinds).items()
        }
        self._minion = masters.minion(
            factories, site.base / "minion", "bootstrap", plugins, **site.options()
        )

    def apply(self, sls: str = "metalk8s.roles.certificates") -> list[Chunk]:
        command = self._minion.salt_call_cli(
            timeout=masters.LIMIT_S, environ=extension.environment()
        )
        states = command.run("--local", "state.apply", sls).data
        assert isinstance(states, dict), states
        return list(states.values())

    def serials(self) -> dict[str, str]:
        return {
            purpose: x509.read_certificate(f"{self._path(path)}.crt").serial
            for purpose, path in signing_policies.list_paths(ROLES).items()
        }

    def keys(self) -> dict[str, bytes]:
        return {
            purpose: self._path(f"{path}.key").read_bytes()
            for purpose, path in signing_policies.list_paths(ROLES).items()
        }

    def _path(self, path: str) -> Path:
        return Path(path.replace(signing_policies.PKI, str(self.pki)))


def changed(states: list[Chunk]) -> set[str]:
    assert all(state["result"] for state in states), [
        state for state in states if not state["result"]
    ]
    return {state["__id__"] for state in states if state["changes"]}


def signed(states: list[Chunk]) -> dict[str, str]:
    """Return why each certificate was signed. Only salt-api's states may also have changed."""
    assert changed(states) - OF_SALT_API == {STATE}
    [changes] = [state["changes"] for state in states if state["__id__"] == STATE]
    return dict(changes)


@pytest.fixture(scope="module")
def node(
    salt_factories: FactoriesManager, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Node]:
    with documented(salt_factories, tmp_path_factory.mktemp("renewal")) as site:
        yield Node(salt_factories, site)


@pytest.mark.full
def test_certificate_is_created_kept_and_renewed(node: Node) -> None:
    """A certificate is created, kept while enough time is left, then renewed with the same key."""
    purposes = set(signing_policies.list_paths(ROLES))
    days = {"certificate_days": 10 * MINUTE, "certificate_renew_days": 2 * MINUTE}
    node.site.describe({**CLUSTER, **days})
    node.apply("metalk8s.roles.ca")
    started = time.time()
    first_run, again = node.apply(), node.apply()
    assert signed(first_run) == dict.fromkeys(purposes, "it does not exist")
    assert changed(again) == set()
    certificate = x509.read_certificate(node.pki / "admin.crt")
    assert started - 60 <= certificate.not_after - 600 <= time.time() + 60
    serials, keys = node.serials(), node.keys()

    node.site.describe({**CLUSTER, "certificate_renew_days": 400})
    started = time.time()
    renewed = node.apply()
    assert signed(renewed) == dict.fromkeys(purposes, "less than 400 days are left")
    assert "Sign the certificate of salt-api" in changed(renewed)
    assert node.keys() == keys
    assert not set(node.serials().values()) & set(serials.values())
    certificate = x509.read_certificate(node.pki / "admin.crt")
    assert started - 60 <= certificate.not_after - 365 * 86_400 <= time.time() + 60
