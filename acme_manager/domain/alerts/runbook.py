"""The runbook: what to do about each kind of alert or failure. The entries are in runbook.toml.

Code that raises an error or an alert only says what is wrong. Error pages, `/ready`, the web UI and notifications add
the advice from here, and scripts/generate generates docs/operations/alert-runbooks.md and config/alerts.yml from the
same entries.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import cache
from importlib.resources import files

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.service_manager import adapt_server_command
from acme_manager.domain.alerts.advice import AdviceStep, Steps, build_text_steps, format_advice

MANUAL_PAGE = "manual/operations/alert-runbooks.html"
"""The address of the troubleshooting page, relative to `/ui/`."""
_NAME_PLACEHOLDER = "…"


class DefiningFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files that define the issuer and the DNS credentials of a problem. Empty for a stored entry."""

    issuer: str = ""
    dns_credentials: str = ""


NO_FILES = DefiningFiles()


class RunbookCase(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The advice for a situation that the server can recognize."""

    when: str  # the situation, as the start of a sentence on the troubleshooting page
    _advice: str | Steps = msgspec.field(name="advice")

    @property
    def steps(self) -> Steps:
        """The advice in this situation."""
        return _convert_to_steps(self._advice)


class RunbookEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The advice for one kind of alert or failure.

    An alert has one step: the advice of the case that applies, or else the entry's own advice. Only the troubleshooting
    page shows all cases, and the other possibilities in `more`.
    """

    title: str  # of the alert, with placeholders for names
    _advice: str | Steps = msgspec.field(name="advice")
    _user_advice: str | Steps = msgspec.field(name="user_advice", default="")
    _more: str | Steps = msgspec.field(name="more", default="")
    cases: Mapping[str, RunbookCase] = {}
    summary: str = ""  # the first sentence of an alert whose reason is a raw error
    argument: str = ""  # a word in the advice's commands, which an alert replaces with the first name in its title
    includes_retry: bool = False  # the advice says when to repeat a failed request
    omits_who_can_fix: bool = False  # `user_advice` does not say who can fix the cause
    clears: str = ""  # when the alert disappears, if that takes more than a few seconds after the fix
    heading: str = ""  # on the troubleshooting page; the title by default
    see: str = ""  # a Markdown link to further reading, for the troubleshooting page

    @property
    def steps(self) -> Steps:
        """The advice for administrators, or for everybody if there are no `user_steps`."""
        return _convert_to_steps(self._advice)

    @property
    def user_steps(self) -> Steps:
        """The advice for users who can't fix the cause themselves."""
        return _convert_to_steps(self._user_advice)

    @property
    def more_steps(self) -> Steps:
        """The other possibilities, for the troubleshooting page."""
        return _convert_to_steps(self._more)

    @property
    def alert_steps(self) -> Steps:
        """The advice in an active alert, followed by when the alert clears."""
        return self.steps + build_text_steps(self.clears)

    @property
    def combined_steps(self) -> Steps:
        """The advice for a reader who may be a user or an administrator."""
        return (*self.user_steps, AdviceStep("For administrators:"), *self.steps) if self.user_steps else self.steps

    @property
    def advice(self) -> str:
        """`steps` as a paragraph."""
        return format_advice(self.steps)

    @property
    def user_advice(self) -> str:
        """`user_steps` as a paragraph."""
        return format_advice(self.user_steps)

    @property
    def alert_advice(self) -> str:
        """`alert_steps` as a paragraph."""
        return format_advice(self.alert_steps)

    @property
    def combined_advice(self) -> str:
        """`combined_steps` as a paragraph."""
        return format_advice(self.combined_steps)

    @property
    def anchor(self) -> str:
        """The ID of the entry's heading, as both GitHub and the web UI derive it."""
        heading = self.heading or self.title
        return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")

    @property
    def placeholder_count(self) -> int:
        """The number of names in the title."""
        return self.title.count(_NAME_PLACEHOLDER)

    def with_case(self, case: str) -> RunbookEntry:
        """Return the entry with the advice of a case. An entry without that case keeps its own advice."""
        return replace(self, _advice=self.cases[case].steps) if case in self.cases else self

    def with_files(self, defining_files: DefiningFiles) -> RunbookEntry:
        """Return the entry whose advice fits where the object is defined."""
        kind = next((step.edits for step in self.steps if step.edits), None)
        if kind is None:
            return self
        file = defining_files.issuer if kind == "issuer" else defining_files.dns_credentials
        if not file:
            return self
        steps = (replace(step, action=f"in {file}", command="") if step.edits else step for step in self.steps)
        return replace(self, _advice=tuple(steps))

    def format_title(self, *names: str) -> str:
        """Return the title, with the names in place of its placeholders. Surplus names are ignored."""
        first, *rest = self.title.split(_NAME_PLACEHOLDER)
        return first + "".join(name + text for name, text in zip(names, rest, strict=False))


def _convert_to_steps(advice: str | Steps) -> Steps:
    return build_text_steps(advice) if isinstance(advice, str) else advice


class RunbookSection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A section of the troubleshooting page, with its entries by key."""

    title: str
    entries: Mapping[str, RunbookEntry]


class _RunbookFile(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    sections: Sequence[RunbookSection]


@cache
def load_runbook_sections() -> Sequence[RunbookSection]:
    """Return the sections in the order of the troubleshooting page, with the commands for this installation."""
    content = files(__package__).joinpath("runbook.toml").read_text(encoding="utf-8")
    return [
        replace(section, entries={key: _adapt_commands(entry) for key, entry in section.entries.items()})
        for section in msgspec.toml.decode(content, type=_RunbookFile).sections
    ]


def _adapt_commands(entry: RunbookEntry) -> RunbookEntry:
    def adapt(steps: Steps) -> Steps:
        return tuple(replace(step, command=adapt_server_command(step.command)) for step in steps)

    cases = {name: replace(case, _advice=adapt(case.steps)) for name, case in entry.cases.items()}
    return replace(entry, _advice=adapt(entry.steps), cases=cases)


@cache
def load_runbook_entries() -> Mapping[str, RunbookEntry]:
    """Return all entries by key: the cause of a failure (orders/causes.py), a part of `/ready`, or another name."""
    return {key: entry for section in load_runbook_sections() for key, entry in section.entries.items()}


def find_runbook_entry(key: str) -> RunbookEntry | None:
    """Return the entry for a key, or for a part of `/ready` that contains a name, such as `dns route53`.

    Returns None for an unknown key, which may come from a node that runs a later release.
    """
    first_word = key.partition(" ")[0]
    return load_runbook_entries().get(key) or load_runbook_entries().get(f"{first_word} {_NAME_PLACEHOLDER}")


def get_runbook_entry(key: str) -> RunbookEntry:
    """Return the entry as `find_runbook_entry` does. Raises KeyError if there is none."""
    entry = find_runbook_entry(key)
    if entry is None:
        raise KeyError(key)
    return entry


def select_steps(
    key: str, *, is_admin: bool, specific_steps: Steps = (), case: str = "", defining_files: DefiningFiles = NO_FILES
) -> Steps:
    """Return what one reader should do about a problem with this runbook key, which may be empty or unknown.

    `specific_steps` replace the entry's general advice for readers who can fix the problem.
    """
    entry = find_runbook_entry(key)
    if entry is None:
        return specific_steps
    if entry.user_steps and not is_admin:
        return entry.user_steps
    return specific_steps or entry.with_case(case).with_files(defining_files).alert_steps


def build_runbook_link(key: str) -> str:
    """Return the address of an entry in the manual, relative to `/ui/`; empty if there is no such entry."""
    entry = find_runbook_entry(key)
    return f"{MANUAL_PAGE}#{entry.anchor}" if entry else ""
