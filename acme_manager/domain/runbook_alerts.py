"""Builds alerts from the entries of the runbook."""

from __future__ import annotations

from typing import Any

from acme_manager.domain.alerts import Trouble
from acme_manager.domain.condition import Tone
from acme_manager.domain.runbook import entry_of


def known_trouble(
    key: str,
    runbook_key: str,
    *names: str,
    why: object = "",
    tone: Tone = Tone.WARN,
    for_owner: bool = False,
    **more: Any,
) -> Trouble:
    """Return an alert with the title and advice of a runbook entry.

    `names` go into the title, and `reason` precedes the advice. With `for_owner`, the entry's advice for users is used,
    if it has any.
    """
    entry = entry_of(runbook_key)
    advice = entry.user_advice if for_owner and entry.user_advice else entry.standing
    detail = f"{as_sentence(why)} {advice}".strip()
    return Trouble(key=key, tone=tone, title=entry.about(*names), detail=detail, runbook_key=runbook_key, **more)


def as_sentence(text: object) -> str:
    """Return a text with a capital first letter and final punctuation; empty text stays empty."""
    sentence = str(text).strip()
    if not sentence:
        return ""
    first_word = sentence.partition(" ")[0]
    sentence = sentence[0].upper() + sentence[1:] if first_word.isalpha() else sentence
    return sentence if sentence.endswith((".", "!", "?")) else f"{sentence}."
