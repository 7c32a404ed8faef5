"""The script and the checks recognize each way to configure a host to the same effect."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.operations.preflight.checks.context import CheckContext
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.operations.preflight.findings import Finding
from metalk8s_expand.platform.remote import host_facts
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts
from tests.unit.metalk8s_expand.operations.preflight.checks.hosts import E, W, write
from tests.unit.metalk8s_expand.platform.remote.test_host_facts import ROOTS

FACTS = ("sysctl_files", "module_bans", "swap_at_boot", "swap_units", "selinux", "minion_options")
EARLY, LATE = "etc/sysctl.d/10-a.conf", "etc/sysctl.d/99-a.conf"
MODPROBE = "etc/modprobe.d/hardening.conf"
SWAP_UNIT = "etc/systemd/system/swap.target.wants/file.swap"
PERMISSIVE = {"sys/fs/selinux/enforce": "0"}
STANDALONE, METALK8S = hosts.host(), hosts.metalk8s({})


def check(root: Path, files: dict[str, str], host: CheckContext = STANDALONE) -> list[Finding]:
    for name, text in files.items():
        write(root, name, text)
    sources = {f"/{name}": str(root / name) for name in ROOTS}
    inspected = host_facts.InspectedHost(
        build_request(host.node, host.cluster, Thresholds(), {}, sources)
    )
    facts = {name: host_facts.QUICK_FACTS[name](inspected) for name in FACTS}
    return hosts.run_checks(replace(host, facts={**host.facts, **facts}))


def test_ipv6_cluster_needs_ipv6_forwarding(tmp_path: Path) -> None:
    host = hosts.host(cluster=hosts.cluster_with(pod_cidr="fd00:233::/48"))
    findings = check(tmp_path, {LATE: "net.ipv6.conf.all.forwarding = 0"}, host)
    assert "sysctls-overridden" in [finding.code for finding in findings]


@pytest.mark.parametrize(
    ("files", "host", "code", "severity"),
    [
        ({MODPROBE: "install br-netfilter /bin/true"}, STANDALONE, "kernel-modules-disabled", E),
        ({MODPROBE: "alias bridge off"}, STANDALONE, "kernel-modules-disabled", E),
        ({"proc/cmdline": "ro module_blacklist=a,br_netfilter"}, STANDALONE, "kernel-modules-disabled", E),
        ({MODPROBE: "blacklist br_netfilter"}, STANDALONE, "kernel-modules-disabled", W),
        # This module is loaded.
        ({MODPROBE: "install overlay /bin/false"}, STANDALONE, "kernel-modules-disabled", W),
        ({SWAP_UNIT: "[Swap]"}, METALK8S, "swap-at-boot", W),
        ({SWAP_UNIT: "[Swap]", "etc/fstab": "/a none swap sw"}, hosts.host({"swap": True}), "swap-on", E),
        ({"run/systemd/generator/swap.target.wants/dev-zram0.swap": "[Swap]"}, STANDALONE, "swap-at-boot", W),
        ({"etc/systemd/system/multi-user.target.wants/zramswap.service": "[Unit]"}, STANDALONE, "swap-at-boot", W),
        ({**PERMISSIVE, "etc/selinux/config": "SELINUX=Enforcing"}, STANDALONE, "selinux-enforcing-at-boot", W),
        ({**PERMISSIVE, "proc/cmdline": "enforcing=1"}, STANDALONE, "selinux-enforcing-at-boot", W),
        ({"etc/salt/minion": "master_port: 1"}, METALK8S, "minion-options", E),
    ],
)  # fmt: skip
def test_setting_is_found(
    tmp_path: Path, files: dict[str, str], host: CheckContext, code: str, severity: str
) -> None:
    [finding] = check(tmp_path, files, host)
    assert (finding.code, finding.severity) == (code, severity)


@pytest.mark.parametrize(
    "files",
    [
        {EARLY: "net.ipv4.conf.all.forwarding = 0"},
        {LATE: "net.ipv4.conf.all.forwarding = 1\nnet.ipv4.conf.ipmi0.forwarding = 0"},
        {LATE: "net.ipv6.conf.all.forwarding = 0\nnet.ipv4.conf.*.accept_source_route = 0"},
        {MODPROBE: "install cramfs /bin/false\nblacklist bridge\n# blacklist br_netfilter"},
        {MODPROBE: "install br_netfilter /sbin/modprobe --ignore-install br_netfilter"},
        {"run/systemd/generator/swap.target.requires/a.swap": "SourcePath=/etc/fstab"},
        {**PERMISSIVE, "etc/selinux/config": "SELINUX=enforcing", "proc/cmdline": "enforcing=0"},
        {"etc/salt/minion": "master_port: 1", "etc/salt/minion.d/a.conf": "user: root"},
        {"etc/salt/minion.d/.a.conf": "master_port: 1"},
        {"etc/modprobe.d/.a.conf": "install overlay /bin/false"},
    ],
    ids=str,
)
def test_harmless_setting_passes(tmp_path: Path, files: dict[str, str]) -> None:
    assert check(tmp_path, files) == []


@pytest.mark.parametrize("is_listed", [False, True])
@pytest.mark.parametrize(
    ("files", "state", "code"),
    [
        ({}, "missing", "kernel-modules"),
        ({}, None, "kernel-modules"),
        ({MODPROBE: "install bridge /bin/false"}, "loadable", "kernel-modules-disabled"),
    ],
)
def test_br_netfilter_is_only_required_for_the_sysctls_of_a_release(
    tmp_path: Path, files: dict[str, str], state: str | None, code: str, is_listed: bool
) -> None:
    sysctls = {"net.bridge.bridge-nf-call-ip6tables": "1"} if is_listed else {}
    profile = replace(hosts.METALK8S_PROFILE, requirements=replace(hosts.LISTS, sysctls=sysctls))
    host = hosts.metalk8s({"modules|br_netfilter": state})
    host = replace(host, cluster=replace(host.cluster, profiles={"2.0": profile}))

    assert [finding.code for finding in check(tmp_path, files, host)] == [code] * is_listed


@pytest.mark.parametrize("unit", ["file.swap", "swap.target"])
def test_masked_swap_passes(tmp_path: Path, unit: str) -> None:
    write(tmp_path, SWAP_UNIT, "[Swap]")
    (tmp_path / "etc/systemd/system" / unit).symlink_to("/dev/null")
    assert check(tmp_path, {}) == []
