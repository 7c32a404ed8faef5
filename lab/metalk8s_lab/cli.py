"""The command-line interface: ``./lab/lab COMMAND``."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Callable, Sequence

from metalk8s_lab import bootstrap, settings
from metalk8s_lab.errors import LabError
from metalk8s_lab.hosts import host, machine
from metalk8s_lab.lab import Lab
from metalk8s_lab.lock import locked
from metalk8s_lab.progress import print_progress
from metalk8s_lab.topology import DEFAULT_NODES, find_host

# The exit code when ``exec`` cannot start the command. Docker uses the same one, because commands
# rarely return it themselves.
_EXEC_FAILED = 125
_HOST_COMMANDS = {
    "start": "start a host",
    "stop": "power off a host",
    "kill": "simulate a crash of a host",
    "reset": "erase a host's disk and start it again with the same name, address and keys",
}
_ENVIRONMENT_HELP = f"""\
environment variables:
  LAB_TREE             the states that deploy a node: own (default) for the standalone
                       deployment, or 134 or 133 for an imitation of that MetalK8s
  SALT_VERSION         a release of Salt 3006 or 3008 (default: {settings.SALT_VERSION});
                       LAB_TREE=133 needs {settings.OLD_SALT_VERSION}
  LAB_INSTALL          how the master gets the extension: synced (default) or wheel
  LAB_PLANES           2 (default) or 1: whether a new lab of an imitation has a
                       separate workload plane
  LAB_FAMILY           ipv4 (default), ipv6, or dual for IPv6 on dual-stack hosts
  METALK8S_LAB_NAME    labs with different names can run at the same time
  METALK8S_LAB_CACHE   the directory for downloads and builds
  METALK8S_LAB_STATE   the directory for the hosts' disks
  KUBERNETES_BINARIES  a directory of programs to use instead of the downloaded or
                       compiled ones
  CONDA_FORGE_MIRROR, GOPROXY, PIP_INDEX_URL
                       mirrors to download from
"""


def build_parser() -> argparse.ArgumentParser:
    """Return the argument parser for all commands."""
    parser = argparse.ArgumentParser(
        prog="lab",
        description="Run real hosts on this machine, in an isolated network.",
        epilog=_ENVIRONMENT_HELP,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")

    up = commands.add_parser(
        "up", help="build what is missing, start all hosts, and bootstrap a one-node cluster"
    )
    up.add_argument(
        "--nodes",
        type=int,
        metavar="N",
        help=f"number of blank hosts (default: unchanged, or {DEFAULT_NODES} for a new lab)",
    )
    up.add_argument(
        "--blank",
        action="store_true",
        help="do not bootstrap a cluster; existing hosts keep their disks",
    )

    commands.add_parser("down", help="stop all hosts, but keep their disks")
    commands.add_parser(
        "destroy", help="stop all hosts and delete the disks, snapshots and keys, but not the cache"
    )
    commands.add_parser("check", help="report what this machine lacks to run the lab")
    commands.add_parser("build", help="fill the cache without starting any host")

    status = commands.add_parser("status", help="list the hosts and whether they are running")
    status.add_argument("--json", action="store_true")

    execute = commands.add_parser("exec", help="run a command in a host: lab exec NODE -- CMD…")
    execute.add_argument("node")
    execute.add_argument("argv", nargs=argparse.REMAINDER, metavar="-- CMD")

    for name, help_text in _HOST_COMMANDS.items():
        host_command = commands.add_parser(name, help=help_text)
        host_command.add_argument("node")

    snapshot = commands.add_parser("snapshot", help="save the disks of all hosts as a snapshot")
    snapshot.add_argument("name", nargs="?", default="default")

    rollback = commands.add_parser("rollback", help="restore a snapshot and start all hosts")
    rollback.add_argument("name", nargs="?", default="default")
    rollback.add_argument("--start", nargs="+", metavar="NODE", help="start only these hosts")
    return parser


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Everything after the first ``--`` goes to ``exec`` unchanged."""
    separator = argv.index("--") if "--" in argv else len(argv)
    arguments = build_parser().parse_args(argv[:separator])
    if arguments.command == "exec":
        arguments.argv += argv[separator + 1 :]
    return arguments


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code.

    Return 0 on success and 1 with a message on failure. ``exec`` exits with the code of its
    command.
    """
    arguments = parse(sys.argv[1:] if argv is None else argv)
    try:
        return _run(arguments)
    except LabError as error:
        print(f"lab: {error}", file=sys.stderr)
        return _EXEC_FAILED if arguments.command == "exec" else 1
    except BrokenPipeError:
        # The reader of the output, such as ``head``, has closed the pipe.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except KeyboardInterrupt:
        print("lab: interrupted; ./lab/lab down cleans up, ./lab/lab up resumes", file=sys.stderr)
        return 130


def _run(arguments: argparse.Namespace) -> int:
    lab = Lab(settings.from_environment())
    if arguments.command == "exec":
        return _exec(lab, arguments.node, arguments.argv)
    if arguments.command == "status":
        return _print_status(lab, arguments.json)
    if arguments.command == "check":
        machine.check(lab.settings)
        return 0
    if arguments.command in ("up", "build"):
        settings.check_combination(lab.settings)
        machine.check(lab.settings)
        _announce_build(lab)
    else:
        machine.check_root()
    with locked(lab.settings.state):
        if arguments.command in ("up", "build"):
            machine.install_packages()
        _run_locked_command(lab, arguments)
    return 0


def _announce_build(lab: Lab) -> None:
    """Tell the user to expect a slow start if the lab's programs are not in the cache yet."""
    if not lab.is_built():
        print_progress(
            "The lab has to download and build its programs first. That takes a few minutes, and"
            f" the results are cached in {lab.settings.cache}"
        )


def _run_locked_command(lab: Lab, arguments: argparse.Namespace) -> None:
    host_actions: dict[str, Callable[[str], None]] = {
        "start": lab.start,
        "stop": lab.stop,
        "kill": lab.kill,
        "reset": lab.reset,
    }
    if arguments.command in host_actions:
        host_actions[arguments.command](arguments.node)
    elif arguments.command == "snapshot":
        lab.snapshot(arguments.name)
    elif arguments.command == "rollback":
        lab.rollback(arguments.name, arguments.start)
    elif arguments.command == "up":
        lab.up(arguments.nodes)
        if not arguments.blank:
            bootstrap.provision(lab)
    elif arguments.command == "build":
        print(lab.build())
    elif arguments.command == "down":
        lab.down()
    elif arguments.command == "destroy":
        lab.destroy()


def _exec(lab: Lab, node: str, argv: list[str]) -> int:
    """Replace this process with a command in a host, so that it inherits streams and signals."""
    if not argv:
        raise LabError("exec needs a command: lab exec NODE -- CMD…")
    machine.check_root()
    command = host.build_exec_command(find_host(lab.hosts, node).name, argv)
    sys.stdout.flush()
    os.execvp(command[0], command)


def _print_status(lab: Lab, as_json: bool) -> int:
    status = lab.status()
    if as_json:
        print(json.dumps(status, indent=2))
        return 0
    for host_status in status["hosts"]:
        pid = host_status["pid"]
        state = f"running, PID {pid}" if pid else "stopped"
        print(f"{host_status['name']:<12} {host_status['address']:<14} {state}")
    print(f"network namespace: {status['namespace'] or 'none'}")
    print(f"snapshots: {', '.join(status['snapshots']) or 'none'}")
    print(f"state: {status['state']}  cache: {status['cache']}")
    return 0
