"""Every code that the product can print has a meaning, and every meaning has a code."""

from __future__ import annotations

from pathlib import Path

import pytest

from docs.generator.code_meanings import MEANINGS
from docs.generator.code_scan import Scan, scan, scan_product

# Expressions that the scan cannot resolve, by file name.
EXPLAINED_EXPRESSIONS = {
    # docs/generator/errors.py derives these from the list of checks.
    ("findings.py", "check"),
    ("findings.py", "f'{name}-internal-error'"),
    # Variables named "code" that hold something else.
    ("build.py", "PLUGIN_PRELUDE.format(build=build)"),
    ("launcher.py", "ctypes.get_errno()"),
    ("metalk8s_expand.py", "ANSI_CODES[style]"),
    # This describe_node is not the one that takes a code.
    ("contacts.py", "node"),
}
DEFINITIONS = """
@dataclass
class Notice:
    message: str
    code: str

def label(code, name):
    return Notice(name, code)
"""


@pytest.fixture(scope="module")
def product() -> Scan:
    return scan_product()


@pytest.mark.heavy
def test_every_code_has_a_meaning(product: Scan) -> None:
    missing = {code: at for code, at in product.locations_by_code.items() if code not in MEANINGS}
    assert missing == {}, "add them to docs/generator/code_meanings.py, and run docs/generate.py"


@pytest.mark.heavy
def test_every_meaning_has_a_code(product: Scan) -> None:
    assert MEANINGS.keys() - product.locations_by_code.keys() == set()


@pytest.mark.heavy
def test_no_code_is_computed(product: Scan) -> None:
    computed = {
        location: source
        for location, source in product.unresolved.items()
        if (Path(location.partition(":")[0]).name, source) not in EXPLAINED_EXPRESSIONS
    }
    assert computed == {}, "use a literal, or a constant whose name ends in _CODE"


@pytest.mark.parametrize(
    "source",
    [
        'raise Error("text", code="a-b")',
        'Notice("text", "a-b")',
        'problems.label("a-b", "w-1")',
        'DOWN_CODE = "a-b"\nError(code=DOWN_CODE)',
        'Error(code=error.code if error else "a-b")',
        'class Down(Error):\n    code: str = "a-b"',
        'class BlockerCode(StrEnum):\n    DOWN = "a-b"',
        'def fail(text, code="a-b", *, node=None): ...',
        'result = {"code": "a-b", "exit_code": "1"}',
        'kinds = (("a-b", "roles"),)\n[Notice(noun, code) for code, noun in kinds]',
    ],
)
def test_scan_finds_a_code(source: str) -> None:
    result = scan({"problems.py": DEFINITIONS, "a.py": source})

    assert (list(result.locations_by_code), result.unresolved) == (["a-b"], {})


@pytest.mark.parametrize(
    "source",
    [
        'Error(code=f"{step}-failed")',
        'Notice("text", DOWN)',
        "code = BY_CAUSE[cause]",
        "for code, text in list_problems(): ...",
    ],
)
def test_scan_reports_a_computed_code(source: str) -> None:
    assert list(scan({"problems.py": DEFINITIONS, "a.py": source}).unresolved) == ["a.py:1"]
