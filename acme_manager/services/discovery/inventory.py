"""What was seen where: told by agents, scanners and people, shared by all nodes, and kept in storage.

Each sighting is an entry of the shared map. Storage has them in a limited number of records, written soon after a
change. Nothing but what people are told depends on them.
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
_FEW = 10  # certificates to read at once; more are read in a thread
_MOST, _LARGEST = 50_000, 10_000_000  # sightings of an owner's sources, and characters in their names
_MOST_OF_ALL = 2  # times as many are kept of all owners
_MOST_CHANGES = 4 * _MOST  # a day
_MOST_LEFT = 1000
_PARTS = 1024  # records in storage
_LATE, _SOON = 14 * DAY, 5  # before its end, and in this part of its life, a certificate should have been replaced
_MOST_TOLD = 1000  # certificates to look for their owners


class SeenCertificate(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A certificate with all places where it was seen. `ours` is the key of the record that it belongs to.

    `partly`: it has names that are not those of whoever looks at it. `protected_by` are other teams that protect
    one of its names. `replaced`: this server has not issued it, but manages a newer certificate for its names.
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
        """What all of them say about it."""
        return self.seen[0]

    @property
    def names(self) -> Sequence[str]:
        """Its names."""
        return self.about.names.split(",")

    @property
    def served(self) -> Sequence[str]:
        """Where clients get it."""
        return [one.place for one in self.seen if one.served]


class News(msgspec.Struct, frozen=True):
    """What an owner should know: what nobody knew until yesterday, and what clients still get, but not for long."""

    new: Sequence[SeenCertificate] = ()
    ending: Sequence[SeenCertificate] = ()


@attrs.define(eq=False, repr=False)
class Sightings:
    """All of them. Every node has them; only the leader writes. Enter `following` before use."""

    base: Base
    _seen: SharedTable[Sighting] = attrs.field(init=False)
    _left: SharedTable[Left] = attrs.field(init=False)  # by what they have in common (Sighting.subject)
    _names: Index = attrs.field(init=False)
    _due: set[int] | None = attrs.field(default=None, init=False)  # parts to write to storage; None: it is not read
    _places: dict[str, tuple[str, ...]] = attrs.field(factory=dict, init=False)  # keys of `_seen` by certificate
    _touched: set[str] = attrs.field(factory=set, init=False)  # certificates to judge
    _judged: dict[str, SeenCertificate] = attrs.field(factory=dict, init=False)  # by certificate
    _rows: Sequence[SeenCertificate] = attrs.field(default=(), init=False)  # the same, the most urgent first
    _version: tuple[int, ...] = attrs.field(default=(), init=False)  # of what `_news` follow from
    _news: Mapping[str | None, News] = attrs.field(factory=dict, init=False)  # by owner; None: for administrators
    _gone: dict[str, int] = attrs.field(factory=dict, init=False)  # since when it was there: its service may be back
    _day: int = attrs.field(default=0, init=False)  # that the next one is about
    _changes: Counter[str] = attrs.field(factory=Counter, init=False)  # by owner
    _turn: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        ring, certificates = self.base.ring, self.base.state.certificates
        self._seen = SharedTable(Entries(ring, _PREFIX, read_sighting))
        self._left = SharedTable(Entries(ring, IGNORED_PREFIX, Left))
        self._names = Index(certificates, lambda certificate: tuple(map(hash, _names_of(certificate))))

    @contextmanager
    def following(self) -> Iterator[None]:
        """Follow the shared map while the block runs."""
        with self._seen.entries.watched_by(self._changed), self._left.following():
            yield

    def _changed(self, key: str, new: Sighting | None) -> None:
        old = self._seen.get(key)
        if old is not None and (new is None or new.certificate != old.certificate):
            self._places[old.certificate] = tuple(one for one in self._places[old.certificate] if one != key)
            self._touched.add(old.certificate)
        if new is None:
            self._seen.remove(key)
            return
        self._seen.put(key, new)
        self._touched.add(new.certificate)
        if old is None or new.certificate != old.certificate:
            self._places[new.certificate] = (*self._places.get(new.certificate, ()), key)

    async def take(self, owner: str, told: Findings, *, reporter: str = "") -> None:
        """As the leader, note what a source of an owner has seen. Raises InvalidRequest, Conflict, NotLeader, NoQuorum.

        What is known already is noted once a day. `reporter` is the ID of the caller's token, or WEB_UI. A reporter
        replaces and removes only its own sightings, and those whose token no longer exists.
        """
        if self.base.ring.format() < formats.SIGHTINGS:
            raise Conflict(
                "discovered certificates can't be submitted while some nodes run an older release: upgrade all nodes "
                "first"
            )
        now = self._now()
        found = await aside(len(told.found) > _FEW, read_findings, told, owner, now, reporter)
        source = self._seen.by_key(source_of(owner, told.by))
        before = {key: sighting for key, sighting in source.items() if self._may_replace(reporter, sighting)}
        gone = before.keys() - found.keys()
        if not told.complete:
            locations = {sighting.location for sighting in found.values()}
            gone = {key for key in gone if before[key].location in locations}
        self._require_room(owner, [one for key, one in found.items() if key not in before])
        self._count(owner, len(found.keys() - before.keys()) + len(gone), now)
        for key in gone:
            self._gone[before[key].subject] = before[key].since
            self._forget(key)
        for subject in [*self._gone][:-_MOST]:
            del self._gone[subject]
        async for key, one in Gently(found.items()):
            known = before.get(key)
            since = known.since if known is not None and known.names == one.names else self._gone.get(one.subject, now)
            one = replace(one, since=since)  # noqa: PLW2901
            if known is not None and replace(one, seen=known.seen) == known and one.seen - known.seen < DAY:
                continue
            self._seen.entries.put(key, one)
            self._note(key)

    def _may_replace(self, reporter: str, sighting: Sighting) -> bool:
        if sighting.reporter == reporter:
            return True
        return sighting.reporter != WEB_UI and self.base.state.tokens.get(sighting.reporter) is None

    def _require_room(self, owner: str, new: Collection[Sighting]) -> None:
        """Raise InvalidRequest if there is no room: what one owner sends takes none from others."""
        for known, times in ((self._seen.of(short(owner)), 1), (self._seen.records(), _MOST_OF_ALL)) if new else ():
            size = sum(len(one.names) for one in (*known, *new))
            if len(known) + len(new) > _MOST * times or size > _LARGEST * times:
                told = (
                    f"the limit for discovered certificates is reached, with {len(known):,} stored: submit fewer "
                    "certificates, or wait until old entries expire"
                )
                raise InvalidRequest(told, "found")

    def _count(self, owner: str, changes: int, now: int) -> None:
        """Raise RateLimited if an owner's sources change their minds too often: all nodes remember that for a day."""
        if self._day != now // DAY:
            self._day, self._changes = now // DAY, Counter()
        if changes and self._changes[owner] + changes > _MOST_CHANGES:
            raise RateLimited(
                "too many discovered certificates were added or removed for this owner today: try again tomorrow (UTC)",
                DAY - now % DAY,
            )
        self._changes[owner] += changes

    async def leave(self, certificate: SeenCertificate, why: str, by: str, until: int) -> None:
        """As the leader, have nobody told of a certificate, and of those that replace it. Raises InvalidRequest."""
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
        """As the leader, forget what is over. Raises NotLeader, NoQuorum."""
        now = int(self.base.clock.passed().timestamp())
        async for key, one in Gently(tuple(self._seen.items())):
            if one.is_over(now):
                self._forget(key)
        await self._left.entries.tidy(lambda _, one: one.until < now)

    def forget(self, owner: str, host: str) -> None:
        """As the leader, forget what the agent of a host has seen there."""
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

    # --- for people ----------------------------------------------------------------------------------------------

    async def find(self, access: Access) -> Sequence[SeenCertificate]:
        """Return what is visible, unknown ones first: for an owner, what has its names, or what its sources have seen.

        Of the latter, only its own places. A limited token sees only those of the owner's that its patterns cover.
        """
        await self.look()
        return await self._seen_by(access, self._rows)

    async def get(self, access: Access, certificate: str) -> SeenCertificate:
        """Return a certificate by its ID (Sighting.certificate). Raises NotFound."""
        for one in await self.find(access):
            if one.about.certificate == certificate:
                return self.current(one, access)
        raise NotFound(
            "discovery has not found this certificate recently, or you lack permission to view it: "
            "see the Discovery page for the current list"
        )

    def current(self, one: SeenCertificate, access: Access) -> SeenCertificate:
        """Return what a certificate is at this moment: our own may have changed since somebody has looked at all."""
        now = self._judge(one.seen, self._now())
        sees = access.owner is None or now.ours.startswith(f"{access.owner}/")
        teams = dict(self.base.state.teams.items())
        protected_by = () if access.owner is None else protecting_teams(teams, access.owner, one.names)
        return replace(now, ours=now.ours if sees else "", partly=one.partly, protected_by=protected_by)

    def news(self, mine: Callable[[str], bool] | None) -> News:
        """Return what the owners that are `mine` should know, or an administrator."""
        if mine is None:
            return self._news.get(None, News())
        found = [one for owner, one in self._news.items() if owner is not None and mine(owner)]
        new = {it.about.certificate: it for one in found for it in one.new}
        return News([*new.values()], [*{it.about.certificate: it for one in found for it in one.ending}.values()])

    async def look(self) -> None:
        """Find out what has changed is by now. Raises StillStarting until this node knows all certificates."""
        self.base.state.require_loaded()
        async with self._turn:
            if not self._touched:
                return
            now, turns = self._now(), Checkpoints()
            await self.base.state.serials.prepare()
            await self._names.prepare()
            while self._touched:
                certificate = self._touched.pop()
                if places := self._places.get(certificate):
                    seen = [one for key in places if (one := self._seen.get(key)) is not None]
                    self._judged[certificate] = self._judge(seen, now)
                else:
                    self._places.pop(certificate, None)
                    self._judged.pop(certificate, None)
                await turns.take()
            self._rows = sorted(self._judged.values(), key=lambda row: _ORDER[row.verdict] + row.about.ends)

    def _judge(self, seen: Sequence[Sighting], now: int) -> SeenCertificate:
        first, names = seen[0], seen[0].names.split(",")
        same = (one for one in self.base.state.serials.find(first.serial) if not _names_of(one).isdisjoint(names))
        known, newer = next(same, None), None
        if known is None:
            covering = {*names, *map(wildcard_for, names)}
            newer = successor_of(
                first, (record for name in sorted(covering) for record in self._names.find(hash(name)))
            )
        left = self._left.get(first.subject) if len(self._left) else None
        verdict = judge(seen, known, newer, left, now)
        ours = known or newer if verdict in {Verdict.OURS, Verdict.OLD} else None
        replaced = verdict is Verdict.OURS and known is None
        key = ours.key if ours else ""
        return SeenCertificate(verdict=verdict, seen=tuple(seen), ours=key, left=left, replaced=replaced)

    async def _seen_by(self, access: Access, rows: Sequence[SeenCertificate]) -> Sequence[SeenCertificate]:
        if (owner := access.owner) is None:
            return rows
        certificate_names = set[str]()
        async for certificate in Gently(self.base.state.certificates.of(owner)):
            certificate_names |= _names_of(certificate)
        owned = OwnedNames(self.base.state.team(owner), certificate_names)
        found = list[SeenCertificate]()
        async for row in Gently(rows):
            main, *others = row.names
            if access.limited and not access.covers(Certificate(owner=owner, domain=main, san=",".join(others))):
                continue
            is_owned = [name in owned for name in row.names]
            seen = row.seen if any(is_owned) else [sighting for sighting in row.seen if sighting.owner == owner]
            if seen:
                found.append(replace(row, seen=seen, partly=not all(is_owned)))
        return found

    async def tell(self) -> None:
        """Judge all by the certificates that there are now, and find out what is news, and for whom."""
        version = (self._seen.changes, self._left.changes, self.base.state.certificates.changes, self._now() // DAY)
        if version == self._version:
            return
        before = {one.about.certificate for one in self._rows if one.verdict is Verdict.OURS}
        self._touched.update(self._places)
        await self.look()
        self._version = version
        now, first, last = self._now(), dict[tuple[str, str], int](), Counter[str]()
        today = now - now % DAY
        async for one in Gently(self._seen.records()):
            first[one.issuer, one.names] = min(one.since, first.get((one.issuer, one.names), now))
            last[one.names] = max(one.ends, last[one.names])
        new, ending = dict[str, SeenCertificate](), dict[str, SeenCertificate]()
        async for row in Gently(self._rows):
            about = row.about
            if row.verdict is Verdict.UNKNOWN and about.certificate in before and all(one.logged for one in row.seen):
                if self.base.ring.leads():  # it was deleted here, and no log says so
                    for one in row.seen:
                        self._forget(one.key)
                continue
            if row.verdict is Verdict.UNKNOWN and today - DAY <= first[about.issuer, about.names] < today:
                new[about.certificate] = row
            late = about.ends - now < min(_LATE, (about.ends - about.begins) // _SOON)
            used = row.served or (about.ends == last[about.names] and not all(one.logged for one in row.seen))
            if late and used and row.verdict in {Verdict.UNKNOWN, Verdict.OLD}:
                ending[about.certificate] = row
        ours = await self._in_our_domains([*(new | ending).values()])
        found: dict[str | None, Sequence[SeenCertificate]] = {None: ours}
        for owner in self.base.state.certificates.owners() | self.base.state.teams.keys() if ours else ():
            found[owner] = await self._seen_by(Access(owner), ours[:_MOST_TOLD])
        self._news = {
            owner: News(*([row for row in rows if row.about.certificate in kind] for kind in (new, ending)))
            for owner, rows in found.items()
        }

    async def _in_our_domains(self, rows: Sequence[SeenCertificate]) -> Sequence[SeenCertificate]:
        """Return those with a name in a domain of our certificates: the others are not our business."""
        left, known = tuple({f".{zone_of(name)}" for row in rows for name in row.names}), set[str]()
        async for one in self.base.state.certificates.each():
            if left and f".{one.domain}".endswith(left):
                known.update(zone for zone in left if f".{one.domain}".endswith(zone))
                left = tuple({*left} - known)
        return [row for row in rows if any(f".{zone_of(name)}" in known for name in row.names)]

    # --- in storage ----------------------------------------------------------------------------------------------

    @property
    def _records(self) -> Records[Mapping[str, Sighting]]:
        return self.base.records(
            keys.SIGHTINGS,
            lambda record: msgspec.json.decode(str(record.get("seen", "{}")), type=dict[str, Sighting]),
            lambda seen: {"seen": msgspec.json.encode(seen).decode()},
        )

    async def lasting(self, saving: Loop) -> None:
        """Run the loop that saves them regularly, and save them once more if the node stops. Never returns."""
        self._due = None  # another leader may have written since
        await saved_at_the_end(self.base.ring, self.save, saving)

    async def save(self) -> dict[str, int]:
        """As the leader, write what has changed, and share what only storage has. Raises as storage does."""
        if self._due is None:
            stored = {key: one for part in (await self._records.all()).values() for key, one in part.items()}
            for key in stored.keys() - self._seen.keys():
                self._seen.entries.put(key, stored[key])
            self._due = {_part_of(key) for key, one in self._seen.items() if one != stored.get(key)}
        due, self._due = self._due, set()
        parts = {part: dict[str, Sighting]() for part in due}
        try:
            async for key, one in Gently(tuple(self._seen.items()) if due else ()):
                if (part := _part_of(key)) in parts:
                    parts[part][key] = one
            while parts:
                part, content = next(iter(parts.items()))
                await self._records.put(content, f"{part:03x}")
                del parts[part]
        finally:
            self._due.update(parts)
        return {"certificates": len(self._seen)}


def _part_of(key: str) -> int:
    return crc32(key.encode()) % _PARTS


def _names_of(certificate: Certificate) -> AbstractSet[str]:
    return names_at_once(certificate.domain, certificate.san)


_ORDER = {verdict: place << 40 for place, verdict in enumerate(Verdict)}
