"""Write from the code what repeats it: ``python docs/generate.py``.

These are the reference, the page of errors, the pillar's schema, and the thresholds in its example.
A test compares them with the code.
"""

from __future__ import annotations

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# Appended, because the folders salt/ and packaging/ have the names of libraries.
sys.path += [str(ROOT), str(ROOT / "lab")]
sys.path.insert(0, str(ROOT / "salt" / "_utils"))

from docs.generator import errors, pillar, reference


def written() -> dict[Path, str]:
    """Return the text of each file that this program writes."""
    return {
        pillar.SCHEMA: pillar.render_schema(),
        pillar.EXAMPLE: pillar.render_example(),
        reference.PAGE: reference.render_page(),
        errors.PAGE: errors.render_page(),
    }


if __name__ == "__main__":
    for path, text in written().items():
        path.write_text(text, encoding="utf-8")
        print(f"wrote {path}")
