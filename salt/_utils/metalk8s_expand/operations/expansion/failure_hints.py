"""Choose the hint for a failed deployment from the cause of its first failure.

This project's states diagnose their own failures. Other states only pass on the output of a
program, so their cause is recognized by well-known messages. An unknown cause gets no specific
hint. This module does no I/O.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from metalk8s_expand.deployments.interface.traits import FailureRule
from metalk8s_expand.platform import dnf_messages
from metalk8s_expand.platform.messages import Command, Hint, Problem
from metalk8s_expand.platform.salt import blackout, orchestration_result
from metalk8s_expand.platform.salt.orchestration_result import Failure

NO_RESPONSE_PATTERN = (
    r"failed to respond after \d+ retries|Minion did not return|No minions (responded|returned)"
)
_NO_RESPONSE_RULE = FailureRule(
    NO_RESPONSE_PATTERN,
    "check that {host} is powered on, and that its minion is running and reaches TCP 4505 and"
    " 4506 on the Salt master; then run the same command again; to see what the minion"
    " reports, run as root on its host",
    Command("journalctl --unit salt-minion --lines 30"),
)
# These come first, because a full disk also causes the errors that other rules match.
_FILE_SYSTEM_RULES = (
    FailureRule(
        r"(?:more space needed|needs \d+\w+(?: more space)?)"
        r" on the (?P<subject>/[\w./-]*) filesystem",
        "free space in {subject} on {host}, or enlarge that file system",
    ),
    FailureRule(
        r"(?i)no space left on device",
        "free space or inodes on {state_host}; to find the full file system, run there",
        Command("df -h --output=target,avail,iavail"),
    ),
    FailureRule(
        r"(?i)read-only file system",
        "make the file system writable on {state_host}; to see whether disk errors are the cause,"
        " run as root there",
        Command("dmesg --level=err,crit"),
    ),
)
# These come after the deployment's rules, which are more specific.
_GENERAL_RULES = (
    FailureRule(
        dnf_messages.UNAVAILABLE_REPOSITORY,
        "make the repository {subject} reachable from {host}, or disable it in /etc/yum.repos.d if"
        " it is not needed; to test it, run as root there",
        Command("dnf makecache --repo={subject}"),
    ),
    FailureRule(
        r"key has not been accepted|Accept of minion '\S+' key failed",
        "check that {host} reaches TCP 4505 and 4506 on the Salt master; to see what its minion"
        " reports, run as root there",
        Command("journalctl --unit salt-minion --lines 30"),
    ),
    _NO_RESPONSE_RULE,
)


def explain_failure(
    job_return: object, node: str, job: str, rules: Sequence[FailureRule]
) -> tuple[list[Problem], Hint]:
    """Return what failed in the orchestration that deploys ``node``, and what to do about it."""
    problems = orchestration_result.find_problems(job_return)
    failure = orchestration_result.find_first_failure(job_return)
    if failure and failure.hint:
        # The state's hint is taken out of the problem, so that it is printed once.
        inline_hint = orchestration_result.format_inline_hint(failure.hint)
        problems[0] = problems[0].transform(lambda text: text.replace(inline_hint, "", 1))
        return problems, failure.hint
    if failure and (hint := _choose_hint(failure, node, rules)):
        return problems, hint
    return problems, Hint(
        "fix the first of these problems and run the same command again; for the whole result,"
        " run on the Salt master: ",
        Command(f"salt-run jobs.lookup_jid {job}"),
    )


def _choose_hint(failure: Failure, node: str, rules: Sequence[FailureRule]) -> Hint | None:
    # A deployment also runs states on other minions, such as the CA's.
    host = failure.minion or node
    # A runner's own file operations fail on the master, although its other errors concern the node.
    state_host = failure.minion or "the Salt master"
    if blackout.BLACKOUT in failure.text:
        return blackout.advise_on_blackout([host])
    for rule in (*_FILE_SYSTEM_RULES, *rules, *_GENERAL_RULES):
        match = re.search(rule.pattern, failure.text)
        if match or (failure.is_silent and rule is _NO_RESPONSE_RULE):
            values = {
                "host": host,
                "state_host": state_host,
                **(match.groupdict() if match else {}),
            }
            text = rule.hint.format_map(values)
            if not rule.command:
                return Hint(text)
            return Hint(f"{text}: ", Command(rule.command.text.format_map(values)))
    if hint := dnf_messages.find_hint(failure.text, host):
        return hint
    if failure.module == "service" and failure.subject:
        command = Command(f"journalctl --unit {shlex.quote(failure.subject)} --lines 30")
        return Hint(f"to see why it fails, run as root on {host}: ", command)
    return None
