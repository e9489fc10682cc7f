"""Stores which SSO users are offboarded, and so can neither log in nor use what they obtained."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from operator import attrgetter

import msgspec

from acme_manager.common.errors import AccessDenied, NotFound
from acme_manager.common.storage import keys
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.origin import Person
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.token import has_token_expired
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps

_SECONDS_PER_REVISION = 10  # an EAB key ID has nine digits for the revision


class OffboardingRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The last offboarding or readmission of a user.

    The record stays after a readmission, because sessions depend on the revision: those from before must not return.
    `revision` grows with each change, and keeps up with the clock. A mere count, as in earlier releases,
    would rank a change after a restore below the changes that the backup lacks.
    """

    name: str
    is_offboarded: bool
    revision: int
    changed_at: datetime
    changed_by: str

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the latest change first."""
        return -self.changed_at.timestamp(), self.name


def _choose_latest(*records: OffboardingRecord) -> OffboardingRecord:
    return max(records, key=attrgetter("revision", "changed_at", "is_offboarded"))


OFFBOARDINGS = Declaration[OffboardingRecord](
    kind=keys.OFFBOARDED_USER,
    title="Offboardings",
    entry_type=OffboardingRecord,
    layout=RecordPerKey(),
    sharing=ShareValues("offboarded-user/"),
    retention=Retention("Forever; a readmission is recorded as a later fact"),
    references=HISTORY,
    label=lambda _key, record: record.name,
    merge=_choose_latest,
)


class OffboardedUsers:
    """The offboarded users. Every node reads them; only the leader writes. Methods that wait raise storage errors."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._records = deps.collections.open(OFFBOARDINGS)

    async def read_from_storage(self, name: str) -> None:
        """Make this node's knowledge of a user as current as storage, because gossip can be late or lost."""
        key = _compute_key(name)
        self._records.remember_fact(key, await self._records.stored.read(key))

    def get_record(self, name: str) -> OffboardingRecord | None:
        """Return the newest known record of a user; None if the user was never offboarded."""
        return self._records.get_fact(_compute_key(name))

    def get_revision(self, name: str) -> int:
        """Return a number that changes when a user is offboarded or readmitted; 0 if that never happened."""
        record = self.get_record(name)
        return record.revision if record else 0

    def is_offboarded(self, name: str) -> bool:
        """Return True if a user is offboarded. The comparison ignores case."""
        record = self.get_record(name)
        return record is not None and record.is_offboarded

    def is_unreadable(self, name: str) -> bool:
        """Return True if a user may be offboarded, because the user's record can't be read."""
        return self._records.is_unreadable(_compute_key(name))

    def reject_offboarded(self, name: str) -> None:
        """Raise AccessDenied if a user is or may be offboarded."""
        if self.is_unreadable(name):
            raise AccessDenied(describe_unreadable_offboarding(name))
        if self.is_offboarded(name):
            raise AccessDenied(f"the user '{name}' was offboarded, and can't obtain credentials")

    def list_offboarded(self) -> Sequence[OffboardingRecord]:
        """Return the offboarded users, the latest first. Raises StillStarting."""
        self._records.require_loaded()
        records = [record for record in self._records.table.records() if record.is_offboarded]
        return sorted(records, key=attrgetter("sort_key"))

    def find_problems(self) -> Iterator[Problem]:
        """Yield a problem if offboarded users have valid tokens, as after an interrupted offboarding or a restore."""
        names_by_actor = {
            Person(record.name).actor_name.casefold(): record.name
            for record in self._records.table.records()
            if record.is_offboarded
        }
        if not names_by_actor:
            return
        now = self._deps.clock.now()
        names = {
            names_by_actor[actor.casefold()]
            for token in self._deps.state.tokens.records()
            for actor in (token.origin.creator, *token.provenance.enrolled_by)
            if actor.casefold() in names_by_actor and not has_token_expired(token, now)
        }
        if names:
            reason = f"Users: {format_truncated_name_list(sorted(names))}."
            yield Problem(
                key="offboarding",
                code="offboarding",
                arguments={"NAME": min(names)},
                reason=reason,
                severity=Severity.BAD,
                fix=Fix("offboarding", "Review"),
            )

    async def offboard(self, name: str, by: str) -> None:
        """Mark a user as offboarded, unless the user already is."""

        def offboard_once(_stored: OffboardingRecord | None) -> OffboardingRecord | None:
            if self.is_offboarded(name):
                return self.get_record(name)
            return self._build_next_record(name, by, is_offboarded=True)

        await self._records.edit(_compute_key(name), offboard_once)

    async def readmit(self, name: str, by: str) -> None:
        """Let an offboarded user log in again. Also raises NotFound."""

        def readmit_offboarded(_stored: OffboardingRecord | None) -> OffboardingRecord:
            if not self.is_offboarded(name):
                raise NotFound(f"the user '{name}' is not offboarded: check the name with 'acme-manager user list'")
            return self._build_next_record(name, by, is_offboarded=False)

        await self._records.edit(_compute_key(name), readmit_offboarded)

    def _build_next_record(self, name: str, by: str, *, is_offboarded: bool) -> OffboardingRecord:
        now = self._deps.clock.now().replace(microsecond=0)
        revision = max(self.get_revision(name) + 1, int(now.timestamp()) // _SECONDS_PER_REVISION)
        return OffboardingRecord(
            name=name, is_offboarded=is_offboarded, revision=revision, changed_at=now, changed_by=by
        )


def describe_unreadable_offboarding(name: str) -> str:
    """Return why a user whose record can't be read is refused."""
    return f"the offboarding record of '{name}' can't be read: restore it from a backup (needs administrator rights)"


def _compute_key(name: str) -> str:
    return compute_truncated_sha256(name.casefold())
