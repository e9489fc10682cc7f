"""Keeps the inventory of discovered certificates, which agents, scanners and users submit.

Each observation (one certificate at one location) is an entry of the shared map. Storage holds the observations in a
fixed number of shards, written soon after a change. Only the UI and notifications depend on this data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from zlib import crc32

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.access import Access
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.discovery import (
    AGENT,
    DAY,
    WEB_UI,
    Findings,
    Left,
    Sighting,
    Verdict,
    judge,
    read_findings,
    read_sighting,
    short,
    source_of,
    successor_of,
)
from acme_manager.domain.names import names_at_once, zone_of
from acme_manager.domain.verification import wildcard_for
from acme_manager.errors import Conflict, InvalidRequest, NotFound, RateLimited
from acme_manager.services.discovery.ownership import OwnedNames, protecting_teams
from acme_manager.services.runtime.background_tasks import Loop, saved_at_the_end
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.tables import Entries, Index, SharedTable
from acme_manager.storage import keys
from acme_manager.storage.records import Records
from acme_manager.util.concurrency import Checkpoints, Gently, aside

_PREFIX = "sighting/"
IGNORED_PREFIX = "left-alone/"
_FEW = 10  # more are parsed in a thread
# Limits for the observations from one owner's sources.
_MOST = 50_000
_LARGEST = 10_000_000
_MOST_OF_ALL = 2  # all owners together may have this many times as much
_MOST_CHANGES = 4 * _MOST
_MOST_LEFT = 1000
_PARTS = 1024
# A certificate should have been replaced by 14 days before its expiry, or by the last fifth of a short lifetime.
_LATE = 14 * DAY
_SOON = 5
_MOST_TOLD = 1000  # for which the owners are looked up


class SeenCertificate(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A discovered certificate with all locations where it was seen.

    `ours` is the key of the managed certificate that it belongs to. `left` says why and until when it is ignored.
    `partly` is True if it also has names that the viewer does not own. `protected_by` are other teams that protect one
    of its names. `replaced` is True if this server has not issued it, but manages a newer certificate for its names.
    """

    verdict: Verdict
    seen: Sequence[Sighting]
    ours: str = ""
    left: Left | None = None
    partly: bool = False
    protected_by: Sequence[str] = ()
    replaced: bool = False

    @property
    def about(self) -> Sighting:
        """The first observation, for the certificate details that all observations share."""
        return self.seen[0]

    @property
    def names(self) -> Sequence[str]:
        """The certificate's subject names."""
        return self.about.names.split(",")

    @property
    def served(self) -> Sequence[str]:
        """The locations that serve the certificate to clients."""
        return [observation.place for observation in self.seen if observation.served]


class News(msgspec.Struct, frozen=True):
    """The certificates to notify an owner about: first discovered yesterday, or still in use and expiring soon."""

    new: Sequence[SeenCertificate] = ()
    ending: Sequence[SeenCertificate] = ()


@attrs.define(eq=False, repr=False)
class Sightings:
    """Holds all discovered certificates. Every node has them; only the leader writes.

    Enter `watch_shared_map` before use.
    """

    base: Base
    _seen: SharedTable[Sighting] = attrs.field(init=False)
    _left: SharedTable[Left] = attrs.field(init=False)  # by the observations' `subject`
    _names: Index = attrs.field(init=False)
    _due: set[int] | None = attrs.field(default=None, init=False)  # None until storage has been read
    _places: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)  # by certificate
    _touched: set[str] = attrs.field(factory=set, init=False)  # to classify again
    _judged: dict[str, SeenCertificate] = attrs.field(factory=dict, init=False)  # by certificate
    _rows: Sequence[SeenCertificate] = attrs.field(default=(), init=False)  # the same entries, the most urgent first
    _version: tuple[int, ...] = attrs.field(default=(), init=False)  # of their inputs
    _news: Mapping[str | None, News] = attrs.field(factory=dict, init=False)  # by owner; None: admins
    _gone: dict[str, int] = attrs.field(factory=dict, init=False)  # by subject: the service may return
    _day: int = attrs.field(default=0, init=False)  # the day that `_changes` counts
    _changes: Counter[str] = attrs.field(factory=Counter, init=False)  # by owner
    _turn: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        ring = self.base.ring
        certificates = self.base.state.certificates
        self._seen = SharedTable(Entries(ring, _PREFIX, read_sighting))
        self._left = SharedTable(Entries(ring, IGNORED_PREFIX, Left))
        self._names = Index(certificates, lambda certificate: tuple(map(hash, _names_of(certificate))))

    @contextmanager
    def following(self) -> Iterator[None]:
        """Track changes of the shared map while the block runs."""
        with self._seen.entries.watched_by(self._changed), self._left.following():
            yield

    def _changed(self, key: str, new: Sighting | None) -> None:
        old = self._seen.get(key)
        if old is not None and (new is None or new.certificate != old.certificate):
            self._places[old.certificate] = tuple(
                other_key for other_key in self._places[old.certificate] if other_key != key
            )
            self._touched.add(old.certificate)
        if new is None:
            self._seen.remove(key)
            return
        self._seen.put(key, new)
        self._touched.add(new.certificate)
        if old is None or new.certificate != old.certificate:
            self._places[new.certificate] = (*self._places.get(new.certificate, ()), key)

    async def take(self, owner: str, told: Findings, *, reporter: str = "") -> None:
        """As the leader, record the certificates that one of an owner's sources has seen.

        Unchanged observations are refreshed once a day. `reporter` is the ID of the caller's token, or WEB_UI. A
        reporter replaces and removes only its own observations, and those whose token no longer exists.

        Raises InvalidRequest, Conflict, NotLeader, NoQuorum.
        """
        if self.base.ring.format() < formats.SIGHTINGS:
            raise Conflict(
                "discovered certificates can't be submitted while some nodes run an older release: upgrade all nodes "
                "first"
            )
        now = self._now()
        submitted = await aside(len(told.found) > _FEW, read_findings, told, owner, now, reporter)
        source = self._seen.by_key(source_of(owner, told.by))
        previous = {key: observation for key, observation in source.items() if self._may_replace(reporter, observation)}
        removed_keys = previous.keys() - submitted.keys()
        if not told.complete:
            locations = {observation.location for observation in submitted.values()}
            removed_keys = {key for key in removed_keys if previous[key].location in locations}
        self._require_room(owner, [observation for key, observation in submitted.items() if key not in previous])
        self._count(owner, len(submitted.keys() - previous.keys()) + len(removed_keys), now)
        for key in removed_keys:
            self._gone[previous[key].subject] = previous[key].since
            self._forget(key)
        for subject in [*self._gone][:-_MOST]:
            del self._gone[subject]
        async for key, observation in Gently(submitted.items()):
            existing = previous.get(key)
            if existing is not None and existing.names == observation.names:
                since = existing.since
            else:
                since = self._gone.get(observation.subject, now)
            updated = replace(observation, since=since)
            if existing is not None:
                is_unchanged = replace(updated, seen=existing.seen) == existing
                if is_unchanged and updated.seen - existing.seen < DAY:
                    continue
            self._seen.entries.put(key, updated)
            self._note(key)

    def _may_replace(self, reporter: str, sighting: Sighting) -> bool:
        if sighting.reporter == reporter:
            return True
        return sighting.reporter != WEB_UI and self.base.state.tokens.get(sighting.reporter) is None

    def _require_room(self, owner: str, new: Collection[Sighting]) -> None:
        """Raise InvalidRequest if the owner's limit or the global limit would be exceeded.

        The owner's limit keeps one owner's submissions from displacing those of others.
        """
        if not new:
            return
        for existing, factor in ((self._seen.of(short(owner)), 1), (self._seen.records(), _MOST_OF_ALL)):
            size = sum(len(observation.names) for observation in (*existing, *new))
            if len(existing) + len(new) > _MOST * factor or size > _LARGEST * factor:
                message = (
                    f"the limit for discovered certificates is reached, with {len(existing):,} stored: submit fewer "
                    "certificates, or wait until old entries expire"
                )
                raise InvalidRequest(message, "found")

    def _count(self, owner: str, changes: int, now: int) -> None:
        """Count an owner's changes, and raise RateLimited if there are too many: all nodes retain each for a day."""
        if self._day != now // DAY:
            self._day = now // DAY
            self._changes = Counter()
        if changes and self._changes[owner] + changes > _MOST_CHANGES:
            raise RateLimited(
                "too many discovered certificates were added or removed for this owner today: try again tomorrow (UTC)",
                DAY - now % DAY,
            )
        self._changes[owner] += changes

    async def leave(self, certificate: SeenCertificate, why: str, by: str, until: int) -> None:
        """As the leader, suppress notifications about a certificate and its successors. Raises InvalidRequest."""
        if certificate.protected_by:
            teams = ", ".join(f"'{team}'" for team in certificate.protected_by)
            raise InvalidRequest(
                "you can't mark this certificate as ignored, because one of its domain names is reserved for another "
                f"team (protected by {teams}): ask that team or an administrator to ignore the certificate",
                "why",
            )
        if certificate.partly:
            raise InvalidRequest(
                "the certificate also has names that are not yours, so you can't mark it as ignored: "
                "ask an administrator to ignore the certificate",
                "why",
            )
        if not why or until <= self._now():
            raise InvalidRequest(
                "to ignore a certificate, give a reason and a date in the future until which to ignore it",
                "until" if why else "why",
            )
        if len(self._left) >= _MOST_LEFT:
            raise InvalidRequest(
                f"the limit of {_MOST_LEFT} ignored certificates is reached: wait until the ignore period of one of "
                "them expires",
                "why",
            )
        self._left.entries.put(certificate.about.subject, Left(why=why, by=by, until=until))
        self._touched.add(certificate.about.certificate)

    async def tidy(self) -> None:
        """As the leader, remove outdated observations and expired ignore rules. Raises NotLeader, NoQuorum."""
        now = int(self.base.clock.passed().timestamp())
        async for key, observation in Gently(tuple(self._seen.items())):
            if observation.is_over(now):
                self._forget(key)
        await self._left.entries.tidy(lambda _, rule: rule.until < now)

    def forget(self, owner: str, host: str) -> None:
        """As the leader, remove all observations that a host's agent has submitted."""
        for key in self._seen.by_key(source_of(owner, AGENT.format(host))):
            self._forget(key)

    def _forget(self, key: str) -> None:
        self._seen.entries.remove(key)
        self._note(key)

    def _note(self, key: str) -> None:
        if self._due is not None:
            self._due.add(_part_of(key))

    def _now(self) -> int:
        return int(self.base.clock.now().timestamp())

    # --- queries and notifications -------------------------------------------------------------------------------

    async def find(self, access: Access) -> Sequence[SeenCertificate]:
        """Return the visible discovered certificates, unmanaged certificates first.

        An owner sees certificates with its names. It also sees certificates that its own sources found, but only at
        these locations. A limited token sees only those of the owner's certificates that its patterns cover.
        """
        await self.look()
        return await self._seen_by(access, self._rows)

    async def get(self, access: Access, certificate: str) -> SeenCertificate:
        """Return a discovered certificate by its ID, the `certificate` field of its observations. Raises NotFound."""
        for entry in await self.find(access):
            if entry.about.certificate == certificate:
                return self.current(entry, access)
        raise NotFound(
            "discovery has not found this certificate recently, or you lack permission to view it: "
            "see the Discovery page for the current list"
        )

    def current(self, one: SeenCertificate, access: Access) -> SeenCertificate:
        """Classify one entry again, because managed certificates may have changed since the last full run."""
        fresh = self._judge(one.seen, self._now())
        can_view_managed = access.owner is None or fresh.ours.startswith(f"{access.owner}/")
        teams = dict(self.base.state.teams.items())
        protected_by = () if access.owner is None else protecting_teams(teams, access.owner, one.names)
        return replace(fresh, ours=fresh.ours if can_view_managed else "", partly=one.partly, protected_by=protected_by)

    def news(self, mine: Callable[[str], bool] | None) -> News:
        """Return the notifications for the owners that `is_selected_owner` accepts; None selects administrators."""
        if mine is None:
            return self._news.get(None, News())
        selected = [notices for owner, notices in self._news.items() if owner is not None and mine(owner)]
        new = {entry.about.certificate: entry for notices in selected for entry in notices.new}
        expiring = {entry.about.certificate: entry for notices in selected for entry in notices.ending}
        return News(list(new.values()), list(expiring.values()))

    async def look(self) -> None:
        """Classify the certificates whose observations changed. Raises StillStarting until the state is loaded."""
        self.base.state.require_loaded()
        async with self._turn:
            if not self._touched:
                return
            now = self._now()
            checkpoints = Checkpoints()
            await self.base.state.serials.prepare()
            await self._names.prepare()
            while self._touched:
                certificate = self._touched.pop()
                observation_keys = self._places.get(certificate)
                if observation_keys:
                    candidates = map(self._seen.get, observation_keys)
                    observations = [observation for observation in candidates if observation is not None]
                    self._judged[certificate] = self._judge(observations, now)
                else:
                    self._places.pop(certificate, None)
                    self._judged.pop(certificate, None)
                await checkpoints.take()
            self._rows = sorted(self._judged.values(), key=lambda row: _ORDER[row.verdict] + row.about.ends)

    def _judge(self, seen: Sequence[Sighting], now: int) -> SeenCertificate:
        first = seen[0]
        names = seen[0].names.split(",")
        matches = (
            managed
            for managed in self.base.state.serials.find(first.serial)
            if not _names_of(managed).isdisjoint(names)
        )
        issued = next(matches, None)
        newer = None
        if issued is None:
            covering = {*names, *map(wildcard_for, names)}
            newer = successor_of(
                first, (record for name in sorted(covering) for record in self._names.find(hash(name)))
            )
        ignore_rule = self._left.get(first.subject) if len(self._left) else None
        verdict = judge(seen, issued, newer, ignore_rule, now)
        related = (issued or newer) if verdict in {Verdict.OURS, Verdict.OLD} else None
        replaced = verdict is Verdict.OURS and issued is None
        key = related.key if related else ""
        return SeenCertificate(verdict=verdict, seen=tuple(seen), ours=key, left=ignore_rule, replaced=replaced)

    async def _seen_by(self, access: Access, rows: Sequence[SeenCertificate]) -> Sequence[SeenCertificate]:
        owner = access.owner
        if owner is None:
            return rows
        certificate_names = set[str]()
        async for certificate in Gently(self.base.state.certificates.of(owner)):
            certificate_names |= _names_of(certificate)
        owned = OwnedNames(self.base.state.team(owner), certificate_names)
        visible = list[SeenCertificate]()
        async for row in Gently(rows):
            main, *others = row.names
            if access.limited and not access.covers(Certificate(owner=owner, domain=main, san=",".join(others))):
                continue
            is_owned = [name in owned for name in row.names]
            observations = (
                row.seen if any(is_owned) else [observation for observation in row.seen if observation.owner == owner]
            )
            if observations:
                visible.append(replace(row, seen=observations, partly=not all(is_owned)))
        return visible

    async def tell(self) -> None:
        """Classify all entries against the current managed certificates, and compute each owner's notifications."""
        version = (self._seen.changes, self._left.changes, self.base.state.certificates.changes, self._now() // DAY)
        if version == self._version:
            return
        previously_managed = {row.about.certificate for row in self._rows if row.verdict is Verdict.OURS}
        self._touched.update(self._places)
        await self.look()
        self._version = version
        now = self._now()
        first_seen = dict[tuple[str, str], int]()
        latest_expiry = Counter[str]()
        today = now - now % DAY
        async for observation in Gently(self._seen.records()):
            first_seen[observation.issuer, observation.names] = min(
                observation.since, first_seen.get((observation.issuer, observation.names), now)
            )
            latest_expiry[observation.names] = max(observation.ends, latest_expiry[observation.names])
        new = dict[str, SeenCertificate]()
        expiring = dict[str, SeenCertificate]()
        async for row in Gently(self._rows):
            details = row.about
            if (
                row.verdict is Verdict.UNKNOWN
                and details.certificate in previously_managed
                and all(observation.logged for observation in row.seen)
            ):
                if self.base.ring.leads():  # the managed certificate was deleted; only CT logs list it
                    for observation in row.seen:
                        self._forget(observation.key)
                continue
            if row.verdict is Verdict.UNKNOWN and today - DAY <= first_seen[details.issuer, details.names] < today:
                new[details.certificate] = row
            expires_soon = details.ends - now < min(_LATE, (details.ends - details.begins) // _SOON)
            is_in_use = row.served or (
                details.ends == latest_expiry[details.names] and not all(observation.logged for observation in row.seen)
            )
            if expires_soon and is_in_use and row.verdict in {Verdict.UNKNOWN, Verdict.OLD}:
                expiring[details.certificate] = row
        relevant = await self._in_our_domains([*(new | expiring).values()])
        rows_by_owner: dict[str | None, Sequence[SeenCertificate]] = {None: relevant}
        for owner in self.base.state.certificates.owners() | self.base.state.teams.keys() if relevant else ():
            rows_by_owner[owner] = await self._seen_by(Access(owner), relevant[:_MOST_TOLD])
        self._news = {
            owner: News(*([row for row in rows if row.about.certificate in kind] for kind in (new, expiring)))
            for owner, rows in rows_by_owner.items()
        }

    async def _in_our_domains(self, rows: Sequence[SeenCertificate]) -> Sequence[SeenCertificate]:
        """Return the entries that have a name in the domain of a managed certificate."""
        unmatched_zones = tuple({f".{zone_of(name)}" for row in rows for name in row.names})
        managed_zones = set[str]()
        async for certificate in self.base.state.certificates.each():
            if unmatched_zones and f".{certificate.domain}".endswith(unmatched_zones):
                managed_zones.update(zone for zone in unmatched_zones if f".{certificate.domain}".endswith(zone))
                unmatched_zones = tuple({*unmatched_zones} - managed_zones)
        return [row for row in rows if any(f".{zone_of(name)}" in managed_zones for name in row.names)]

    # --- persistence ---------------------------------------------------------------------------------------------

    @property
    def _records(self) -> Records[Mapping[str, Sighting]]:
        return self.base.records(
            keys.SIGHTINGS,
            lambda record: msgspec.json.decode(str(record.get("seen", "{}")), type=dict[str, Sighting]),
            lambda observations: {"seen": msgspec.json.encode(observations).decode()},
        )

    async def lasting(self, saving: Loop) -> None:
        """Run the loop that saves the observations, and save once more when the node stops. Never returns."""
        self._due = None  # another leader may have written since
        await saved_at_the_end(self.base.ring, self.save, saving)

    async def save(self) -> dict[str, int]:
        """As the leader, write the changed shards, and publish entries that only storage has. Raises storage errors."""
        if self._due is None:
            stored = {
                key: observation for shard in (await self._records.all()).values() for key, observation in shard.items()
            }
            for key in stored.keys() - self._seen.keys():
                self._seen.entries.put(key, stored[key])
            self._due = {_part_of(key) for key, observation in self._seen.items() if observation != stored.get(key)}
        dirty = self._due
        self._due = set()
        shards = {number: dict[str, Sighting]() for number in dirty}
        try:
            async for key, observation in Gently(tuple(self._seen.items()) if dirty else ()):
                number = _part_of(key)
                if number in shards:
                    shards[number][key] = observation
            while shards:
                number, content = next(iter(shards.items()))
                await self._records.put(content, f"{number:03x}")
                del shards[number]
        finally:
            self._due.update(shards)
        return {"certificates": len(self._seen)}


def _part_of(key: str) -> int:
    return crc32(key.encode()) % _PARTS


def _names_of(certificate: Certificate) -> AbstractSet[str]:
    return names_at_once(certificate.domain, certificate.san)


_ORDER = {verdict: rank << 40 for rank, verdict in enumerate(Verdict)}
