"""Render ``docs/errors.md``."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator

from docs.generator.checks import describe_requirement
from docs.generator.code_meanings import MEANINGS
from docs.generator.markdown import GENERATED_NOTICE, format_table
from docs.generator.source import LIBRARY, ROOT, parse_file
from metalk8s_expand.cluster.config.preflight import CHECK_NAMES
from metalk8s_expand.deployments.metalk8s.deployment import TRAITS
from metalk8s_expand.operations.expansion import failure_hints
from metalk8s_expand.operations.preflight import trials
from metalk8s_expand.platform.failure_rules import FailureRule
from metalk8s_expand.platform.kubernetes import diagnosis
from metalk8s_expand.platform.salt import pillar_errors
from metalk8s_expand.platform.ssh.failures import HINTS

PAGE = ROOT / "docs" / "errors.md"
HEAD = f"""\
# Errors

{GENERATED_NOTICE}

[Exit codes](#exit-codes) · [Codes](#codes) · [Classes](#classes) · [SSH failures](#ssh-failures) ·
[API failures](#api-failures) · [Deployment failures](#deployment-failures) ·
[Pillar mistakes](#pillar-mistakes)
"""
# The meaning of each exit code, and what to do. A test compares them with the classes.
EXIT_CODES = {
    0: ("success, or nothing to do", ""),
    1: (
        "a bug, or a failure in Salt",
        "follow the message. A bug report needs `report --out=json`",
    ),
    2: (
        "the declaration or an argument is invalid; nothing was changed",
        "correct each listed key",
    ),
    3: (
        "a host does not meet the requirements, or the etcd snapshot cannot be stored",
        "fix what is listed. `skip_failed=True` leaves failed hosts out of `expand`",
    ),
    4: (
        "a host, a minion, etcd or the API server is unreachable",
        "for a host, `check_ssh NODE`; for a minion, `logs NODE`; otherwise `health`",
    ),
    5: (
        "the plan was rejected, or another client changed something",
        "`plan` or `dry_run=True` shows why",
    ),
    6: (
        "etcd's quorum would be at risk, or etcd or the API server is unhealthy",
        "repair the members that `health` names",
    ),
    7: (
        "a wait timed out",
        "the error says what it was waiting for. Its job may still be running: see `status`",
    ),
    8: (
        "a deployment or a health check failed",
        "fix the first problem, then [resume](recover.md)",
    ),
    9: (
        "another run, job or MetalK8s operation is active, or this run lost the lock",
        "wait for it to finish, then repeat the command",
    ),
    10: ("the run was stopped, or you did not confirm the plan", "[resume](recover.md)"),
}


def render_page() -> str:
    return "\n".join([HEAD, _exit_codes(), _codes(), _classes(), _ssh(), _diagnoses()])


def _diagnoses() -> str:
    api = (*diagnosis.KUBECONFIG_RULES, *diagnosis.STATUS_RULES, *diagnosis.CONNECTION_RULES)
    return f"""\
## API failures

In the JSON output, the `cause` of a failed Kubernetes API request is one of these.

{_format_rules(rule._replace(cause=f"`{rule.cause}`") for rule in api)}
## Deployment failures

The error `orchestration-failed` quotes the failed states. These causes are recognized in the first
of them. For any other, [read the job's result](troubleshoot.md).

{_format_rules(failure_hints.list_rules(TRAITS.failure_rules))}
## Pillar mistakes

The error `pillar-invalid` names the file, and the line if there is one.

{_format_rules([*pillar_errors.ERROR_RULES, *pillar_errors.TEXT_RULES])}"""


class _Placeholders(dict[str, str]):
    def __missing__(self, name: str) -> str:
        return name.rpartition("_")[2].upper()


def _format_rules(rules: Iterable[FailureRule]) -> str:
    rows = []
    for rule in rules:
        fix = f"{rule.hint}: `{rule.command}`" if rule.command else rule.hint
        rows.append((rule.cause, fix.format_map(_Placeholders(docs="docs"))))
    return format_table(("Cause", "Fix"), rows)


def _exit_codes() -> str:
    rows = [(str(code), *cells) for code, cells in EXIT_CODES.items()]
    return f"""\
## Exit codes

{format_table(("Exit code", "Meaning", "What to do"), rows)}
If several nodes fail, `expand` exits with the code of the first.

The `metalk8s-expand` command itself exits with 1 without root, with 2 for an unknown function or a
misused option, with 4 if the Salt master is not running, and with 137 if `salt-run` is killed. It
prints no JSON in these cases. If Ctrl-C or SIGTERM interrupts a function that would then exit with
0, the command exits with 130 or 143.
"""


def _codes() -> str:
    meanings = {
        **MEANINGS,
        # A finding without a code of its own has the name of its check.
        **{name: _describe_finding(name) for name in CHECK_NAMES},
        trials.CHECK: "A prepared host fails the deployment's own checks.",
        "CHECK-internal-error": "The preflight check CHECK has a bug. Please report it.",
    }
    introduction = (
        "With `--out=json`, every error, problem, refusal, warning, note, follow-up and preflight"
        " finding has a `code`. Programs should use it, because the wording of messages can change."
    )
    rows = [(f"`{code}`", meanings[code]) for code in sorted(meanings, key=str.lower)]
    return f"## Codes\n\n{introduction}\n\n{format_table(('Code', 'Meaning'), rows)}"


def _describe_finding(check: str) -> str:
    return f"A preflight check did not pass. It requires that {describe_requirement(check)}"


def _classes() -> str:
    codes, retries, rows = {"Exception": "1"}, {"Exception": "no"}, []
    for path in dict.fromkeys([LIBRARY / "platform" / "errors.py", *sorted(LIBRARY.rglob("*.py"))]):
        for item in ast.walk(parse_file(path)):
            base = (
                ast.unparse(item.bases[0]) if isinstance(item, ast.ClassDef) and item.bases else ""
            )
            if not isinstance(item, ast.ClassDef) or item.name.startswith("_") or base not in codes:
                continue
            if base == "Exception" and item.name != "ExpandError":
                continue  # Such a class never leaves its module.
            values = dict(_assigned(item))
            codes[item.name] = values.get("retcode", codes[base])
            retries[item.name] = {"True": "yes", "False": "no"}.get(
                values.get("retry", ""), retries[base]
            )
            code = f"`{ast.literal_eval(values['code'])}`" if "code" in values else ""
            rows.append((codes[item.name], f"`{item.name}`", code, retries[item.name]))
    rows.sort(key=lambda row: int(row[0]))
    introduction = (
        "An error's `type` is its class. It has the general code if no specific one applies."
        " *Retry* says whether the same command may succeed later without any change."
    )
    table = format_table(("Exit code", "Class", "General code", "Retry"), rows)
    return f"## Classes\n\n{introduction}\n\n{table}"


def _assigned(item: ast.ClassDef) -> Iterator[tuple[str, str]]:
    for line in item.body:
        if isinstance(line, ast.AnnAssign) and line.value is not None:
            yield ast.unparse(line.target), ast.unparse(line.value)
        elif isinstance(line, ast.Assign):
            yield ast.unparse(line.targets[0]), ast.unparse(line.value)


def _ssh() -> str:
    rows = [
        (f"`{cause}`", re.sub(r"\{(\w+)\}", lambda name: name[1].upper(), str(hint)))
        for cause, hint in HINTS.items()
    ]
    text = (
        "In the JSON output, the `cause` of an SSH error is one of these. The message quotes"
        " OpenSSH, and the hint may be more specific."
    )
    return f"## SSH failures\n\n{text}\n\n{format_table(('Cause', 'Fix'), rows)}"
