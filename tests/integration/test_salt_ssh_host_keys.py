"""Run real salt-ssh of both Salt versions against a real sshd, on a master set up like MetalK8s's."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import mock
import pytest
import salt.config

from metalk8s_expand.cluster.config import settings
from metalk8s_expand.cluster.hosts import roster, unverified_hosts
from metalk8s_expand.platform.salt import orchestration_result, salt_ssh
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
from metalk8s_expand.platform.ssh.client import SshClient
from tests import extension, masters, old_salt
from tests.integration.sshd import Server, keygen

pytestmark = pytest.mark.slow

ROSTERS = Path(__file__).resolve().parents[2] / "salt/_roster"
# It resolves, so salt-ssh would connect to it even without an entry.
NODE = "localhost"
RAW = {"tgt": NODE, "fun": "id", "ssh": True, "raw_shell": True, "roster": "kubernetes"}
TREE = {
    "host": "user: {cmd.run: [name: id -u]}",
    "state": f"state: {{salt.state: [tgt: {NODE}, sls: host, ssh: true, roster: kubernetes]}}",
    # Salt 3002 passes no roster on from this state.
    "function": f"function: {{salt.function: [name: test.ping, tgt: {NODE}, ssh: true]}}",
    "nested": "nested: {salt.runner: [name: state.orchestrate, mods: state]}",
    "raw": f"{{% set result = salt.saltutil.cmd(**{RAW}) %}}"
    "raw: {test.show_notification: [text: {{ result | json | json }}]}",
}

JOB = f"""
import json, sys, time
sys.path.insert(0, {str(extension.LIBRARY)!r})
import salt.config
from metalk8s_expand.platform.salt.orchestrations import Orchestrations
jobs = Orchestrations(salt.config.master_config(sys.argv[1]))
job = jobs.generate_job_id()
jobs.start(job, "state", "base", {{}})
while jobs.result(job) is None and not jobs.is_dead(job):
    time.sleep(0.3)
print(json.dumps(jobs.result(job)))
"""


@pytest.fixture(scope="module")
def server():
    running = Server()
    (running.base / "home/mk-salt").chmod(0o777)
    try:
        yield running
    finally:
        running.stop()


class Master:
    def __init__(self, base, programs, server):
        self.base, self.programs, self.server = base, programs, server
        self.thin = server.base / "scratch" / base.name
        self.right_key = Path(f"{server.host_key}.pub").read_text()
        self.wrong_key = Path(f"{keygen(base / 'other')}.pub").read_text()
        # The entry of MetalK8s's own roster.
        entry = {"host": "127.0.0.1", "port": server.port, "user": "mk-salt"}
        entry["priv"] = str(server.key)
        files = {
            **{f"tree/{name}.sls": text for name, text in TREE.items()},
            "rosters/kubernetes.py": f"def targets(tgt, tgt_type): return {{tgt: {entry}}}",
            "roster": "{}",
        }
        for name, text in files.items():
            (base / name).parent.mkdir(exist_ok=True)
            (base / name).write_text(text)
        shutil.copy(ROSTERS / f"{salt_ssh.ROSTER}.py", base / "rosters")

    def configure(self, host_key=None, **options):
        config = {
            **masters.QUICK_OPTIONS,
            "root_dir": str(self.base),
            "sock_dir": "/s",
            "file_roots": {"base": [str(self.base / "tree")]},
            "roster_dirs": [str(self.base / "rosters")],
            "roster": "kubernetes",
            "roster_file": str(self.base / "roster"),
            "no_host_keys": True,
            "ssh_passwd": "unused",
            **options,
        }
        (self.base / "master").write_text(json.dumps(config))
        self.opts = salt.config.master_config(str(self.base / "master"))
        ssh = {"port": self.server.port, "user": "mk-salt", "sudo": True}
        if host_key:
            ssh["host_key"] = host_key.strip()
        entry = {"profile": "worker", "address": "192.0.2.1", "version": "1", "ssh": ssh}
        declared = settings.parse({"nodes": {"w-1": entry}})
        node = declared.node("w-1")
        node = replace(node, ssh=replace(node.ssh, host="127.0.0.1", key_path=str(self.server.key)))
        self.node = node
        with mock.patch.object(roster, "THIN_DIRECTORY", str(self.thin)):
            roster.store_entry(self.opts, declared, node, NODE)

    def run(self, program, *arguments):
        """Return the output, and whether sshd has let the user in."""
        log = self.server.base / "log"
        start = len(log.read_text())
        result = subprocess.run(
            [self.programs / program, f"--config-dir={self.base}", "--out=json", *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=masters.LIMIT_S,
            check=False,
        )
        assert result.stdout, result.stderr
        return result.stdout, "mk-salt" in log.read_text()[start:]

    def orchestrate(self, sls):
        (self.base / f"tree/{salt_ssh.ROSTER_SLS}.sls").write_text(salt_ssh.ROSTER_SOURCE)
        mods = json.dumps([salt_ssh.ROSTER_SLS, *sls.split(",")])
        output, has_login = self.run("salt-run", "state.orchestrate", mods)
        result = json.loads(output)
        orchestration_result.restore_ssh_output(result, Orchestrations(self.opts)._read_job_cache)
        return result, has_login


@pytest.fixture(scope="module", params=["current", "3002"])
def master(request, server, tmp_path_factory):
    base = tmp_path_factory.mktemp("m")
    programs, python = Path(sys.executable).parent, os.readlink(server.base / "bin/python3")
    if request.param == "3002":
        programs = old_salt.find_programs()
        python = programs / "python3.6"
    link = server.base / "scratch/bin/python3"
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(python)
    buses = masters.silent_bus(base / "s")
    if request.param != "3002":
        (base / "ssh-preflight.sh").write_text("#!/bin/sh\n")
    yield Master(base, programs, server)
    for bus in buses:
        bus.close()


def build_jump(server):
    jump = server.target().build_ssh_command()
    return f'ProxyCommand="{" ".join(jump)} -W %h:%p 127.0.0.1"'


def test_right_key_gets_states_under_sudo_through_a_jump_host(master, server):
    master.configure(master.right_key, ssh_options=[build_jump(server)])

    result, has_login = master.orchestrate("state")

    assert (orchestration_result.find_problems(result), has_login) == ([], True)
    assert '"stdout": "0"' in json.dumps(result)


def test_wrong_key_is_reported(master):
    master.configure(master.wrong_key)

    result, has_login = master.orchestrate("state")

    problems = orchestration_result.find_problems(result)
    assert not has_login
    assert "HAS CHANGED" in problems[0].text
    assert "ssh-keygen" not in problems[0].text


def test_key_that_changes_during_a_state_is_reported(master, server, tmp_path):
    # Once salt-ssh has unpacked Salt, the next connection finds another key in known_hosts.
    known_hosts, proxy = tmp_path / "known_hosts", tmp_path / "proxy"
    known_hosts.write_text(f"* {master.right_key}")
    proxy.write_text(
        f"test ! -e {master.thin}/salt-call || echo '* {master.wrong_key}' >{known_hosts}\n"
        f"exec {' '.join(server.target().build_ssh_command())} -W $1 127.0.0.1"
    )
    options = [f'ProxyCommand="sh {proxy} %h:%p"', "UpdateHostKeys=no"]
    master.configure(known_hosts_file=str(known_hosts), ssh_options=options)
    shutil.rmtree(master.thin, ignore_errors=True)

    result, _ = master.orchestrate("state")

    assert orchestration_result.find_problems(result)
    cluster = mock.Mock(opts=master.opts, ssh=SshClient)
    error = unverified_hosts.find_rejected_key(cluster, settings.Settings(), master.node)
    assert error.cause == "host-key-changed"


@pytest.mark.parametrize("master", ["current"], indirect=True)
def test_job_of_a_run_needs_no_adjustments_to_reject_a_key(master):
    master.configure(master.wrong_key)
    (master.base / f"tree/{salt_ssh.ROSTER_SLS}.sls").unlink(missing_ok=True)

    command = [sys.executable, "-c", JOB, master.base / "master"]
    output = subprocess.check_output(command, timeout=masters.LIMIT_S)

    assert "HAS CHANGED" in orchestration_result.find_problems(json.loads(output))[0].text


def test_unknown_key_gets_no_login_from_any_kind_of_call(master, server):
    options = ["StrictHostKeyChecking=no", build_jump(server)]
    master.configure(known_hosts_file="/dev/null", ignore_host_keys=True, ssh_options=options)

    result, has_login = master.orchestrate("raw,nested,function")

    assert not has_login
    states = {state.name: state for state in orchestration_result.parse_states(result)}
    assert "Host key verification failed" in states["raw"].comment
    assert (states["nested"].ok, states["function"].ok) == (False, False)


def test_missing_roster_connects_to_nothing(master, server, tmp_path):
    defaults = {"ssh_port": server.port, "ssh_user": "mk-salt", "ssh_priv": str(server.key)}
    master.configure(master.wrong_key, roster_dirs=[str(tmp_path)], **defaults)

    result, has_login = master.orchestrate("function")

    assert salt_ssh.ROSTER in orchestration_result.find_problems(result)[0].text
    assert not has_login


def test_roster_of_metalk8s_is_unchanged_outside_a_run(master):
    master.configure(master.wrong_key, ssh_passwd="")

    output, has_login = master.run("salt-run", "state.orchestrate", "raw")

    assert has_login, output
    assert "uid=" in output
