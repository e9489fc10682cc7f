"""The base class of the records that carry advice for readers with different permissions."""

from __future__ import annotations

import msgspec
from msgspec.structs import force_setattr

from acme_manager.domain.alerts.advice import Steps, format_advice
from acme_manager.domain.alerts.runbook import build_runbook_link, select_steps


class AdvisedRecord(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Advice for a reader who may fix the cause."""

    steps: Steps = ()
    advice: str = ""  # follows from `steps`; a field because the JSON of the web UI's pages includes it
    runbook_key: str = ""

    def __post_init__(self) -> None:
        if self.steps:
            force_setattr(self, "advice", format_advice(self.steps))
        elif self.advice:
            raise TypeError("set `steps` instead of `advice`")

    @property
    def runbook_link(self) -> str:
        """The URL of the troubleshooting entry, relative to `/ui/`; empty if there is none."""
        return build_runbook_link(self.runbook_key)

    def select_steps(self, *, is_admin: bool) -> Steps:
        """Return the steps for one reader."""
        return select_steps(self.runbook_key, is_admin=is_admin, specific_steps=self.steps)

    def render_advice(self, *, is_admin: bool) -> str:
        """Return the steps for one reader as a paragraph."""
        return format_advice(self.select_steps(is_admin=is_admin))
