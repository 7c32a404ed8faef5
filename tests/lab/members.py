"""The etcd members of the lab."""

from __future__ import annotations

import json

from tests.lab.hosts import ETCDCTL, kubectl

MEMBERS = ["bootstrap", "cp-1", "cp-2"]


def voters() -> list[str]:
    """Return the voters that the member on bootstrap lists."""
    command = [*ETCDCTL.split(), "member", "list", "--write-out=json"]
    members = json.loads(
        kubectl("--namespace=kube-system", "exec", "etcd-bootstrap", "--", *command)
    )["members"]
    assert not any(member.get("isLearner") for member in members)
    return sorted(str(member["name"]) for member in members)
