"""Take the manual's picture of a report after the expansion of ``make demo``, in a new lab."""

from __future__ import annotations

import tempfile
from pathlib import Path

from tests.browser import chromium
from tests.lab.hosts import ENVIRONMENT, PILLAR, lab, on, run_successfully

DOCS = Path(__file__).resolve().parent
SCREENSHOT = DOCS / "report.png"
SCREENSHOT_WIDTH = 1100
# Enough to include the diagrams of four nodes.
SCREENSHOT_HEIGHT = 1640
LAB_NAME = "metalk8s-screenshot"
LAB_START_TIMEOUT_S = 3600


def save_screenshot() -> None:
    """Save the top of the last run's HTML report as a picture."""
    report = run_successfully("report")
    html = on("bootstrap", "cat", report["page"]).stdout
    with tempfile.TemporaryDirectory() as directory, chromium.browser() as tab:
        page = Path(directory) / "report.html"
        page.write_text(html, encoding="utf-8")
        tab.show(page, SCREENSHOT_WIDTH)
        tab.screenshot(SCREENSHOT, SCREENSHOT_HEIGHT)


def main() -> None:
    ENVIRONMENT["METALK8S_LAB_NAME"] = LAB_NAME
    lab("destroy")
    try:
        lab("up", timeout=LAB_START_TIMEOUT_S)
        # The lab is isolated, so this check would only note that it has no upstream name server.
        on("bootstrap", "sed", "-i", r"s/^  preflight:$/&\n    skip: [dns]/", PILLAR)
        run_successfully("expand")
        save_screenshot()
    finally:
        lab("destroy")


if __name__ == "__main__":
    main()
