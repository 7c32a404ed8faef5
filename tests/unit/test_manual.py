"""The manual agrees with the code, its links are valid, and its commands are tested."""

from __future__ import annotations

import json
import re
from pathlib import Path

import jsonschema
import pytest
import yaml

from metalk8s_expand.cluster.config import settings
from tests.documented import DOCS, ROOT, Command, Mark, blocks, steps
from tests.recorded import problems

README = ROOT / "README.md"


def anchors(page: Path) -> set[str]:
    """Return the anchors that a Markdown viewer generates for the headings of a page."""
    titles = re.findall(r"^#+ (.+)$", page.read_text(encoding="utf-8"), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


def test_links_point_to_existing_pages_and_headings() -> None:
    broken = []
    for page in [*ROOT.glob("*.md"), *DOCS.glob("*.md"), *DOCS.glob("dev/*.md")]:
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


@pytest.mark.parametrize("directory", [DOCS, DOCS / "dev"], ids=lambda path: path.name)
def test_index_links_to_every_page(directory: Path) -> None:
    text = (directory / "index.md").read_text(encoding="utf-8")
    pages = {page.name for page in directory.glob("*.md")} - {"index.md"}
    assert sorted(name for name in pages if f"({name})" not in text) == []


def test_shipped_pages_do_not_link_to_those_of_contributors() -> None:
    pages = [README, ROOT / "SECURITY.md", *DOCS.glob("*.md")]
    link = re.compile(r"\]\((?:docs/)?dev/")
    assert [page.name for page in pages if link.search(page.read_text(encoding="utf-8"))] == []


def test_every_snippet_is_run_or_tested_or_says_why_not() -> None:
    unmarked = [str(block) for block in blocks() if block.mark == Mark()]
    assert unmarked == [], "tests/documented.py has the marks"
    consoles = [block for block in blocks() if block.language == "console"]
    assert [str(block) for block in consoles if block.printed or not block.commands] == []


def test_a_lab_test_follows_every_page_with_snippets_to_run() -> None:
    sources = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("tests/lab/*.py"))
    pages = {block.page for block in blocks() if block.mark.is_run}
    assert sorted(page for page in pages if f'"{page}"' not in sources) == []


def test_run_in_readme_is_that_of_the_tutorial() -> None:
    [run] = re.findall(r"(?s)```text\n(.*?)```", README.read_text(encoding="utf-8"))
    command, *output = run.splitlines()
    assert (command, output) in [(block.lines[0], block.shown) for block in blocks()]


def load_yaml_snippets() -> list[tuple[str, dict]]:
    """Return the file that each snippet of YAML belongs in, and its content."""
    return [
        (block.path, yaml.safe_load(block.text))
        for block in (*blocks(), *blocks(ROOT))
        if block.language == "yaml"
    ]


@pytest.mark.heavy
def test_declarations_pass_the_schema_and_the_parser() -> None:
    schema = json.loads((ROOT / "pillar/metalk8s_expand.schema.json").read_text(encoding="utf-8"))
    validator = jsonschema.Draft202012Validator(schema)
    files = [content for path, content in load_yaml_snippets() if path.endswith(".sls")]
    assert files
    for content in files:
        validator.validate(content)
        declaration = content["metalk8s_expand"]
        parsed = settings.parse({"defaults": {"version": "134.0.0"}, **declaration})
        assert parsed.nodes.keys() == declaration["nodes"].keys()


def test_other_yaml_is_a_manifest_or_has_nested_master_options() -> None:
    for path, content in load_yaml_snippets():
        if path.startswith("/etc/salt/master.d/"):
            assert path.endswith(".conf")
            assert [key for key in content if ":" in key] == []
        elif not path.endswith(".sls"):
            assert {"apiVersion", "kind"} <= content.keys()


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
    commands_by_step = steps("restore-etcd.md")
    assert {number: len(commands) for number, commands in commands_by_step.items()} == {
        1: 4, 2: 2, 3: 14, 4: 7, 5: 6, 6: 3,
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
        "<!-- run: exit code 9 -->\n```console\n# two\n```\n```text\na\n…\n```\n"
    )
    one, two, three = blocks(tmp_path)
    assert (one.mark.tests, one.mark.reason, one.commands) == ((), "", [Command("", "one")])
    assert (two.mark.tests, two.names) == (("tests/x.py", "tests/y.py"), {"plan", "wait_s"})
    assert two.commands[1] == Command("worker-1", "three -x")
    assert (three.mark.is_run, three.mark.code) == (True, 9)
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
