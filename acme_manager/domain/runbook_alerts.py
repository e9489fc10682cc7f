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
    """Return an alert with the title and advice of a runbook entry. `names` go into the title, `why` before the advice.

    With `for_owner`, the advice is the one for users who don't administer the server, if the entry has such advice.
    """
    entry = entry_of(runbook_key)
    advice = entry.user_advice if for_owner and entry.user_advice else entry.standing
    detail = f"{as_sentence(why)} {advice}".strip()
    return Trouble(key=key, tone=tone, title=entry.about(*names), detail=detail, runbook_key=runbook_key, **more)


def as_sentence(text: object) -> str:
    """Return a text with a capital first letter and final punctuation; empty text stays empty."""
    words = str(text).strip()
    if not words:
        return ""
    first = words.partition(" ")[0]
    words = words[0].upper() + words[1:] if first.isalpha() else words
    return words if words.endswith((".", "!", "?")) else f"{words}."
