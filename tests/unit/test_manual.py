"""The manual agrees with the code, its links are valid, and its commands are tested."""

from __future__ import annotations

import os
import re
from pathlib import Path

import pytest

from docs import generate
from docs.generator import errors
from docs.generator.reference import PAGE
from metalk8s_expand.cluster.config.check_names import CHECK_NAMES
from metalk8s_expand.cluster.nodes.roles import PROFILES, format_label_key
from tests.documented import DOCS, ROOT, SITUATIONS, Command, blocks, steps
from tests.recorded import problems

README = ROOT / "README.md"


@pytest.fixture(scope="module")
def generated() -> dict[Path, str]:
    return generate.written()


@pytest.mark.heavy
def test_generated_files_are_up_to_date(generated: dict[Path, str]) -> None:
    for path, text in generated.items():
        if os.environ.get("UPDATE_GOLDEN"):
            path.write_text(text, encoding="utf-8")
        assert text == path.read_text(encoding="utf-8"), f"{path}: run python docs/generate.py"


def anchors(page: Path) -> set[str]:
    """Return the anchors that a Markdown viewer generates for the headings of a page."""
    titles = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def test_links_point_to_existing_pages_and_headings() -> None:
    broken = []
    for page in [*ROOT.glob("*.md"), *DOCS.glob("*.md")]:
        # Jinja's ``salt["name"](argument)`` in a code block looks like a link.
        text = re.sub(r"(?s)```.*?```", "", page.read_text(encoding="utf-8"))
        for link in re.findall(r"\]\(([^)\s]+)\)|<img src=\"([^\"]+)\"", text):
            name, _, anchor = "".join(link).partition("#")
            target = page.parent / name if name else page
            if "//" in name:
                continue
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.name}: {''.join(link)}")
    assert broken == []


def test_readme_links_to_every_page() -> None:
    text = README.read_text(encoding="utf-8")
    assert [page.name for page in DOCS.glob("*.md") if f"(docs/{page.name})" not in text] == []


def test_table_of_profiles_matches_the_code() -> None:
    text = (DOCS / "declare.md").read_text(encoding="utf-8").partition("\n| Profile |")[2]
    rows = [line.split("|")[1:4] for line in text.partition("\n\n")[0].splitlines()[2:]]
    documented = {
        name.strip(" `"): (
            set(re.findall(r"\w+", roles)),
            set(map(format_label_key, re.findall(r"\w+", taints))),
        )
        for name, roles, taints in rows
    }

    assert documented == {
        name: (set(profile.roles), {taint.key for taint in profile.taints})
        for name, profile in PROFILES.items()
    }


@pytest.mark.heavy
def test_page_of_errors_has_one_line_for_a_code(generated: dict[Path, str]) -> None:
    table = generated[errors.PAGE].partition("\n## Classes")[0]
    codes = re.findall(r"^\| `([\w-]+)` \| \S", table, re.MULTILINE)

    assert len(codes) == len(set(codes))
    assert {"host-down", "host-is-on", "internal-error", "deployment", *CHECK_NAMES} <= set(codes)


def test_every_block_of_commands_is_run_or_tested_or_says_why_not() -> None:
    unmarked = [str(block) for block in blocks() if block.mark == type(block.mark)()]
    assert unmarked == [], "tests/documented.py has the marks"
    assert [str(block) for block in blocks() if not block.commands] == []
    assert {str(block): block.printed for block in blocks() if block.printed} == {}
    assert {block.mark.situation for block in blocks()} - {""} <= set(SITUATIONS)


def test_tests_of_blocks_exist_and_name_functions_and_arguments() -> None:
    wrong = []
    for block in blocks():
        paths = [ROOT / path for path in block.mark.tests]
        wrong += [f"{block}: no {path}" for path in paths if not path.is_file()]
        sources = "".join(path.read_text(encoding="utf-8") for path in paths if path.is_file())
        for name in sorted(block.names if paths else ()):
            # A test calls the function by the name that the runner has.
            if not re.search(rf"\b{name}\b", sources):
                wrong.append(f"{block}: {name} is not in {', '.join(block.mark.tests)}")
    assert wrong == []


def test_restore_has_its_steps_in_order() -> None:
    commands_by_step = steps("etcd.md")
    assert {number: len(commands) for number, commands in commands_by_step.items()} == {
        1: 4, 2: 2, 3: 14, 4: 7, 5: 5, 6: 3,
    }  # fmt: skip
    assert {command.where for command in commands_by_step[1] + commands_by_step[2]} == {"node"}
    [restore] = [
        step_command.text
        for step_command in commands_by_step[3]
        if step_command.text.startswith("etcdutl snapshot restore")
    ]
    assert restore.endswith("--bump-revision 1000000000 --mark-compacted")


def test_marker_applies_until_next_marker(tmp_path: Path) -> None:
    (tmp_path / "a.md").write_text(
        "```console\n# one\n```\n\n<!-- tested: tests/x.py, tests/y.py -->\n```console\n"
        "# salt-run metalk8s_expand.plan wait_s=1\nroot@worker-1 $ three \\\n    -x\n```\n"
        "<!-- run: during a run, exit code 9 -->\n```console\n# two\n```\n<!-- shown -->\n```text\na\n…\n```\n"
    )
    one, two, three = blocks(tmp_path)
    assert (one.mark.tests, one.mark.reason, one.commands) == ((), "", [Command("", "one")])
    assert (two.mark.tests, two.names) == (("tests/x.py", "tests/y.py"), {"plan", "wait_s"})
    assert two.commands[1] == Command("worker-1", "three -x")
    assert (three.mark.situation, three.mark.code) == ("during a run", 9)
    assert (three.shown, str(three)) == (["a", "…"], "a.md:12")


@pytest.mark.parametrize(
    ("shown", "printed", "is_same"),
    [
        (["a  1.5 s", "b"], "a 2.5 s\nb\n", True),
        (["a", "…", "c"], "a\nb\nb\nc", True),
        (["…", "c"], "a\nb", False),
        (["c", "…", "a"], "a\nb\nc", False),
        ([], "a", True),
    ],
)
def test_shown_output_is_compared_in_its_order(
    shown: list[str], printed: str, is_same: bool
) -> None:
    assert (problems(shown, printed) == []) is is_same


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("key", "kind"),
    [
        ("nodes", "mapping"),
        ("preflight:skip", "list"),
        ("canary", "true or false; default true"),
        ("defaults:profile", "text"),
    ],
)
def test_reference_gives_the_type_of_a_pillar_key(reference: str, key: str, kind: str) -> None:
    assert f"| `{key}` | {kind} |" in reference


@pytest.mark.heavy
def test_reference_shows_the_example_of_a_state_as_yaml(reference: str) -> None:
    assert (
        "```yaml\nAdd worker-1:\n  metalk8s_expand.added:\n    - name: worker-1\n```" in reference
    )
    assert "code-block" not in reference


@pytest.fixture
def reference(generated: dict[Path, str]) -> str:
    return generated[PAGE]
