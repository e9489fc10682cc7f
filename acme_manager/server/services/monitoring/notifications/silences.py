"""Declares the collection of silences, and enforces their limits."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

import msgspec

from acme_manager.common.errors import Conflict
from acme_manager.common.storage import keys
from acme_manager.domain.alerts.silence import AlertSubject, Silence
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.relations import NotIndexed
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import Grouped
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.identities import Identities

MAX_SILENCES_PER_OWNER = 50  # the administrators count as one owner
MAX_SUBJECTS_PER_OWNER = 2000
_MAX_BYTES_OF_ALL_OWNERS = 300_000  # does not apply to administrators, so that owners can't use up their share

SILENCES = Declaration[Silence](
    kind=keys.SILENCES,
    title="Silences",
    entry_type=Silence,
    layout=Grouped(wrapper="silences"),
    sharing=ShareValues("silence/"),
    retention=Retention("until the silence ends", lambda silence, now: silence.expires_at <= now),
    references=NotIndexed("A silence is not needed once the subjects of its alert are gone"),
    label=lambda _key, silence: f"{silence.id} ({silence.title})",
    is_optional=True,
)


class Silences:
    """Every node reads silences. Only the leader calls the methods that wait, which raise the errors of storage."""

    def __init__(self, deps: NodeDeps) -> None:
        self._clock = deps.clock
        self._ring = deps.ring
        self._identities = Identities(deps)
        self.collection = deps.collections.open(SILENCES)

    def list_active(self) -> Sequence[Silence]:
        """Return the silences that have not ended, in the order of their expiry."""
        active = (silence for silence in self.collection.table.records() if self._applies(silence))
        return sorted(active, key=lambda silence: (silence.expires_at, silence.id))

    def _applies(self, silence: Silence) -> bool:
        """Return False if a silence has ended, or belongs to a predecessor of its team, issuer or DNS credentials."""
        return (
            silence.is_active(self._clock.now())
            and self._identities.get(ObjectKind.TEAM, silence.owner).includes_time(silence.created_at)
            and all(self._identities.get(ref.kind, ref.name).accepts([ref.uid]) for ref in silence.refs or ())
        )

    def resolve_refs(self, subjects: Iterable[AlertSubject]) -> tuple[Ref, ...] | msgspec.UnsetType:
        """Return the `refs` for a silence of these subjects."""
        refs = dict.fromkeys(subject.ref for subject in subjects if subject.ref is not None)
        if not refs:
            return msgspec.UNSET
        return tuple(self._identities.get_ref(ref.kind, ref.name) for ref in refs)

    async def save(self, silence: Silence) -> None:
        """Add a silence, which replaces its owner's silence of the same alert. Raises Conflict."""

        def add_silence(silences: dict[str, Silence]) -> None:
            for other in list(silences.values()):
                if (other.owner, other.alert_id) == (silence.owner, silence.alert_id) or not self._applies(other):
                    del silences[other.id]
            silences[silence.id] = silence
            _check_limits(silences.values(), silence.owner)

        await self.collection.edit_record("", add_silence)

    async def remove(self, silence_id: str) -> None:
        """Remove a silence, if it still exists."""
        await self.collection.delete(silence_id)


def _check_limits(silences: Collection[Silence], owner: str) -> None:
    own = [silence for silence in silences if silence.owner == owner]
    if len(own) > MAX_SILENCES_PER_OWNER:
        raise Conflict(f"you already have {MAX_SILENCES_PER_OWNER} silences: end a silence first")
    if sum(len(silence.levels) for silence in own) > MAX_SUBJECTS_PER_OWNER:
        raise Conflict(
            f"your silences can cover at most {MAX_SUBJECTS_PER_OWNER:,} certificates and hosts: end a silence first, "
            "or set quiet hours for the receiver"
        )
    if owner and len(msgspec.json.encode(list(silences))) > _MAX_BYTES_OF_ALL_OWNERS:
        raise Conflict("the server has too many silences: ask an administrator to silence this alert")
