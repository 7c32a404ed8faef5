"""Between ``prepare`` and its window, the Salt master does not trust a host or send it jobs."""

from __future__ import annotations

import json

import mock
import pytest

from metalk8s_expand.platform.errors import UnreachableError
from metalk8s_expand.platform.salt import cache
from tests.simulation import situations
from tests.simulation.cluster import METALK8S, STANDALONE
from tests.simulation.machines import MINION
from tests.simulation.outcomes import select_ours

on_both = pytest.mark.parametrize("operator", [METALK8S, STANDALONE], indirect=True)


@pytest.fixture
def operator(tmp_path, request):
    return situations.create_operator(tmp_path, getattr(request, "param", METALK8S))


@pytest.fixture
def site(cluster):
    cluster.declare("w-2", "w-3")
    cluster.master.jobs.clear()
    assert cluster.prepare()["prepared"] == ["w-2", "w-3"]
    return cluster


def is_waiting(site, name):
    machine = site.machines[site.pillar["nodes"][name]["address"]]
    return name not in site.minions.accepted() and MINION in machine.disabled


def list_codes(result):
    return {each["code"] for each in result["error"]["problem_details"]}


def prepare_like_0_7_0(site, name):
    """That release left the minion running and accepted, and recorded no machine ID."""
    site.keys.accept(name)
    site.machine(name).start(MINION)
    path = cache.locate_record(site.context.opts, "prepared-hosts", name)
    record = json.loads(path.read_text())
    path.write_text(
        json.dumps({key: record[key] for key in ("version", "roles", "address", "key")})
    )


@on_both
def test_host_waits_through_a_reboot_and_commands_that_only_read(operator, site):
    site.power_on("w-2")
    site.minions.asked.clear()

    for command in ("plan", "expand dry_run=True", "preflight", "status", "health", "prepare"):
        assert operator.run(command).exit_code == 0

    assert is_waiting(site, "w-2")
    assert not any("w-2" in targets for targets, _, _ in site.minions.asked)


@on_both
def test_window_deploys_the_host_without_another_preparation(operator, site):
    assert operator.run("expand w-2").exit_code == 0

    assert len(site.preparations) == 2
    assert not site.machine("w-2").disabled
    assert is_waiting(site, "w-3")


def test_more_hosts_than_ssh_parallel_are_brought_back(operator, site):
    site.pillar["ssh_parallel"] = 1

    assert operator.run("expand").exit_code == 0
    assert len(site.preparations) == 2


@pytest.mark.parametrize("skip", [[], ["stale-node", "leftovers"]])
@pytest.mark.parametrize("change", [{"machine_id": "f" * 32}, {"copied_key": "another key"}])
def test_another_machine_is_never_trusted(site, change, skip):
    machine = site.machine("w-2")
    machine.copied_key = machine.minion_key
    vars(machine).update(change)
    site.pillar["nodes"]["w-2"]["preflight"] = {"skip": skip}
    site.keys.accepted.clear()

    result = site.expand("w-2")

    assert "stale-node-name-taken" in list_codes(result)
    assert not site.keys.accepted
    assert is_waiting(site, "w-2")


@on_both
def test_copy_is_not_prepared_in_place_of_the_host(operator, site):
    site.machine("w-2").has_broken_minion = True
    assert site.expand("w-2")["retcode"]
    machine = site.machine("w-2")
    machine.copied_key, machine.machine_id = machine.minion_key, "f" * 32

    assert "stale-node-name-taken" in operator.run("expand w-2").codes
    assert is_waiting(site, "w-2")


def test_minion_of_another_host_is_never_stopped(operator, site):
    prepare_like_0_7_0(site, "w-2")
    site.ssh.impostors[site.addresses["w-2"]] = site.machine("w-1")

    notes = site.prepare("w-2")["note_details"]

    assert "minion-not-stopped" in {each["code"] for each in notes}
    assert site.minions.find("w-1")
    assert not site.keys.is_accepted("w-2")


def test_host_that_is_lost_during_its_job_is_not_trusted(operator, site):
    site.declare("w-4")
    site.when(lambda: site.keys.is_accepted("w-4"), lambda: site.power_off("w-4"))

    assert not site.prepare("w-4")["ok"]
    assert not site.keys.is_accepted("w-4")

    # A killed run would have left it like this.
    site.keys.accept("w-4")
    warnings = site.call("health", "w-4")["warning_details"]
    [warning] = [each for each in warnings if each["code"] == "prepared-host-trusted"]
    assert operator.run(select_ours(warning["commands"])[0]).exit_code == 4
    assert not site.keys.is_accepted("w-4")


def test_hosts_wait_again_after_a_refusal(operator, site):
    site.machine("w-2").conflict = "firewalld is running"

    outcome = operator.run("expand")

    assert "deployment" in outcome.codes
    assert is_waiting(site, "w-2")
    assert is_waiting(site, "w-3")
    assert not site.deployments


@on_both
def test_minion_that_does_not_start_is_installed_again(operator, site):
    site.machine("w-2").has_broken_minion = True

    failed = operator.execute("expand")

    assert "minion-unresponsive" in failed.codes
    assert operator.run(failed.error_advice[0]).exit_code == 0
    assert [job.node for job in site.preparations[2:]] == ["w-2"]


def test_slow_host_waits_again_if_its_node_is_rejected(operator, site):
    site.declare("w-4")
    site.minions.delays["w-4"] = 12
    send = site.send

    def reject_node(request, serve, is_change=False, **options):
        if request == "POST /api/v1/nodes" and is_change:
            raise UnreachableError("the API server has rejected the Node")
        return send(request, serve, is_change, **options)

    with mock.patch.object(site, "send", reject_node):
        assert not site.run("expand w-4")["ok"]

    assert is_waiting(site, "w-4")
    assert operator.run("expand w-4").exit_code == 0


def test_failed_preparation_is_not_trusted_either(site):
    site.declare("w-4")
    site.behaviors["w-4"].fails_in_preparation = "no such package"

    assert not site.prepare()["ok"]

    assert is_waiting(site, "w-4")


@pytest.mark.parametrize("is_on", [True, False])
def test_advice_of_health_lets_a_host_of_0_7_0_wait(operator, site, is_on):
    prepare_like_0_7_0(site, "w-2")
    site.machine("w-2").is_on = is_on
    health = operator.run("health")
    assert [each["code"] for each in health.result["warning_details"]] == ["prepared-host-trusted"]

    report = operator.run(health.advice[0]).report

    assert report["ok"]
    assert ("minion-not-stopped" in {each["code"] for each in report["note_details"]}) != is_on
    assert "w-2" not in site.minions.accepted()
    site.power_on("w-2")
    assert operator.run("expand").exit_code == 0
    assert len(site.preparations) == 2


def test_host_of_0_7_0_is_deployed_as_it_is(operator, site):
    prepare_like_0_7_0(site, "w-2")

    assert operator.run("expand w-2").exit_code == 0
    assert len(site.preparations) == 2


@on_both
@pytest.mark.parametrize("force", [False, True])
def test_removal_frees_the_name_of_a_waiting_host(operator, site, force):
    machine = site.machine("w-2")
    machine.is_on = not force

    assert operator.run(f"remove_node w-2 force={force}").exit_code == 0

    assert site.keys.public_key("w-2") is None
    assert machine.is_wiped != force
