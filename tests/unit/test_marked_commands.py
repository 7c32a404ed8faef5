"""The library marks each command that it suggests, and does not redact it as a secret.

These tests find a command that was written as prose. ``tests/mypy_messages.py`` finds one that was
marked and then formatted into a plain string.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from metalk8s_expand.platform.remote.redact_logs import redact
from tests.extension import ROOT

pytestmark = pytest.mark.heavy

LIBRARY = ROOT / "salt" / "_utils" / "metalk8s_expand"
PROGRAMS = (
    r"salt(-(run|call|key|ssh))?|ssh(-[a-z-]+)?|[a-z]+ctl|sudo|dnf|rpm|firewall-cmd|iptables|nft|ip"
    r"|ss|rm|mv|ls|df|du|mkdir|chmod|chown|getent|curl|openssl|modprobe|swapoff|umount|chronyc"
)
# By convention, a command follows a colon or the word "run".
COMMAND_IN_PROSE = re.compile(
    rf"(: |\brun )({PROGRAMS}) (?!(is|was|has|did|does|cannot|failed|exited|timed)\b)"
    r"|salt-run [a-z0-9_]+\.|^kubectl "
)
OWN_COMMAND = "salt-run metalk8s_expand."
EXEMPT = (
    # It builds our own commands.
    "platform/messages.py",
    # These run without the rest of the library.
    "pillar_guard/isolation.py",
    "platform/remote/reset/wipe.py",
)


def find_unmarked_commands(node: ast.AST, is_marked: bool = False) -> Iterator[ast.Constant]:
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return
    rule_command = []
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
        is_marked = is_marked or node.func.id == "Command"
        if node.func.id == "FailureRule":
            rule_command = node.args[3:]
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        is_in_prose = not is_marked and COMMAND_IN_PROSE.search(node.value)
        if is_in_prose or OWN_COMMAND in node.value:
            yield node
    for child in ast.iter_child_nodes(node):
        yield from find_unmarked_commands(child, is_marked or child in rule_command)


def test_library_marks_its_commands() -> None:
    unmarked = [
        f"{path.relative_to(LIBRARY)}:{string.lineno}: {string.value!r}"
        for path in sorted(LIBRARY.rglob("*.py"))
        if path.relative_to(LIBRARY).as_posix() not in EXEMPT
        for string in find_unmarked_commands(ast.parse(path.read_text()))
    ]
    assert not unmarked, "use Command or build_command:\n" + "\n".join(unmarked)


@pytest.mark.parametrize(
    ("source", "count"),
    [
        ('hint = f"uncordon it: kubectl uncordon {name}"', 1),
        ('hint = Hint("on the host, run systemctl start kubelet")', 1),
        ('hint = Command("salt-run metalk8s_expand.status")', 1),
        ('hint = Hint("uncordon it: ", Command(f"kubectl uncordon {name}"))', 0),
        ('FailureRule("down", "a cause", "look", "kubectl get pods")', 0),
        ('FailureRule("down", "a cause", "look: kubectl get pods")', 1),
    ],
)
def test_check_tells_marked_from_unmarked(source: str, count: int) -> None:
    assert len(list(find_unmarked_commands(ast.parse(source)))) == count


def render(node: ast.AST) -> str:
    """Return the text that an expression builds, with a word for each run-time value."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case (
            ast.JoinedStr(values=parts) | ast.Call(func=ast.Name(id="Hint" | "Command"), args=parts)
        ):
            return "".join(map(render, parts))
    return "value"


def test_no_message_looks_like_a_secret() -> None:
    """Hints are redacted too, so a command that follows "password: " would be left out."""
    damaged = [
        f"{path.relative_to(LIBRARY)}:{node.lineno}: {redact(text)}"
        for path in sorted(LIBRARY.rglob("*.py"))
        if path.name != "redact_logs.py"
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.JoinedStr | ast.Call) and redact(text := render(node)) != text
    ]
    assert not damaged, "reword:\n" + "\n".join(damaged)
