"""Builds the facts about the work that a run leaves for an administrator."""

from __future__ import annotations

from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode
from acme_manager.domain.hosts.legacy_reports import derive_topic

_CODES_WITHOUT_FIX = frozenset({ManualStepCode.ORDER_FAILED, ManualStepCode.OTHER})


def build_certificate_step(code: ManualStepCode, identity: str, message: str, action: str = "") -> ManualStep:
    """Return a step that concerns one certificate."""
    has_fix = code not in _CODES_WITHOUT_FIX
    return ManualStep(code=code, certificate=identity, action=action, message=message, has_fix=has_fix)


def build_general_step(message: str) -> ManualStep:
    """Return a step that is neither the cause nor a consequence of another problem, such as a logged warning."""
    return ManualStep(code=ManualStepCode.OTHER, topic=derive_topic(message), message=message)
