"""An operator at a terminal."""

from __future__ import annotations

import re
from collections.abc import Callable

from metalk8s_expand.platform.console.terminal import OperatorTerminal


class FakeOperator(OperatorTerminal):
    """An operator who replies with ``answer``. ``meddle`` runs while the prompt is waiting.

    ``absent`` is the reason why prompting is impossible, if it is. ``asked`` collects the text
    printed before each question.
    """

    def __init__(
        self, answer: str = "yes", absent: str = "", meddle: Callable[[], object] = lambda: None
    ) -> None:
        self.answer = answer
        self.absent = absent
        self.meddle = meddle
        self.asked: list[str] = []

    @property
    def columns(self) -> int:
        return 80

    def find_prompt_blocker(self) -> str:
        return self.absent

    def ask(self, text: str, question: str) -> str:
        # The text is colored if Salt finds our outputter, as it does with the wheel installed.
        self.asked.append(re.sub(r"\x1b\[[0-9;]*m", "", text))
        self.meddle()
        return self.answer
