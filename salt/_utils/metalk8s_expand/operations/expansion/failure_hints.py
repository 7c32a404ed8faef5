"""Choose the next step after a failed deployment, from its first failed state."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from metalk8s_expand.platform import dnf_messages
from metalk8s_expand.platform.failure_rules import FailureRule, diagnose
from metalk8s_expand.platform.messages import Command, Hint, Notice
from metalk8s_expand.platform.salt import blackout, orchestration_result
from metalk8s_expand.platform.salt.orchestration_result import Failure

_NO_RETURN = "Minion did not return"
# This also decides whether a deployment is repeated.
NO_RESPONSE_PATTERN = (
    rf"failed to respond after \d+ retries|{_NO_RETURN}|No minions (responded|returned)"
)

_FILE_SYSTEM_RULES = (
    FailureRule(
        r"(?i)no space left on device|(more space needed|needs \d+\w+( more space)?) on the /",
        "a file system is full",
        "free space or inodes on {state_host}; to find the full file system, run there",
        "df -h --output=target,avail,iavail",
    ),
    FailureRule(
        r"(?i)read-only file system",
        "a file system is read-only",
        "make the file system writable on {state_host}; to look for disk errors, run as root there",
        "dmesg --level=err,crit",
    ),
)
_HOST_RULES = (
    FailureRule(
        dnf_messages.UNAVAILABLE_REPOSITORY,
        "a repository is unavailable",
        "make the repository {subject} reachable from {host}, or disable it; to test it, run as"
        " root there",
        "dnf makecache --repo={subject}",
    ),
    FailureRule(
        rf"{NO_RESPONSE_PATTERN}|key has not been accepted|Accept of minion '\S+' key failed",
        "a minion does not respond",
        "check that {host} is powered on, and that its minion reaches TCP 4505 and 4506 on the"
        " Salt master; to see what the minion reports, run as root there",
        "journalctl --unit salt-minion --lines 30",
    ),
)


def list_rules(deployment_rules: Sequence[FailureRule]) -> list[FailureRule]:
    """The file systems come first, because a full disk also causes the other errors."""
    return [*_FILE_SYSTEM_RULES, *deployment_rules, *_HOST_RULES, *dnf_messages.RULES]


def explain_failure(
    job_return: object, node: str, job: str, rules: Sequence[FailureRule]
) -> tuple[list[Notice], Hint]:
    """Return what failed in the orchestration that deploys ``node``, and what to do about it."""
    problems = orchestration_result.find_problems(job_return)
    failure = orchestration_result.find_first_failure(job_return)
    if failure and failure.hint:
        # Our own states bring their hint, which the problem must not repeat.
        inline_hint = orchestration_result.format_inline_hint(failure.hint)
        problems[0] = problems[0].transform(lambda text: text.replace(inline_hint, "", 1))
        return problems, failure.hint
    general_hint = Hint(
        "fix the first of these problems and run the same command again; for the whole result,"
        " run on the Salt master: ",
        Command(f"salt-run jobs.lookup_jid {job}"),
    )
    return problems, (failure and _find_hint(failure, node, rules)) or general_hint


def _find_hint(failure: Failure, node: str, rules: Sequence[FailureRule]) -> Hint | None:
    # A deployment also runs states on other minions, such as the CA's.
    host = failure.minion or node
    # An OSError that no minion has returned was raised on the master. The rest concerns the node.
    is_local = not failure.minion and "[Errno " in failure.text
    state_host = "the Salt master" if is_local else host
    if blackout.BLACKOUT in failure.text:
        return blackout.advise_on_blackout([host])
    text = f"{failure.text}\n{_NO_RETURN}" if failure.is_silent else failure.text
    if found := next(diagnose(list_rules(rules), text, host=host, state_host=state_host), None):
        return found.hint
    if failure.module == "service" and failure.subject:
        command = Command(f"journalctl --unit {shlex.quote(failure.subject)} --lines 30")
        return Hint(f"to see why it fails, run as root on {host}: ", command)
    return None
