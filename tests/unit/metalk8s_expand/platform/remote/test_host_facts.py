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
from metalk8s_expand.operations.preflight.facts_request import DEFAULT_REQUEST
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


def test_script_has_syntax_of_python_3_6() -> None:
    ast.parse(SOURCE, feature_version=(3, 6))


@pytest.mark.parametrize("path", [host_facts.MINION_KEY, host_facts.MASTER_KEY, "/etc/salt/minion"])
def test_unreadable_file_of_the_minion_makes_the_leftovers_unknown(
    make_host: Any, path: str
) -> None:
    host = make_host({"/etc/salt/pki/minion/other": ""})
    assert host_facts.gather_facts(host.request)["leftovers"] == []
    os.symlink(host.redirect(path), host.redirect(path))
    assert host_facts.gather_facts(host.request)["leftovers"] is None


@pytest.mark.heavy
def test_hung_mount_costs_no_other_fact(make_host: Any) -> None:
    host = make_host({"/etc/salt/minion_id": "other"}, directories=["/"], seconds=1)
    released = threading.Event()
    with mock.patch.object(host_facts, "inspect_directory", lambda *_: released.wait(HANG_S)):
        result = host_facts.gather_facts(host.request)
    released.set()
    assert (result["minion_id"], result["leftovers"]) == ("other", [])


def test_failure_of_a_fact_does_not_affect_other_facts(make_host: Any) -> None:
    result = host_facts.gather_facts(
        make_host(
            {"/proc/meminfo": "nonsense", "/proc/cgroups": "a b", "/proc/sys/kernel/hostname": "h"}
        ).request
    )
    assert (result["memory_mb"], result["cgroups"], result["swap"], result["hostname"]) == (
        None,
        None,
        None,
        "h",
    )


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


@pytest.mark.parametrize(
    ("fact", "files", "request_", "expected"),
    [
        ("system", {"/etc/os-release": 'ID="rocky"\nVERSION_ID="8.10"\nNAME=x\n'}, {}, {"id": "rocky", "version": "8.10"}),
        ("system", {"/usr/lib/os-release": "ID=debian"}, {}, {"id": "debian", "version": ""}),
        ("system", {}, {}, None),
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
    assert (
        host_facts.call_or_none(host_facts.QUICK_FACTS[fact], make_host(files, **request_))
        == expected
    )


def test_empty_directory_is_not_a_leftover(make_host: Any, tmp_path: Path) -> None:
    (tmp_path / "etc" / "empty").mkdir(parents=True)
    assert host_facts.find_leftovers(make_host({}, leftovers=["/etc/empty", "/etc/empty/*"])) == []


def test_hidden_file_is_only_a_leftover_where_each_file_is_requested(make_host: Any) -> None:
    files = {"/etc/manifests/.kubelet-keep": "", "/etc/net.d/.old.conf": ""}
    host = make_host(files, leftovers=["/etc/manifests", "/etc/net.d/*"])
    assert host_facts.gather_facts(host.request)["leftovers"] == ["/etc/net.d/.old.conf"]


def test_architecture_of_another_machine(make_host: Any) -> None:
    assert (
        host_facts.get_architecture(make_host({}, sources={"architecture": "riscv64"})) == "riscv64"
    )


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


TCP = """  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 00000000:0016 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 1 1 0 100 0 0 10 0
   1: 0100007F:1D13 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 2 1 0 100 0 0 10 0
  12: 0A00C80A:94A2 0B00C80A:280A 01 00000000:00000000 00:00000000 00000000     0        0 3 1 0 100 0 0 10 0
"""
TCP6 = """  sl  local_address                         remote_address                        st tx_queue rx_queue
   0: 00000000000000000000000000000000:280A 00000000000000000000000000000000:0000 0A 00000000:00000000 00:00000000
"""


def test_listening_ports(make_host: Any) -> None:
    assert host_facts.list_listening_ports(
        make_host({"/proc/net/tcp": TCP, "/proc/net/tcp6": TCP6})
    ) == [
        22,
        7443,
        10250,
    ]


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


def test_listener_that_the_kernel_repeats_is_listed_once(make_host: Any) -> None:
    repeated = TCP.splitlines()[1].replace(" 0:", "13:")
    host = make_host({"/proc/net/tcp": TCP + repeated, "/proc/net/tcp6": ""}, ports=[22])
    assert host_facts.list_listeners(host) == [["0.0.0.0", 22, ""]]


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


def test_a_listening_port_of_this_machine() -> None:
    with socket.create_server((LOCAL, 0)) as server:
        assert server.getsockname()[1] in host_facts.list_listening_ports(
            host_facts.InspectedHost({})
        )


MOUNTS = """22 1 0:21 / / rw,relatime - ext4 /dev/root rw
23 22 0:22 / /var rw shared:1 - xfs /dev/sdb rw
24 22 0:23 / /var/lib rw - nfs4 server:/x rw
25 22 0:24 / /var/lib rw - overlay overlay ro
26 22 0:25 / /mnt/a\\040b rw - btrfs /dev/sdc rw
"""


@pytest.mark.parametrize(
    ("path", "mount", "kind", "read_only"),
    [
        ("/", "/", "ext4", False),
        ("/variable", "/", "ext4", False),
        ("/var", "/var", "xfs", False),
        ("/var/lib", "/var/lib", "overlay", True),
        ("/var/lib/etcd", "/var/lib", "overlay", True),
        ("/mnt/a b/c", "/mnt/a b", "btrfs", False),
    ],
)
def test_the_mount_of_a_path(
    make_host: Any, path: str, mount: str, kind: str, read_only: bool
) -> None:
    with mock.patch.object(
        os, "statvfs", lambda path: os.statvfs_result((4096, 4096, 0, 0, 512, 0, 0, 9, 0, 255))
    ):
        result = host_facts.inspect_directory(
            path, host_facts.read_mounts(make_host({"/proc/self/mountinfo": MOUNTS}))
        )
        assert (result["mount"], result["type"], result["read_only"]) == (mount, kind, read_only)
        assert (result["free_mb"], result["free_inodes"]) == (2, None)


def test_network_file_system_is_not_queried_for_space(make_host: Any) -> None:
    with mock.patch.object(os, "statvfs", lambda path: pytest.fail("the server may be gone")):
        mounts = host_facts.read_mounts(
            make_host({"/proc/self/mountinfo": MOUNTS.replace("overlay overlay", "nfs4 x")})
        )
        assert "free_mb" not in host_facts.inspect_directory("/var/lib", mounts)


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


STATUS = """Package: docker.io
Essential: no
Status: install ok installed
Version: 1

Package: containerd
Status: deinstall ok config-files
Version: 1

Package: kubelet
Status: hold ok installed
Description: x
 Package: cri-o
"""
NAMES = ["docker.io", "containerd", "containerd.io", "kubelet", "cri-o", "docker-ce"]


def test_packages_of_dpkg(make_host: Any) -> None:
    assert host_facts.list_installed_packages(
        make_host({"/var/lib/dpkg/status": STATUS}, packages=NAMES)
    ) == [
        "docker.io",
        "kubelet",
    ]


def test_packages_are_unknown_without_dpkg_or_rpm(make_host: Any, script: Any) -> None:
    script("rpm", "echo docker-ce")
    assert host_facts.list_installed_packages(make_host({}, packages=NAMES)) is None


def test_systemctl_does_not_run_without_installed_service(make_host: Any, script: Any) -> None:
    script("systemctl", "sleep 60")
    assert host_facts.read_service_states(make_host({}, services=["firewalld"])) == {}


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
    assert host_facts.probe_connections(host) == {
        f"{LOCAL}:{silent_port}": "",
        f"{LOCAL}:{closed}": "connection refused",
        f"{LOCAL}:{full_port}": "no answer",
        f"{UNRESOLVABLE}:1": "the name does not resolve",
    }


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        (errno.ENETUNREACH, "no route to the network"),
        (errno.EACCES, "EACCES"),
        (99999, "EIO"),
        (None, "no answer"),
    ],
)
def test_error_descriptions(number: int | None, expected: str) -> None:
    assert (
        host_facts.describe_error(OSError(number, "x") if number else OSError("timed out"))
        == expected
    )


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
        "listen": {"address": LOCAL, "ports": ports, "peers": peers},
        **changes,
    }


def test_listening_ends_with_the_window() -> None:
    ports = [free_port(), free_port()]
    host = host_facts.InspectedHost(etcd_request(ports, ["127.0.0.9"], window=0.3))
    with does_not_hang():
        result = host_facts.listen_for_peers(host)
    assert time.monotonic() >= host.started + 0.3
    assert result == {str(port): {"problem": "", "heard": []} for port in ports}


def test_listening_without_peers_does_not_wait() -> None:
    with does_not_hang():
        host_facts.listen_for_peers(host_facts.InspectedHost(etcd_request([free_port()], [])))


def test_a_port_that_is_taken(silent_port: int) -> None:
    free = free_port()
    result = host_facts.listen_for_peers(
        host_facts.InspectedHost(etcd_request([silent_port, free], ["127.0.0.9"], window=0.1))
    )
    assert {port: entry["problem"] for port, entry in result.items()} == {
        str(silent_port): "EADDRINUSE",
        str(free): "",
    }


def test_address_of_another_host_is_reported() -> None:
    request = etcd_request([free_port()], [])
    request["listen"]["address"] = "192.0.2.77"
    assert [
        entry["problem"]
        for entry in host_facts.listen_for_peers(host_facts.InspectedHost(request)).values()
    ] == ["EADDRNOTAVAIL"]


def test_host_of_an_earlier_run_does_not_listen(make_host: Any) -> None:
    assert (
        host_facts.listen_for_peers(
            make_host({"/etc/salt/minion": "id: a"}, **etcd_request([free_port()], [LOCAL]))
        )
        == {}
    )


def test_deployed_host_listens_if_etcd_is_new_to_it(make_host: Any) -> None:
    port = free_port()
    host = make_host({"/etc/salt/minion": "id: a"}, **etcd_request([port], [], adds_etcd=True))
    assert host_facts.listen_for_peers(host) == {str(port): {"problem": "", "heard": []}}


def test_names_are_resolved() -> None:
    assert host_facts.resolve_names(host_facts.InspectedHost({"resolve": ["localhost", UNRESOLVABLE]})) == {
        "localhost": "", UNRESOLVABLE: "the name does not resolve",
    }  # fmt: skip
    with mock.patch.object(socket, "getaddrinfo", lambda *arguments: time.sleep(30)):
        assert host_facts.resolve_names(
            host_facts.InspectedHost({"resolve": ["slow"], "timeout": 0.1})
        ) == {"slow": None}


def test_name_servers_of_resolv_conf(make_host: Any) -> None:
    """Nothing listens there, and only the first three are queried."""
    text = "search x\n nameserver 127.0.0.71\nnameserver 127.0.0.72 # x\n#nameserver 127.0.0.70\nnameserver ::1\nnameserver 127.0.0.74\n"
    result = host_facts.probe_name_servers(make_host({"/etc/resolv.conf": text}, timeout=0.2))
    assert list(result) == ["127.0.0.71", "127.0.0.72", "::1"]


@pytest.mark.parametrize(
    ("reply", "expected"),
    [(lambda query: query[:2] + b"\x81\x82", True), (lambda query: b"no", False), (None, False)],
)
def test_name_server_with_any_reply_counts_as_responsive(reply: Any, expected: bool) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((LOCAL, 0))
        server.settimeout(GENEROUS_S)

        def serve() -> None:
            query, client = server.recvfrom(512)
            if reply:
                server.sendto(reply(query), client)

        thread = threading.Thread(target=serve)
        thread.start()
        timeout = GENEROUS_S if reply else 0.2
        assert host_facts.query_name_server(LOCAL, timeout, server.getsockname()[1]) is expected
        thread.join()


def test_options_of_a_minion_from_a_template(make_host: Any) -> None:
    files = {
        "/etc/salt/minion.d/site.conf": "id: 'template' # of the VM\nlog_level: info\nmaster:\n  - a\n",
        "/etc/salt/minion.d/site.conf.rpmsave": "id: x",
    }
    path = "/etc/salt/minion.d/site.conf"
    assert host_facts.read_minion_options(make_host(files)) == [
        [path, "id", "template"],
        [path, "master", ""],
    ]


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
    host = make_host(dict.fromkeys(FILES, "") | files, **DEFAULT_REQUEST)
    for name, gather in host_facts.QUICK_FACTS.items():
        result = json.loads(json.dumps(host_facts.call_or_none(gather, host)))
        assert find_schema_error(result, FACTS_SCHEMA[name]) == "", name


@hypothesis.given(st.text(alphabet='{}[]"\\:,0e-n \n', max_size=60))
def test_any_output_parses_to_a_dict_or_none(text: str) -> None:
    assert isinstance(
        parse_response(f"noise\n{host_facts.MARK}{text}", host_facts.MARK), dict | None
    )


def test_reachable_address_has_a_route() -> None:
    assert host_facts.probe_route(host_facts.InspectedHost({"route": "127.0.0.9"})) == ""
    assert host_facts.probe_route(host_facts.InspectedHost({})) is None


@pytest.mark.parametrize(
    ("code", "reason"), [(errno.ENETUNREACH, "no route to the network"), (errno.EACCES, "EACCES")]
)
def test_no_route(code: int, reason: str) -> None:
    with mock.patch.object(socket.socket, "connect", side_effect=OSError(code, "x")):
        assert host_facts.probe_route(host_facts.InspectedHost({"route": "10.96.0.1"})) == reason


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


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS, errno.EACCES])
def test_fsync_where_nothing_can_be_written(tmp_path: Path, number: int) -> None:
    def refuse(*arguments: Any) -> int:
        raise OSError(number, "x")

    with mock.patch.object(host_facts.os, "open", refuse):
        result = host_facts.benchmark_fsync(
            host_facts.InspectedHost({"fsync": {"path": str(tmp_path), "writes": 1, "seconds": 1}})
        )
        assert result == {"path": str(tmp_path), "problem": errno.errorcode[number]}


def test_fsync_on_a_full_disk(tmp_path: Path) -> None:
    def full(*arguments: Any) -> None:
        raise OSError(errno.ENOSPC, "x")

    with mock.patch.object(host_facts.os, "posix_fallocate", full):
        result = host_facts.benchmark_fsync(
            host_facts.InspectedHost({"fsync": {"path": str(tmp_path), "writes": 1, "seconds": 1}})
        )
        assert result["problem"] == "ENOSPC"


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EISDIR])
def test_temporary_file_is_unlinked_without_o_tmpfile(tmp_path: Path, number: int) -> None:
    real_open = os.open

    def old(path: str, flags: int, *arguments: Any) -> int:
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            raise OSError(number, "x")
        return real_open(path, flags, *arguments)

    with mock.patch.object(host_facts.os, "open", old):
        os.close(host_facts.open_temporary_file(str(tmp_path)))
        assert list(tmp_path.iterdir()) == []


def test_fsync_is_measured_by_a_python_without_o_tmpfile(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.delattr(os, "O_TMPFILE")
    host = host_facts.InspectedHost({"fsync": {"path": str(tmp_path), "writes": 1, "seconds": 1}})

    assert host_facts.benchmark_fsync(host)["writes"] == 1
    assert list(tmp_path.iterdir()) == []


def test_fsync_is_not_measured_unless_requested() -> None:
    assert host_facts.benchmark_fsync(host_facts.InspectedHost({})) is None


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
    monkeypatch.setattr(host_facts, "read_output", lambda arguments: listing)

    assert host_facts.list_sudo_commands(make_host({})) == commands


def test_salt_paths_are_those_that_a_run_clears() -> None:
    assert host_facts.SALT_PATHS == (reset_host.THIN_DIRECTORY, reset_host.GRAINS)
