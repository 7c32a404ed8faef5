"""Tests of the choice of the kubeconfig from the master's configuration."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.kubernetes.client import (
    EXTENSION_OPTION,
    SALT_OPTION,
    Kubeconfig,
    find_kubeconfig,
)

OURS = {"metalk8s_expand": {"kubeconfig": "/etc/kubernetes/ours.conf"}}
METALK8S = {"kubernetes.kubeconfig": "/etc/salt/master-kubeconfig.conf"}


@pytest.mark.parametrize(
    ("opts", "chosen"),
    [
        ({}, Kubeconfig("/etc/kubernetes/admin.conf", None, "the default")),
        ({"metalk8s_expand": None}, Kubeconfig("/etc/kubernetes/admin.conf", None, "the default")),
        (OURS, Kubeconfig("/etc/kubernetes/ours.conf", None, EXTENSION_OPTION)),
        (METALK8S, Kubeconfig("/etc/salt/master-kubeconfig.conf", None, SALT_OPTION)),
        ({**METALK8S, **OURS}, Kubeconfig("/etc/kubernetes/ours.conf", None, EXTENSION_OPTION)),
    ],
)
def test_kubeconfig_of_operator_precedes_that_of_metalk8s(
    opts: dict[str, Any], chosen: Kubeconfig
) -> None:
    assert find_kubeconfig(opts) == chosen


def test_context_belongs_to_kubeconfig_of_same_option() -> None:
    opts = {**METALK8S, "kubernetes.context": "theirs"}
    assert find_kubeconfig(opts).context == "theirs"
    assert find_kubeconfig({**opts, **OURS}).context is None
    ours = {"metalk8s_expand": {"kubeconfig": "/etc/kubernetes/ours.conf", "context": "ours"}}
    assert find_kubeconfig({**opts, **ours}).context == "ours"


def test_our_context_applies_to_any_kubeconfig() -> None:
    ours = {"metalk8s_expand": {"context": "ours"}}
    assert find_kubeconfig(ours).context == "ours"
    assert find_kubeconfig({**METALK8S, "kubernetes.context": "theirs", **ours}).context == "ours"


def test_unknown_context_is_not_blamed_on_the_kubeconfig(tmp_path: Path) -> None:
    path = tmp_path / "kubeconfig"
    path.write_text("contexts: [{name: admin, context: {cluster: one}}]")
    with pytest.raises(UnreachableError, match="amdin") as error:
        find_kubeconfig({"metalk8s_expand": {"kubeconfig": path, "context": "amdin"}}).connect()
    assert error.value.cause == "context-unknown"


def test_missing_kubeconfig_is_reported_with_both_options() -> None:
    with pytest.raises(UnreachableError, match="/nowhere") as error:
        find_kubeconfig({"kubernetes.kubeconfig": "/nowhere"}).connect()
    assert "kubernetes.kubeconfig" in str(error.value.hint)
    assert "metalk8s_expand:kubeconfig" in str(error.value.hint)
