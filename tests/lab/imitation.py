"""A lab whose master serves the imitation of MetalK8s 134."""

from __future__ import annotations

import json
import os
from contextlib import contextmanager

import pytest

from tests.lab.hosts import ENVIRONMENT, ETCDCTL, get, lab, on, runner

NAME = "metalk8s-134"


@contextmanager
def imitation_lab(nodes):
    """Create the lab with a bootstrap node and this many blank hosts, and destroy it afterwards."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "METALK8S_LAB_NAME", NAME)
        patch.setitem(ENVIRONMENT, "LAB_TREE", "134")
        as_it_is = os.environ.get("LAB_AS_IT_IS")
        if not as_it_is:
            lab("destroy")
            lab("up", "--nodes", str(nodes), timeout=3600)
        yield
        if not (as_it_is or os.environ.get("KEEP_LAB")):
            lab("destroy")


def members():
    """Return the members of etcd."""
    output = on("bootstrap", *ETCDCTL.split(), "member", "list", "--write-out=json").stdout
    return json.loads(output)["members"]


def count_dns_rollouts():
    return get("deployment", "coredns", "--namespace=kube-system")["metadata"]["generation"]


def run_successfully(function, *arguments):
    """Call a runner function, require exit code 0, and return its result."""
    code, result, process = runner(function, *arguments, timeout=1800)
    assert code == 0, json.dumps(result, indent=1)[-5000:] + process.stderr[-3000:]
    return result
