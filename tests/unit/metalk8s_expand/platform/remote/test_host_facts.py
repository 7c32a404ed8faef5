"""Test the script on every installed Python, on files of other systems, and with calls that hang."""

from __future__ import annotations

import ast
import errno
import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hypothesis
import mock
import pytest
from hypothesis import strategies as st

from metalk8s_expand.operations.preflight.checks.context import FACTS_SCHEMA
from metalk8s_expand.platform.parsing.schema import find_schema_error
from metalk8s_expand.platform.remote import host_facts, reset_host
from metalk8s_expand.platform.ssh.client import parse_response
from tests.fakes.clock import FakeClock
from tests.ports import free_port
from tests.timing import GENEROUS_S, HANG_S, does_not_hang

SOURCE = Path(host_facts.__file__).read_text(encoding="utf-8")
LOCAL = "127.0.0.1"
# Longer than a DNS label may be, so the resolver sends no query for it.
UNRESOLVABLE = "x" * 64
ROOTS = ("etc", "proc", "sys", "run", "var", "usr", "lib")


@pytest.fixture
def make_host(tmp_path: Path) -> Any:
    """Return a factory for a host with fake files. Keyword arguments become keys of the request."""

    def make(files: dict[str, str], **request: Any) -> host_facts.InspectedHost:
        for path, text in files.items():
            target = tmp_path / path.lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            target.write_text(text, encoding="utf-8")
        sources = {f"/{name}": str(tmp_path / name) for name in ROOTS}
        return host_facts.InspectedHost(
            {"sources": {**sources, **request.pop("sources", {})}, **request}
        )

    return make


def gather(host: host_facts.InspectedHost, fact: str) -> Any:
    return host_facts.gather_facts({**host.request, "only": [fact]})[fact]


def test_script_has_syntax_of_python_3_6() -> None:
    ast.parse(SOURCE, feature_version=(3, 6))


@pytest.mark.parametrize("path", [host_facts.MINION_KEY, host_facts.MASTER_KEY, "/etc/salt/minion"])
def test_unreadable_file_of_the_minion_makes_the_leftovers_unknown(
    make_host: Any, path: str
) -> None:
    host = make_host({"/etc/salt/pki/minion/other": ""})
    assert gather(host, "leftovers") == []
    os.symlink(host.redirect(path), host.redirect(path))
    assert gather(host, "leftovers") is None


@pytest.mark.heavy
def test_hung_mount_costs_no_other_fact(make_host: Any) -> None:
    host = make_host(
        {"/etc/salt/minion_id": "other", "/proc/self/mountinfo": MOUNTS},
        directories=["/"],
        seconds=1,
    )
    request = {**host.request, "only": ["directories", "minion_id", "leftovers"]}
    released = threading.Event()
    with mock.patch.object(host_facts, "inspect_directory", lambda *_: released.wait(HANG_S)):
        result = host_facts.gather_facts(request)
    released.set()
    assert (result["minion_id"], result["leftovers"]) == ("other", [])


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"Last login\n{host_facts.MARK}" + '{"a": 1}\n', {"a": 1}),
        (f'{host_facts.MARK}{{"a": 1}}\n{host_facts.MARK}{{"a": 2}}\nbye', {"a": 2}),
        (f"{host_facts.MARK}[1]", None),
        (f"{host_facts.MARK}{{", None),
        (f'x{host_facts.MARK}{{"a": 1}}', None),
        ("", None),
    ],
)
def test_output_is_found_among_other_output(text: str, expected: Any) -> None:
    assert parse_response(text, host_facts.MARK) == expected


# Files of other systems.

TCP = """  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 0 0 10 0
   1: 0100007F:1D13 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 2 1 0 100 0 0 10 0
  12: 0A00C80A:94A2 0B00C80A:280A 01 00000000:00000000 00:00000000 00000000     0        0 3 1 0 100 0 0 10 0
"""
TCP6 = f"   0: {0:032}:280A {0:032}:0000 0A 00000000:00000000 00:00000000 00000000  0  0 4 1 0"
STATUS = """Package: docker.io
Essential: no
Status: install ok installed

Package: containerd
Status: deinstall ok config-files

Package: kubelet
Status: hold ok installed
Description: x
 Package: cri-o
"""
NAMES = ["docker.io", "containerd", "containerd.io", "kubelet", "cri-o", "docker-ce"]
DROP_IN = "/etc/salt/minion.d/site.conf"


@pytest.mark.parametrize(
    ("fact", "files", "request_", "expected"),
    [
        ("system", {"/etc/os-release": 'ID="rocky"\nVERSION_ID="8.10"\nNAME=x\n'}, {}, {"id": "rocky", "version": "8.10"}),
        ("system", {"/usr/lib/os-release": "ID=debian"}, {}, {"id": "debian", "version": ""}),
        ("system", {}, {}, None),
        ("architecture", {}, {"sources": {"architecture": "riscv64"}}, "riscv64"),
        ("memory_mb", {"/proc/meminfo": "nonsense"}, {}, None),
        ("cgroups", {}, {}, None),
        ("swap", {}, {}, None),
        ("swap_at_boot", {"/etc/fstab": "/swap.img none swap sw 0 0"}, {}, True),
        ("swap_at_boot", {"/etc/fstab": "#/a none swap sw\n/b none swap sw,noauto"}, {}, False),
        ("ports", {"/proc/net/tcp": TCP, "/proc/net/tcp6": TCP6}, {}, [22, 7443, 10250]),
        ("ports", {}, {}, None),
        ("listeners", {"/proc/net/tcp": TCP * 2}, {"ports": [22]}, [["0.0.0.0", 22, ""]]),
        ("listeners", {}, {"ports": [22]}, None),
        ("packages", {"/var/lib/dpkg/status": STATUS}, {"packages": NAMES}, ["docker.io", "kubelet"]),
        ("packages", {}, {"packages": NAMES}, None),
        ("missing_directories", {}, {}, None),
        ("services", {}, {"services": ["firewalld"]}, {}),
        ("route", {}, {"route": "127.0.0.9"}, ""),
        ("name_servers", {"/etc/resolv.conf": "#nameserver x\n nameserver a # x\nnameserver b\nnameserver c\nnameserver d"}, {}, ["a", "b", "c"]),
        ("minion_options", {DROP_IN: "\ufeffid: 'vm' # x\r\nlog_level: info\n\"master\":\n  - a\n", f"{DROP_IN}.rpmsave": "id: x"}, {},
         [[DROP_IN, "id", "vm"], [DROP_IN, "master", ""]]),
        ("leftovers", {"/etc/a/.keep": "", "/etc/n/.old.conf": ""}, {"leftovers": ["/etc/a", "/etc/n/*"]}, ["/etc/n/.old.conf"]),
        ("machine_id", {"/etc/machine-id": "abc\n"}, {}, "abc"),
        ("machine_id", {}, {}, ""),
        ("product_uuid", {"/sys/class/dmi/id/product_uuid": "u-1\n"}, {}, "u-1"),
        ("cpus", {"/sys/devices/system/cpu/online": "0-3,6,8-9\n"}, {}, 7),
        ("memory_mb", {"/proc/meminfo": "MemFree: 1 kB\nMemTotal:       2048000 kB\n"}, {}, 2000),
        ("swap", {"/proc/swaps": "Filename Type\n/dev/sda2 partition\n"}, {}, True),
        ("swap", {"/proc/swaps": "Filename Type\n"}, {}, False),
        ("systemd", {"/run/systemd/system/x": ""}, {}, True),
        ("systemd", {}, {}, False),
        ("cgroups", {"/sys/fs/cgroup/cgroup.controllers": "cpu memory\n"}, {}, {"version": 2, "controllers": ["cpu", "memory"]}),
        ("cgroups", {"/proc/cgroups": "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpu\t1\t1\t1\nmemory\t0\t1\t0\n"}, {},
         {"version": 1, "controllers": ["cpu"]}),
        ("selinux", {"/sys/fs/selinux/enforce": "1", "/etc/selinux/config": "# SELINUX=x\nSELINUX=enforcing\nSELINUXTYPE=targeted"}, {},
         {"mode": "enforcing", "configured": "enforcing"}),
        ("selinux", {"/sys/fs/selinux/enforce": "0"}, {}, {"mode": "permissive", "configured": ""}),
        ("selinux", {}, {}, {"mode": "disabled", "configured": ""}),
        ("sysctls", {"/proc/sys/a/b": "5\n"}, {"sysctls": ["a.b", "a.c"]}, {"a.b": "5", "a.c": None}),
        ("sysctl_files", {"/etc/sysctl.d/99-z.conf": "# a.b = 0\na.b=1\n-a/c = 2\nother=3\n", "/usr/lib/sysctl.d/10-y.conf": "a.b = 7",
                          "/usr/lib/sysctl.d/99-z.conf": "a.b = hidden", "/etc/sysctl.d/README": "a.b = 9"}, {"sysctls": ["a.b", "a.c"]},
         [["/usr/lib/sysctl.d/10-y.conf", "a.b", "7"], ["/etc/sysctl.d/99-z.conf", "a.b", "1"], ["/etc/sysctl.d/99-z.conf", "a.c", "2"]]),
        ("minion_id", {"/etc/salt/minion": "#id: no\nid: w-1 # mine\n"}, {}, "w-1"),
        ("minion_id", {"/etc/salt/minion": "id: w-1", "/etc/salt/minion.d/99-metalk8s.conf": "id: 'w-2'"}, {}, "w-2"),
        ("minion_id", {"/etc/salt/minion_id": "w-3\n"}, {}, "w-3"),
        ("minion_id", {}, {}, None),
        ("minion_key", {"/etc/salt/pki/minion/minion.pub": "KEY\n"}, {}, "KEY"),
        ("leftovers", {"/etc/a/x": "", "/etc/b": "", "/etc/c/d/e": "", "/etc/n/1": "", "/etc/n/2": ""},
         {"leftovers": ["/etc/a", "/etc/b", "/etc/c", "/etc/absent", "/etc/n/*", "/etc/m/*"]},
         ["/etc/a", "/etc/b", "/etc/c", "/etc/n/1", "/etc/n/2"]),
    ],
)  # fmt: skip
def test_fact_is_read_from_files(
    make_host: Any, fact: str, files: dict[str, str], request_: dict[str, Any], expected: Any
) -> None:
    assert gather(make_host(files, **request_), fact) == expected


def test_empty_directory_is_not_a_leftover(make_host: Any, tmp_path: Path) -> None:
    (tmp_path / "etc" / "empty").mkdir(parents=True)
    assert host_facts.find_leftovers(make_host({}, leftovers=["/etc/empty", "/etc/empty/*"])) == []


LISTS = {
    "/lib/modules/6.1/modules.dep": "kernel/fs/overlayfs/overlay.ko.xz:\nkernel/net/x/br_netfilter.ko: kernel/net/bridge/bridge.ko\n",
    "/lib/modules/6.1/modules.builtin": "kernel/net/netfilter/nf_conntrack.ko\n",
    "/proc/sys/kernel/osrelease": "6.1\n",
}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (LISTS, ["loadable", "loadable", "builtin"]),
        ({**LISTS, "/lib/modules/6.1/modules.dep": ""}, ["missing", "missing", "builtin"]),
        ({**LISTS, "/proc/sys/kernel/modules_disabled": "1"}, ["missing", "missing", "builtin"]),
        ({**LISTS, "/proc/modules": "overlay 1 0 - Live 0x0\n"}, ["loaded", "loadable", "builtin"]),
        (
            {**LISTS, "/proc/filesystems": "nodev\toverlay\n\txfs\n"},
            ["loaded", "loadable", "builtin"],
        ),
        (
            {**LISTS, "/proc/sys/net/bridge/bridge-nf-call-iptables": "1"},
            ["loadable", "loaded", "builtin"],
        ),
        ({**LISTS, "/sys/module/br_netfilter/refcnt": "1"}, ["loadable", "loaded", "builtin"]),
        # A newer kernel was installed and its predecessor removed.
        ({**LISTS, "/proc/sys/kernel/osrelease": "6.0"}, ["missing", "missing", "missing"]),
        # A container has no modules of its own.
        (
            {"/proc/sys/kernel/osrelease": "6.1", "/proc/sys/net/netfilter/nf_conntrack_max": "1"},
            [None, None, "loaded"],
        ),
    ],
)
def test_modules(make_host: Any, files: dict[str, str], expected: list[Any]) -> None:
    names = ["overlay", "br_netfilter", "nf_conntrack"]
    assert list(host_facts.read_module_states(make_host(files, modules=names)).values()) == expected


def test_listeners_of_requested_ports_with_their_processes(make_host: Any, tmp_path: Path) -> None:
    lines = TCP.replace("    0 2 1 0 100", "    0 777 1 0 100")
    files = {"/proc/net/tcp": lines, "/proc/net/tcp6": "", "/proc/44/comm": "kube-controller\n",
             "/proc/44/cmdline": "/usr/local/bin/kube-controller-manager\0--x\0", "/proc/45/comm": "sh"}  # fmt: skip
    host = make_host(files, ports=[7443, 22])
    (tmp_path / "proc" / "44" / "fd").mkdir()
    (tmp_path / "proc" / "44" / "fd" / "3").symlink_to("socket:[777]")
    (tmp_path / "proc" / "44" / "fd" / "4").symlink_to("/dev/null")
    inodes = [line.split()[9] for line in lines.splitlines()[1:3]]
    assert inodes[1] == "777"
    assert host_facts.list_listeners(host) == [
        ["0.0.0.0", 22, ""],
        ["127.0.0.1", 7443, "kube-controller-manager"],
    ]
    assert host_facts.list_listeners(make_host(files)) == []


@pytest.mark.parametrize("address", [LOCAL, "::1"])
def test_a_listener_of_this_machine(address: str) -> None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.create_server((address, 0), family=family) as server:
        port = server.getsockname()[1]
        listeners = host_facts.list_listeners(host_facts.InspectedHost({"ports": [port]}))
    # The kernel picks a port that is free on this address. It may be in use on another.
    [result] = [listener for listener in listeners if listener[0] == address]
    assert result[:2] == [address, port]
    assert result[2]


MOUNTS = """22 1 0:21 / / rw,relatime - ext4 /dev/root rw
23 22 0:22 / /var rw shared:1 - xfs /dev/sdb rw
24 22 0:23 / /var/lib rw - nfs4 server:/x rw
25 22 0:24 / /var/lib rw - overlay overlay ro
26 22 0:25 / /mnt/a\\040b rw - btrfs /dev/sdc rw
27 22 0:26 / /mnt/nfs rw - nfs4 server:/x rw
"""


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("/variable", ("/", "ext4", False, 2)),
        ("/var", ("/var", "xfs", False, 2)),
        ("/var/lib/etcd", ("/var/lib", "overlay", True, 2)),
        ("/mnt/a b/c", ("/mnt/a b", "btrfs", False, 2)),
        # The server may be gone, so its space is not queried.
        ("/mnt/nfs", ("/mnt/nfs", "nfs4", False, None)),
    ],
)
def test_the_mount_of_a_path(make_host: Any, path: str, expected: tuple[Any, ...]) -> None:
    host = make_host({"/proc/self/mountinfo": MOUNTS}, directories=[path])
    space = os.statvfs_result((4096, 4096, 0, 0, 512, 0, 0, 9, 0, 255))
    with mock.patch.object(os, "statvfs", return_value=space), mock.patch.object(os.path, "isdir"):
        result = gather(host, "directories")[path]
    assert tuple(map(result.get, ("mount", "type", "read_only", "free_mb"))) == expected


def test_directories_that_are_not_there_yet(tmp_path: Path) -> None:
    path = str(tmp_path / "not" / "yet")
    result = host_facts.inspect_directories(host_facts.InspectedHost({"directories": [path]}))[path]
    assert result["free_mb"] > 0
    assert result["type"]


# Commands of other systems.


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Put a command of this name first in the PATH."""
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}:{os.environ['PATH']}")

    def make(name: str, text: str) -> None:
        (tmp_path / "bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / "bin" / name).chmod(0o755)

    return make


# The network.


@pytest.fixture
def full_port() -> Iterator[int]:
    """A port whose accept queue is full, so connections time out."""
    with socket.create_server((LOCAL, 0), backlog=0) as server:
        waiting = []
        for _ in range(4):
            client = socket.socket()
            client.setblocking(False)
            client.connect_ex(server.getsockname())
            waiting.append(client)
        yield server.getsockname()[1]
        for client in waiting:
            client.close()


@pytest.mark.heavy
def test_connections(silent_port: int, full_port: int) -> None:
    closed = free_port()
    host = host_facts.InspectedHost(
        {
            "connect": [
                [LOCAL, silent_port],
                [LOCAL, closed],
                [LOCAL, full_port],
                [UNRESOLVABLE, 1],
            ],
            "timeout": 1,
        }
    )
    # Postpone the overall deadline, so that only the timeout of each connection applies.
    host.started += GENEROUS_S
    host.deadline += GENEROUS_S
    assert host_facts.try_connections(host) == {
        f"{LOCAL}:{silent_port}": "",
        f"{LOCAL}:{closed}": "connection refused",
        f"{LOCAL}:{full_port}": "no answer",
        f"{UNRESOLVABLE}:1": "the name does not resolve",
    }


def test_connecting_until_it_works() -> None:
    try_connect = host_facts.try_connect
    with socket.socket() as server:
        server.bind((LOCAL, 0))
        port = server.getsockname()[1]

        def connect_then_listen(*arguments: Any) -> str:
            problem: str = try_connect(*arguments)
            server.listen()
            return problem

        with mock.patch.object(
            host_facts, "try_connect", side_effect=connect_then_listen
        ) as attempts:
            assert host_facts.connect_all([(LOCAL, port)], GENEROUS_S) == {f"{LOCAL}:{port}": ""}
    assert attempts.call_count == 2


def test_connecting_ends_with_the_window(clock: FakeClock) -> None:
    port = free_port()
    started = clock.monotonic()
    with mock.patch.object(host_facts, "time", clock):
        problems = host_facts.connect_all([(LOCAL, port)], 10)
    assert problems == {f"{LOCAL}:{port}": "connection refused"}
    assert clock.monotonic() - started == pytest.approx(10, abs=0.2)


def etcd_request(ports: list[int], peers: list[str], **changes: Any) -> dict[str, Any]:
    return {
        "node": "a",
        "seconds": HANG_S,
        "window": HANG_S,
        "listen": {str(port): {"address": LOCAL, "peers": peers} for port in ports},
        **changes,
    }


def test_listening_ends_with_the_window() -> None:
    ports = [free_port(), free_port()]
    host = host_facts.InspectedHost(etcd_request(ports, ["127.0.0.9"], window=0.3))
    with does_not_hang():
        result = host_facts.listen_for_peers(host)
    assert time.monotonic() >= host.started + 0.3
    assert result == {str(port): {"problem": "", "heard": []} for port in ports}


def test_port_that_is_taken_is_reported_alone(make_host: Any, silent_port: int) -> None:
    result = gather(make_host({}, **etcd_request([silent_port, free_port()], [])), "listen")
    assert [each["problem"] for each in result.values()] == ["EADDRINUSE", ""]


@pytest.mark.parametrize("adds_etcd", [False, True])
def test_host_of_an_earlier_run_only_listens_if_etcd_is_new_to_it(
    make_host: Any, adds_etcd: bool
) -> None:
    request = etcd_request([free_port()], [], adds_etcd=adds_etcd)
    assert len(gather(make_host({"/etc/salt/minion": "id: a"}, **request), "listen")) == adds_etcd


def test_names_are_resolved() -> None:
    assert host_facts.resolve_names(host_facts.InspectedHost({"resolve": ["localhost", UNRESOLVABLE]})) == {
        "localhost": "", UNRESOLVABLE: "the name does not resolve",
    }  # fmt: skip
    with mock.patch.object(socket, "getaddrinfo", lambda *arguments: time.sleep(30)):
        assert host_facts.resolve_names(
            host_facts.InspectedHost({"resolve": ["slow"], "timeout": 0.1})
        ) == {"slow": None}


FILES = [
    "/etc/os-release", "/etc/machine-id", "/etc/resolv.conf", "/etc/salt/minion", "/etc/salt/minion.d/a.conf",
    "/etc/selinux/config", "/etc/sysctl.d/a.conf", "/proc/cgroups", "/proc/filesystems", "/proc/meminfo", "/proc/modules",
    "/proc/net/tcp", "/proc/swaps", "/proc/self/mountinfo", "/sys/devices/system/cpu/online",
]  # fmt: skip
WORDS = st.sampled_from(
    ["id:", "ID=", "=", ":", "-", "0-3", ",", "0A", "00000000:1F90", "MemTotal:", "kB", "/", "ext4", "\\040", "0"]
)  # fmt: skip
TEXTS = st.lists(st.lists(WORDS | st.text(max_size=4), max_size=12).map(" ".join), max_size=4)


@hypothesis.given(st.dictionaries(st.sampled_from(FILES), TEXTS.map("\n".join), min_size=1))
def test_facts_of_any_files_match_the_schema(make_host: Any, files: dict[str, str]) -> None:
    """A file may hold anything: the fact is either unknown or valid."""
    host = make_host(dict.fromkeys(FILES, "") | files, modules=["overlay"], sysctls=["a"])
    for name, function in host_facts.QUICK_FACTS.items():
        result = json.loads(json.dumps(host_facts.call_or_none(function, host)))
        assert find_schema_error(result, FACTS_SCHEMA[name]) == "", name


@hypothesis.given(st.text(alphabet='{}[]"\\:,0e-n \n', max_size=60))
def test_any_output_parses_to_a_dict_or_none(text: str) -> None:
    assert isinstance(
        parse_response(f"noise\n{host_facts.MARK}{text}", host_facts.MARK), dict | None
    )


# The disk.


def test_fsync_is_measured(tmp_path: Path) -> None:
    request = {
        "seconds": GENEROUS_S,
        "fsync": {"path": str(tmp_path), "writes": 20, "seconds": GENEROUS_S},
        "sources": {"fsync": 0.02},
    }
    started = time.monotonic()
    result = host_facts.benchmark_fsync(host_facts.InspectedHost(request))
    total_ms = (time.monotonic() - started) * 1000
    assert (result["path"], result["problem"], result["writes"]) == (str(tmp_path), "", 20)
    # The slowest write cannot include the 20 ms of each of the other 19.
    assert 20 <= result["p99_ms"] <= total_ms - 19 * 20


def test_fsync_of_a_slow_disk_ends(tmp_path: Path) -> None:
    request = {
        "fsync": {"path": str(tmp_path), "writes": 1000, "seconds": 0.3},
        "sources": {"fsync": 0.1},
    }
    assert host_facts.benchmark_fsync(host_facts.InspectedHost(request))["writes"] <= 3


@pytest.mark.parametrize("call", ["open", "posix_fallocate"])
def test_fsync_on_a_full_disk(make_host: Any, tmp_path: Path, call: str) -> None:
    host = make_host({}, fsync={"path": str(tmp_path), "writes": 1, "seconds": 1})
    with mock.patch.object(os, call, side_effect=OSError(errno.ENOSPC, "x")):
        assert gather(host, "fsync") == {"path": str(tmp_path), "problem": "ENOSPC"}


@pytest.mark.parametrize(
    ("listing", "commands"),
    [
        ("    (ALL) NOPASSWD: ALL", ["ALL"]),
        ("    (ALL) ALL\n    (root) NOPASSWD: /bin/a secret, /bin/b", ["/bin/a", "/bin/b"]),
        ("    (ALL : ALL) SETENV: NOPASSWD: /bin/a, PASSWD: /bin/b", ["/bin/a"]),
        ("    env_reset, !authenticate\n\n    (ALL) ALL", ["ALL"]),
        ("another format", None),
    ],
)
def test_sudo_commands_need_no_password(make_host, monkeypatch, listing, commands) -> None:
    monkeypatch.setenv("SUDO_USER", "deploy")
    monkeypatch.setattr(host_facts, "run_program", lambda *_: mock.Mock(stdout=listing))

    assert host_facts.list_sudo_commands(make_host({})) == commands


def test_salt_paths_are_those_that_a_run_clears() -> None:
    assert host_facts.SALT_PATHS == (reset_host.THIN_DIRECTORY, reset_host.GRAINS)
