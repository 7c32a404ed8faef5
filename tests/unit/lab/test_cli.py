"""Test the arguments, the output and the errors of the command line."""

import ipaddress
import json
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import mock
import pytest
import yaml
from metalk8s_lab import bootstrap, cli, parallel, settings
from metalk8s_lab.builders import artifacts, golang, salt_env
from metalk8s_lab.builders.cache import digest, get_or_build
from metalk8s_lab.errors import LabError
from metalk8s_lab.hosts import host, identity, machine, network
from metalk8s_lab.lab import Lab
from metalk8s_lab.lock import locked

from tests.timing import GENEROUS_S


def test_exec_passes_the_command_unchanged():
    arguments = cli.parse(["exec", "cp-1", "--", "ls", "--all", "-n", "--", "x"])
    assert (arguments.node, arguments.argv) == ("cp-1", ["ls", "--all", "-n", "--", "x"])


def test_snapshot_has_a_default_name():
    assert cli.parse(["snapshot"]).name == "default"


def test_unknown_host_fails_with_a_message(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("METALK8S_LAB_STATE", str(tmp_path))
    with mock.patch("os.geteuid", return_value=0):
        assert cli.main(["exec", "nope", "--", "true"]) == 125
        assert "there is no host 'nope'" in capsys.readouterr().err


def test_status_as_json_lists_the_hosts(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("METALK8S_LAB_STATE", str(tmp_path))
    monkeypatch.setattr(network, "exists", lambda: False)
    with mock.patch.object(host, "find_init_pid", return_value=None):
        (tmp_path / "lab.json").write_text('{"nodes": 1}')
        assert cli.main(["status", "--json"]) == 0
        hosts = json.loads(capsys.readouterr().out)["hosts"]
        assert hosts == [
            {"name": "bootstrap", "address": "10.200.0.10", "pid": None},
            {"name": "cp-1", "address": "10.200.0.11", "pid": None},
        ]


def test_lab_keeps_the_family_of_its_first_start(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("METALK8S_LAB_STATE", str(tmp_path))
    monkeypatch.setattr(network, "exists", lambda: False)
    with mock.patch.object(host, "find_init_pid", return_value=None):
        (tmp_path / "lab.json").write_text('{"nodes": 0, "family": "ipv6"}')
        assert cli.main(["status", "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["hosts"][0]["address"] == "fd00:200::10"
        monkeypatch.setenv("LAB_FAMILY", "dual")
        with pytest.raises(
            LabError, match=r"has ipv6 addresses, but LAB_FAMILY is dual: .* destroy"
        ):
            Lab(settings.from_environment()).up()


@pytest.mark.parametrize(
    ("family", "network", "expected"),
    [
        ("ipv4", "Address=10.200.0.11/24\nGateway=10.200.0.1\nLinkLocalAddressing=no\n", {}),
        (
            "ipv6",
            "Address=fd00:200::11/64\nGateway=fd00:200::1\nLinkLocalAddressing=ipv6\n",
            {},
        ),
        (
            "dual",
            "Address=fd00:200::11/64\nGateway=fd00:200::1\n"
            "Address=10.200.0.11/24\nGateway=10.200.0.1\nLinkLocalAddressing=ipv6\n",
            {"ssh": {"host": "10.200.0.11"}},
        ),
    ],
)
def test_host_and_declaration_have_addresses_of_the_family(
    monkeypatch, tmp_path, family, network, expected
):
    monkeypatch.setenv("METALK8S_LAB_STATE", str(tmp_path))
    monkeypatch.setenv("LAB_FAMILY", family)
    lab = Lab(settings.from_environment())
    lab_host = lab.hosts[1]
    assert network in identity._render_network_config(lab_host, family)
    declared = yaml.safe_load(bootstrap.render_declaration(lab))["metalk8s_expand"]["nodes"]
    assert list(declared) == ["cp-1", "cp-2", "infra-1", "worker-1"]
    cp_1 = {"profile": "control-plane", "address": str(lab_host.address), **expected}
    assert declared["cp-1"] == cp_1
    values = yaml.safe_load(bootstrap.render_template(lab, "bootstrap.yaml"))
    networks = values["networks"]
    assert ipaddress.ip_address(str(lab_host.address)) in ipaddress.ip_network(
        networks["controlPlane"]["cidr"][0]
    )
    master = yaml.safe_load(bootstrap.render_template(lab, "99-metalk8s.conf"))
    assert master["interface"] == str(lab.bootstrap.address)
    assert master.get("ipv6", False) is (family != "ipv4")


@pytest.fixture
def build(monkeypatch, tmp_path, capsys):
    """Return a function that runs ``lab build`` and returns its exit code and standard error.

    The cache starts empty. The machine checks and the build itself are mocked.
    """
    monkeypatch.setenv("METALK8S_LAB_STATE", str(tmp_path / "state"))
    monkeypatch.setenv("METALK8S_LAB_CACHE", str(tmp_path / "cache"))
    with (
        mock.patch.object(machine, "check", return_value=None),
        mock.patch.object(machine, "install_packages", return_value=None),
        mock.patch.object(Lab, "build", lambda lab: lab.settings.cache),
    ):

        def call(**variables):
            for name, value in variables.items():
                monkeypatch.setenv(name, str(value))
            code = cli.main(["build"])
            return code, capsys.readouterr().err

        yield call


def test_only_the_first_build_warns_of_its_duration(build, tmp_path):
    code, stderr = build()
    assert code == 0
    assert str(tmp_path / "cache") in stderr

    artifacts.get_cache_path(settings.from_environment()).mkdir(parents=True)

    assert build() == (0, "")


def test_build_rejects_missing_directory_of_programs(build, tmp_path):
    code, stderr = build(KUBERNETES_BINARIES=tmp_path / "nowhere")
    assert (code, stderr.count("there is no such directory")) == (1, 1)


def test_lock_has_one_holder_at_a_time(tmp_path):
    with locked(tmp_path), pytest.raises(LabError, match="still holds"), locked(tmp_path, wait=0):
        pass
    with locked(tmp_path, wait=0):
        pass


def test_cache_ignores_result_of_failed_build(tmp_path):
    def fail(directory):
        (directory / "half").touch()
        raise LabError("no")

    with pytest.raises(LabError):
        get_or_build(tmp_path / "thing", "a thing", fail)
    assert not (tmp_path / "thing").exists()
    assert list(
        get_or_build(
            tmp_path / "thing", "a thing", lambda directory: (directory / "whole").touch()
        ).iterdir()
    ) == [tmp_path / "thing" / "whole"]


def test_concurrent_builds_of_one_cache_entry_run_once(tmp_path):
    builds = []
    all_started = threading.Barrier(4)

    def build(directory):
        builds.append(directory)
        for number in range(100):
            (directory / str(number)).touch()

    def request(_):
        all_started.wait()
        return len(list(get_or_build(tmp_path / "thing", "a thing", build).iterdir()))

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(request, range(4))) == [100] * 4
    assert len(builds) == 1


def test_interrupted_parallel_build_is_not_cached(tmp_path):
    builders = []

    def build(_directory):
        builders.append(threading.current_thread())
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        assert parallel._interrupted.wait(GENEROUS_S)

    with mock.patch.object(parallel, "_interrupted", threading.Event()):
        with pytest.raises(KeyboardInterrupt):
            parallel.run_all(lambda: get_or_build(tmp_path / "thing", "a thing", build))
        # A pool does not wait for a thread whose start was interrupted.
        builders[0].join(GENEROUS_S)
        assert not builders[0].is_alive()

    assert not (tmp_path / "thing").exists()


def test_digest_depends_on_every_input():
    assert len({digest("a", "b"), digest("ab"), digest("a", ["b"]), digest("b", "a")}) == 4


@pytest.mark.parametrize(
    ("text", "numbers"),
    [("go version go1.26.8 linux/amd64", (1, 26)), ("go version go1.9 x", (1, 9)), ("?", (0, 0))],
)
def test_go_version_is_parsed_to_two_numbers(text, numbers):
    assert golang.parse_version(text) == numbers


@pytest.mark.parametrize(
    ("path", "minion", "master"),
    [
        ("lib/python3.13/site-packages/salt/minion.py", True, True),
        ("lib/python3.13/site-packages/salt/modules/test.py", True, True),
        ("lib/python3.13/site-packages/pip/__init__.py", False, True),
        ("lib/python3.13/site-packages/pip-25.0.dist-info/METADATA", False, True),
        ("lib/python3.13/site-packages/libcloud/compute.py", False, False),
        ("lib/python3.13/site-packages/x/tests/test_x.py", False, False),
        ("include/site/python3.13/x.h", False, False),
        ("bin/salt-call", True, True),
    ],
)
def test_salt_archive_omits_files_that_a_node_does_not_need(path, minion, master):
    assert (
        salt_env._is_needed(path, with_pip=False),
        salt_env._is_needed(path, with_pip=True),
    ) == (minion, master)
