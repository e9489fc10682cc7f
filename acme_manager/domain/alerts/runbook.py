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

from acme_manager.common.util.service_manager import adapt_server_commands

MANUAL_PAGE = "manual/operations/alert-runbooks.html"
"""The address of the troubleshooting page, relative to `/ui/`."""
_NAME_PLACEHOLDER = "…"
_ISSUER_FILE = "ISSUER_FILE"
_DNS_FILE = "DNS_FILE"


class DefiningFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files that define the issuer and the DNS credentials of a problem. Empty for a stored entry."""

    issuer: str = ""
    dns_credentials: str = ""


NO_FILES = DefiningFiles()


class RunbookEntry(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The advice for one kind of alert or failure."""

    title: str  # of the alert, with placeholders for names
    advice: str  # for administrators, or for everybody if there is no `user_advice`
    file_advice: str = ""  # replaces `advice` if a file defines the object; contains ISSUER_FILE or DNS_FILE
    summary: str = ""  # the first sentence of an alert whose reason is a raw error
    argument: str = ""  # a word in the advice's commands, which an alert replaces with the first name in its title
    user_advice: str = ""  # for users who can't fix the cause themselves
    omits_who_can_fix: bool = False  # `user_advice` does not say who can fix the cause
    clears: str = ""  # when the alert disappears, if that takes more than a few seconds after the fix
    heading: str = ""  # on the troubleshooting page; the title by default
    see: str = ""  # a Markdown link to further reading, for the troubleshooting page

    @property
    def alert_advice(self) -> str:
        """The advice in an active alert, followed by when the alert clears."""
        return f"{self.advice} {self.clears}".rstrip()

    @property
    def combined_advice(self) -> str:
        """The advice for a reader who may be a user or an administrator."""
        return f"{self.user_advice} For administrators: {self.advice}" if self.user_advice else self.advice

    @property
    def anchor(self) -> str:
        """The ID of the entry's heading, as both GitHub and the web UI derive it."""
        heading = self.heading or self.title
        return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")

    @property
    def placeholder_count(self) -> int:
        """The number of names in the title."""
        return self.title.count(_NAME_PLACEHOLDER)

    @property
    def advice_openings(self) -> Sequence[str]:
        """The start of each advice that has placeholders, up to the first placeholder."""
        placeholder = re.compile("|".join(filter(None, (_ISSUER_FILE, _DNS_FILE, self.argument))))
        return [placeholder.split(text)[0] for text in (self.advice, self.file_advice) if placeholder.search(text)]

    def with_files(self, defining_files: DefiningFiles | None) -> RunbookEntry:
        """Return the entry whose advice fits where the object is defined. None means that the object is unknown."""
        if not self.file_advice:
            return self
        is_about_issuer = _ISSUER_FILE in self.file_advice
        if defining_files is None:
            condition = "config.yml defines the issuer" if is_about_issuer else "a file defines the credentials"
            return replace(self, advice=f"{self.advice} If {condition}, make the change in that file instead.")
        file = defining_files.issuer if is_about_issuer else defining_files.dns_credentials
        if not file:
            return self
        return replace(self, advice=self.file_advice.replace(_ISSUER_FILE if is_about_issuer else _DNS_FILE, file))

    def format_title(self, *names: str) -> str:
        """Return the title, with the names in place of its placeholders. Surplus names are ignored."""
        first, *rest = self.title.split(_NAME_PLACEHOLDER)
        return first + "".join(name + text for name, text in zip(names, rest, strict=False))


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
    return msgspec.toml.decode(adapt_server_commands(content), type=_RunbookFile).sections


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


def render_advice(
    key: str, *, is_admin: bool, specific_advice: str = "", defining_files: DefiningFiles = NO_FILES
) -> str:
    """Return what one reader should do about a problem with this runbook key, which may be empty or unknown.

    `specific_advice` replaces the entry's general advice for readers who can fix the problem.
    """
    entry = find_runbook_entry(key)
    if entry is None:
        return specific_advice
    if entry.user_advice and not is_admin:
        return entry.user_advice
    return specific_advice or entry.with_files(defining_files).alert_advice


def build_runbook_link(key: str) -> str:
    """Return the address of an entry in the manual, relative to `/ui/`; empty if there is no such entry."""
    entry = find_runbook_entry(key)
    return f"{MANUAL_PAGE}#{entry.anchor}" if entry else ""
