"""Run random lives until the time is up or an invariant is violated, for ``make simulate``."""

from __future__ import annotations

import argparse
import random
import sys
import tempfile
import time
from pathlib import Path

from tests.simulation import library, lives, operator

# After ten lives, Hypothesis mostly repeats earlier ones with small changes.
LIVES_PER_SEED = 10


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=5, help="start no new seed after this")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed")
    arguments = parser.parse_args()
    deadline = time.monotonic() + 60 * arguments.minutes
    seed = arguments.seed

    with tempfile.TemporaryDirectory() as directory, library.connect_for_search():
        founders = lives.create_founders(Path(directory))
        while True:
            try:
                lives.live(founders, seed, LIVES_PER_SEED)
            except operator.ViolationError as error:
                print(f"{error}\n\nTo repeat it: make simulate SEED={seed} MINUTES=0")
                return 1
            print(f"seed {seed} passed; {operator.CALLS.total()} commands so far", flush=True)
            if time.monotonic() >= deadline:
                return 0
            seed += 1


if __name__ == "__main__":
    sys.exit(main())
