"""Regenerate the manual's output samples and screenshot from real runs: ``make samples``.

This creates a lab of its own and runs the expansion of ``make demo`` in it. In a page, the
comment ``<!-- sample: NAME -->`` marks the block of text that receives a sample.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Mapping
from pathlib import Path

from tests.browser import chromium
from tests.lab.hosts import ENVIRONMENT, PILLAR, lab, on, runner

DOCS = Path(__file__).resolve().parent
README = DOCS.parent / "README.md"
SCREENSHOT = DOCS / "report.png"
SCREENSHOT_WIDTH = 1100
# Enough to include the timeline of four nodes.
SCREENSHOT_HEIGHT = 1640
LAB_NAME = "metalk8s-samples"
LAB_START_TIMEOUT_S = 3600
COMMAND_TIMEOUT_S = 1800
# The runner function behind each sample, with its page, in the order in which they run.
SAMPLES = {"plan": README, "expand": DOCS / "recover.md"}

_SAMPLE_BLOCK = re.compile(
    r"(?P<opening><!-- sample: (?P<name>\S+) -->\n```text\n).*?^(?=```$)",
    re.DOTALL | re.MULTILINE,
)


def replace_samples(page: str, samples: Mapping[str, str]) -> str:
    """Return the page with each marked block replaced by the sample of that name.

    Raise ValueError unless the page has exactly one block for each sample.
    """
    marked = sorted(block["name"] for block in _SAMPLE_BLOCK.finditer(page))
    if marked != sorted(samples):
        raise ValueError(f"the page has blocks for {marked}, but the samples are {sorted(samples)}")
    return _SAMPLE_BLOCK.sub(lambda block: block["opening"] + samples[block["name"]], page)


def record_sample(function: str) -> str:
    """Call a runner function in the lab, and return the command line with all that it printed."""
    command = f"metalk8s-expand {function}"
    output = on("bootstrap", "sh", "-c", f"{command} 2>&1", timeout=COMMAND_TIMEOUT_S).stdout
    lines = [f"# {command}", *output.rstrip().splitlines()]
    return "".join(f"{line.rstrip()}\n" for line in lines)


def save_screenshot() -> None:
    """Save the top of the last run's HTML report as a picture."""
    _, report, _ = runner("report")
    html = on("bootstrap", "cat", report["page"]).stdout
    with tempfile.TemporaryDirectory() as directory, chromium.browser() as tab:
        page = Path(directory) / "report.html"
        page.write_text(html, encoding="utf-8")
        tab.show(page, SCREENSHOT_WIDTH)
        tab.screenshot(SCREENSHOT, SCREENSHOT_HEIGHT)


def main() -> None:
    """Run the commands in a new lab, and update the pages and the screenshot."""
    ENVIRONMENT["METALK8S_LAB_NAME"] = LAB_NAME
    lab("destroy")
    try:
        lab("up", timeout=LAB_START_TIMEOUT_S)
        # The lab is isolated, so this check would only note that it has no upstream name server.
        on("bootstrap", "sed", "-i", r"s/^  preflight:$/&\n    skip: [dns]/", PILLAR)
        samples = {function: record_sample(function) for function in SAMPLES}
        save_screenshot()
    finally:
        lab("destroy")
    for name, page in SAMPLES.items():
        updated = replace_samples(page.read_text(encoding="utf-8"), {name: samples[name]})
        page.write_text(updated, encoding="utf-8")


if __name__ == "__main__":
    main()
