"""A document fits its width and height, and its paths and commands can be copied."""

import json
import random

import pytest

from metalk8s_expand.platform.console.messages import render_error
from metalk8s_expand.platform.console.text import (
    MAX_HEIGHT,
    MIN_WIDTH,
    Block,
    Segment,
    build_list_block,
    build_paragraph,
    build_text_block,
    lay_out,
    locate_styles,
    render_text,
    strip_styles,
)
from metalk8s_expand.platform.errors import DeployError, InvalidField
from metalk8s_expand.platform.messages import Command, Hint, build_command, describe_node
from metalk8s_expand.runs.reports.render import render_report
from metalk8s_expand.runs.reports.report import NodeReport, Report

# These cannot form a path or a command, which may exceed the width.
ALPHABET = "abceghij     _.,:é\x1b\u202e\n\t漢"


def build_random_document(source):
    def build_segments(count):
        lengths = source.choices((0, 3, 20, 150), k=count)
        texts = ("".join(source.choices(ALPHABET, k=length)) for length in lengths)
        return [Segment(text, source.choice(("", "bad"))) for text in texts]

    columns = source.randint(1, 6)
    rows = tuple(build_segments(columns) for _ in range(20))
    entries = tuple((build_paragraph(*build_segments(3), indent=n % 8),) for n in range(20))
    return [Block(header=("head",) * columns, rows=rows), Block(entries=entries)]


def render_stored_report(node, *notes):
    report = Report("20260101000000", (node,), 0.0, 1.0, ok=False, notes=notes)
    return render_report(json.loads(json.dumps(report.as_dict())))


@pytest.mark.parametrize("width", [1, 40, 80, 133])
@pytest.mark.parametrize("seed", range(5))
def test_any_document_fits_and_is_printable(seed, width):
    document = build_random_document(random.Random(seed))
    lines = lay_out(document, width, None)
    texts = strip_styles(lines).split("\n")

    assert max(map(len, texts)) <= max(width, MIN_WIDTH)
    assert all(text.isprintable() and text == text.rstrip() for text in texts)
    assert all(start < end <= len(texts[line]) for line, start, end, _ in locate_styles(lines))
    assert len(lay_out(document, width)) <= MAX_HEIGHT


def test_styles_follow_their_words_to_the_next_line():
    parts = (Segment("Error: ", "bad"), " word" * 5, Segment(" turns to the next", "warn"), ".")
    lines = lay_out([build_text_block(*parts)], 40)

    assert strip_styles(lines) == "Error: word word word word word turns to\n  the next."
    assert locate_styles(lines) == [(0, 0, 7, "bad"), (0, 31, 40, "warn"), (1, 2, 10, "warn")]


def test_widest_column_is_wrapped():
    table = Block(header=("node", "problem"), rows=(("w-1", "a word " * 7), ("", "short")))
    assert render_text([table], 40).split("\n") == [
        "node  problem",
        "w-1   a word a word a word a word a word",
        "      a word a word",
        "      short",
    ]


def test_entries_beyond_the_height_are_counted():
    problems = build_list_block(build_paragraph("Title"), map(str, range(100)), "problems")
    lines = render_text([problems, build_text_block("end")], height=6).split("\n")
    assert lines == ["Title", "- 0", "- 1", "  … and 98 more problems: see --out=json", "", "end"]


@pytest.mark.parametrize(
    "text", ["/x" * 5000, Command("ls" + " x" * 5000)], ids=["path", "command"]
)
def test_host_cannot_fill_the_screen(text):
    document = [build_list_block(None, [text] * 9), Block(rows=((text,),) * 9)]
    assert len(render_text(document)) < MAX_HEIGHT * 80


@pytest.mark.parametrize(
    "copied",
    [
        "https://192.0.2.1:6443/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/expand",
        "'/mnt/backups of etcd/snapshots of the first cluster/etcd.db'",
        Command("ssh root@192.0.2.1 'rm -f machine-id; systemd-machine-id-setup and the rest'"),
        build_command("add_node", "w-9", ssh={"user": "a, b", "port": 2222}),
    ],
    ids=str,
)
def test_path_or_command_stays_on_one_line(copied):
    text = Hint("the host's state is unknown, so use this: ", copied, "; then run it again")
    error, plain = DeployError("it failed", node="w-1", hint=text), DeployError("m").as_dict()
    similar = [describe_node("node-drift", name, text) for name in ("w-1", "w-2")]
    invalid = InvalidField("port", 0, "is invalid", text)
    for blocks in (
        render_error(error),
        render_error(DeployError("m", log=text)),
        *(
            render_error(DeployError("m", problems=problems))
            for problems in ([error.as_notice], similar, [invalid])
        ),
        render_stored_report(NodeReport("w-1"), *similar),
        render_stored_report(NodeReport("w-1", error=error.as_dict())),
        render_stored_report(NodeReport("w-1", error=plain, state=text)),
        render_stored_report(NodeReport("w-1", error=plain, undone=(text,))),
        [Block(rows=((text, "w-1"),))],
    ):
        lines = render_text(blocks, 40).split("\n")
        assert any(str(copied) in line for line in lines), lines
        assert all(len(line) <= 40 for line in lines if str(copied) not in line), lines
