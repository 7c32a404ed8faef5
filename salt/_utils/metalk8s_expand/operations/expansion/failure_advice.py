"""Choose the hint for a failed deployment from the cause of its first failure.

This project's states diagnose their own failures. Those of Salt and MetalK8s only pass on the
output of a program, so their cause is recognized by well-known messages. An unknown cause gets no
specific hint. This module does no I/O.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from typing import NamedTuple

from metalk8s_expand.platform.problems import Problem
from metalk8s_expand.platform.salt import orchestration_result
from metalk8s_expand.platform.salt.orchestration_result import Failure

_METALK8S_REPOSITORY_HINT = (
    "check that {host} reaches TCP 8080 on the bootstrap node, and that the repositories Pod is"
    " running; on the bootstrap node: kubectl get pods --namespace=kube-system"
    " --selector=app=repositories"
)
# Pairs of a message and its hint. The first match wins, so a full disk precedes the errors that
# it causes. A group named ``subject`` must not match characters that a shell would interpret.
_RULES: Sequence[tuple[str, str]] = (
    (
        r"(?:more space needed|needs \d+\w+(?: more space)?)"
        r" on the (?P<subject>/[\w./-]*) filesystem",
        "free space in {subject} on {host}, or enlarge that file system",
    ),
    (
        r"(?i)no space left on device",
        "free space or inodes on {state_host}; to find the full file system, run there:"
        " df -h --output=target,avail,iavail",
    ),
    (
        r"(?i)read-only file system",
        "make the file system writable on {state_host}; to see whether disk errors are the cause,"
        " run as root there: dmesg --level=err,crit",
    ),
    (r"metadata for repo(?:sitory)? ['\"]metalk8s-", _METALK8S_REPOSITORY_HINT),
    (
        r"metadata for repo(?:sitory)? ['\"](?P<subject>\w[\w.:-]*)",
        "make the repository {subject} reachable from {host}, or disable it in /etc/yum.repos.d if"
        " it is not needed; to test it, run as root there: dnf makecache --repo={subject}",
    ),
    (
        r"There are no enabled repositories|nothing provides |Unable to find a match",
        "check that the BaseOS and AppStream repositories are enabled on {host}; to list the"
        " repositories, run as root there: dnf repolist --all",
    ),
    (
        r"Package (?P<subject>\w[\w.+:~-]*) conflicts with MetalK8s",
        "if nothing on {host} needs this package, run as root there: dnf remove {subject}",
    ),
    (
        r"Service (?P<subject>\w[\w.@-]*) conflicts with MetalK8s",
        "run as root on {host}: systemctl disable --now {subject}",
    ),
    (
        r"should be listening on .{1,200}? \(PID: (?P<subject>\d+)\)",
        "stop and disable the service that uses this port; to find it, run on {host}:"
        " systemctl status {subject}",
    ),
    (
        r"has ftype=0",
        "mount a new XFS or ext4 file system at /var/lib/containerd on {host}, and add it to"
        " /etc/fstab",
    ),
    (
        r"Invalid networks:service CIDR",
        "add a default route to the network configuration of {host}",
    ),
    (
        r"key has not been accepted|Accept of minion '\S+' key failed",
        "check that {host} reaches TCP 4505 and 4506 on the Salt master; to see what its minion"
        " reports, run as root there: journalctl --unit salt-minion --lines 30",
    ),
    (
        r"failed to respond after \d+ retries|Minion did not return|No minions responded|"
        + re.escape(orchestration_result.NO_RESPONSE),
        "check that {host} is powered on, and that its minion is running and reaches TCP 4505 and"
        " 4506 on the Salt master; then run the same command again; to see what the minion"
        " reports, run as root on its host: journalctl --unit salt-minion --lines 30",
    ),
    (r"Failed to pull image|ErrImagePull|ImagePullBackOff", _METALK8S_REPOSITORY_HINT),
)
_SERVICE_HINT = "to see why it fails, run as root on {host}: journalctl --unit {subject} --lines 30"


class Explanation(NamedTuple):
    """The problems and the hint for the error of a failed orchestration."""

    problems: list[Problem]
    hint: str


def explain_failure(job_return: object, node: str, job: str) -> Explanation:
    """Return what failed in the orchestration that deploys ``node``, and what to do about it."""
    problems = orchestration_result.find_problems(job_return)
    failure = orchestration_result.find_first_failure(job_return)
    if failure and failure.hint:
        # The state's hint is taken out of the problem, so that it is printed once.
        inline_hint = orchestration_result.format_inline_hint(failure.hint)
        problems[0] = problems[0].replace(inline_hint, "", 1)
        return Explanation(problems, failure.hint)
    if failure and (hint := _choose_hint(failure, node)):
        return Explanation(problems, hint)
    return Explanation(
        problems,
        "fix the first of these problems and run the same command again; for the whole result,"
        f" run on the Salt master: salt-run jobs.lookup_jid {job}",
    )


def _choose_hint(failure: Failure, node: str) -> str | None:
    # A deployment also runs states on other minions, such as the CA's.
    host = failure.minion or node
    # A runner's own file operations fail on the master, although its other errors concern the node.
    state_host = failure.minion or "the Salt master"
    for pattern, template in _RULES:
        if match := re.search(pattern, failure.text):
            return template.format(host=host, state_host=state_host, **match.groupdict())
    if failure.module == "service" and failure.subject:
        return _SERVICE_HINT.format(host=host, subject=shlex.quote(failure.subject))
    return None
