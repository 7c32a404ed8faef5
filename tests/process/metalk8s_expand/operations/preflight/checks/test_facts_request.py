"""Compare the facts of this machine with their schema."""

from __future__ import annotations

import json
import os

from metalk8s_expand.cluster.config.preflight import Thresholds
from metalk8s_expand.operations.preflight.checks.context import FACTS_SCHEMA
from metalk8s_expand.operations.preflight.facts_request import build_request
from metalk8s_expand.platform.parsing.schema import find_schema_error
from metalk8s_expand.platform.remote import host_facts
from tests.unit.metalk8s_expand.operations.preflight.checks import hosts


def test_facts_of_this_machine_match_the_schema() -> None:
    request = build_request(hosts.node(), hosts.CLUSTER, Thresholds())
    request.update(listen=None, connect=[], retry=[], paths=[], arp=[], seconds=5)
    request["sources"] = {"/etc/resolv.conf": os.devnull}
    facts = host_facts.gather_facts(request)  # type: ignore[no-untyped-call]
    assert find_schema_error(json.loads(json.dumps(facts)), FACTS_SCHEMA) == ""
    assert set(facts) == set(FACTS_SCHEMA)
