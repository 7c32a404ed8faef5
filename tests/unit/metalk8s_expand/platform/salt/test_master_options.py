"""The master's options work in both spellings, and a key without effect is reported."""

from __future__ import annotations

from typing import Any

import pytest
import yaml

from metalk8s_expand.platform.kubernetes.client import EXTENSION_OPTION, Kubeconfig, find_kubeconfig
from metalk8s_expand.platform.salt.master import find_ignored_options, read_extension_options


def load(text: str) -> dict[str, Any]:
    return {"kubernetes.kubeconfig": "/theirs", 4506: "a number as key", **yaml.safe_load(text)}


@pytest.mark.parametrize(
    "text",
    [
        "metalk8s_expand: {kubeconfig: /ours, context: c, keep_reports: 3}",
        "metalk8s_expand:kubeconfig: /ours\nmetalk8s_expand:context: c\n"
        "metalk8s_expand:keep_reports: 3",
        "metalk8s_expand:kubeconfig: /ours\nmetalk8s_expand: {context: c, keep_reports: 3}",
        "metalk8s_expand:context: c\nmetalk8s_expand: {kubeconfig: /ours, context: c, keep_reports: 3}",
    ],
)
def test_options_are_nested_or_flat(text: str) -> None:
    opts = load(text)

    assert find_kubeconfig(opts) == Kubeconfig("/ours", "c", EXTENSION_OPTION)
    assert read_extension_options(opts)["keep_reports"] == 3
    assert find_ignored_options(opts) == []


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("metalk8s_expand: {kubeconfg: /ours}", "/theirs"),
        ("metalk8s_expand: {known_hosts_file: /ours}", "/theirs"),
        ("metalk8s_expand: {1: /ours}", "/theirs"),
        ("metalk8s_expand:kube_config: /ours", "/theirs"),
        ("metalk8s_expand.kubeconfig: /ours", "/theirs"),
        ("metalk8s_expand_kubeconfig: /ours", "/theirs"),
        ("metalk8s-expand:kubeconfig: /ours", "/theirs"),
        ("MetalK8s-expand: {kubeconfig: /ours}", "/theirs"),
        ("metalk8s_expand:kubeconfig: /flat\nmetalk8s_expand: {kubeconfig: /nested}", "/nested"),
    ],
)
def test_key_without_effect_is_a_warning(text: str, path: str) -> None:
    opts = load(text)

    assert find_kubeconfig(opts).path == path
    assert [problem.code for problem in find_ignored_options(opts)] == ["master-option-ignored"]


def test_options_of_the_installer_and_the_lab_are_no_warning() -> None:
    opts = load("metalk8s_expand_tree: /tree\nmetalk8s_expand: {artifacts: a, probe_sources: {}}")
    assert find_ignored_options(opts) == []
