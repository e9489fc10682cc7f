"""The rule that an alert has one step."""

from __future__ import annotations

import re

from acme_manager.domain.alerts.advice import Steps, format_advice

_SENTENCE_START = r"(?:^|(?<=[.:] )|(?<=\n))"
_CONDITION = re.compile(_SENTENCE_START + r"(?:If|Unless|Depending|(?:With|For|After|On any) [^.,`]+,)")
_ALTERNATIVE = re.compile(_SENTENCE_START + r"(?:Otherwise|Alternatively|Or|Instead|You can also)\b")
_MAX_COMMANDS = 2  # the fix, and what completes the fix


def lists_possibilities(text: str) -> bool:
    """Return True if a text offers an alternative, or has more than one sentence that starts with a condition."""
    return bool(_ALTERNATIVE.search(text)) or len(_CONDITION.findall(text)) > 1


def is_one_step(steps: Steps) -> bool:
    """Return True if the reader has nothing to choose."""
    return not lists_possibilities(format_advice(steps)) and sum(bool(step.command) for step in steps) <= _MAX_COMMANDS
