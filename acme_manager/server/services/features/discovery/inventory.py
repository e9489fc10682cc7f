"""Keeps the inventory of discovered certificates, which agents, scanners and users submit.

Each observation (one certificate at one location) is an entry of the shared map. Storage holds the observations in a
fixed number of shards. Submissions and the decisions of users are stored before they are acknowledged; what endpoint
checks find is saved periodically. Only the UI and notifications depend on this data.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from zlib import crc32

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, NotFound, RateLimited
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, PeriodicYielder, run_in_thread_if
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.filter import CertificateAccessFilter, Owner
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names, guess_dns_zone
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.discovery.discovered import (
    AGENT_SOURCE_TEMPLATE,
    ENDPOINT_REPORTER,
    WEB_UI_REPORTER,
    DiscoveredCertificate,
    DiscoveredCertificateStatus,
    DiscoveryIgnoreRule,
    DiscoveryReport,
    build_source_key_prefix,
    classify_discovered_certificate,
    compute_short_hash,
    decode_discovered_certificate,
    find_managed_successor,
    parse_discovery_report,
)
from acme_manager.domain.relations import HISTORY, STANDALONE
from acme_manager.domain.times import SECONDS_PER_DAY
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import Grouped, GrowingShards
from acme_manager.server.services.features.discovery.ownership import OwnedNames, find_other_protecting_teams
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import LazyCertificateIndex

IGNORE_RULES = Declaration[DiscoveryIgnoreRule](
    kind=keys.IGNORE_RULES,
    title="Ignored discovered certificates",
    entry_type=DiscoveryIgnoreRule,
    layout=GrowingShards(),
    sharing=ShareValues("left-alone/"),
    retention=Retention("Until the ignore period ends", lambda rule, now: rule.until < int(now.timestamp())),
    references=STANDALONE,
    allows_batches=True,
    label=lambda subject, rule: f"{rule.name or subject}: {rule.reason} (ignored by {rule.by})",
)
_MAX_INLINE_CERTIFICATES = 10  # more are parsed in a thread
# Limits for the observations from one owner's sources.
_MAX_OBSERVATIONS = 50_000
_MAX_NAME_CHARACTERS = 10_000_000
_GLOBAL_LIMIT_FACTOR = 2  # all owners together may have this many times as much
_MAX_CHANGES_PER_DAY = 4 * _MAX_OBSERVATIONS
_MAX_IGNORED_CERTIFICATES = 1000
_STORAGE_SHARDS = 1024
_MAX_NOTIFIED_CERTIFICATES = 1000  # for which the owners are looked up
_MAX_CACHED_VIEWERS = 1000
_REMAINING_VERDICTS = frozenset({DiscoveredCertificateStatus.UNMANAGED, DiscoveredCertificateStatus.OUTDATED})


def _merge_observations(stored: DiscoveredCertificate, shared: DiscoveredCertificate) -> DiscoveredCertificate:
    """Return the later observation. An assigned owner is a decision, which storage always gets first."""
    if shared.seen_at <= stored.seen_at:
        return stored
    return replace(shared, assigned_owner=stored.assigned_owner) if shared.names == stored.names else shared


OBSERVATIONS = Declaration[DiscoveredCertificate](
    kind=keys.DISCOVERED_CERTIFICATES,
    title="Discovered certificates",
    entry_type=Codec(decode_discovered_certificate),
    layout=Grouped(lambda key: f"{crc32(key.encode()) % _STORAGE_SHARDS:03x}", field="seen"),
    sharing=ShareValues("sighting/"),
    retention=Retention(
        "Until expired and no longer served; results of scans at most 30 days after the last report",
        lambda observation, now: observation.is_obsolete(int(now.timestamp())),
    ),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=_merge_observations,
    is_optional=True,
)


class DiscoveryEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A discovered certificate with all locations where it was seen.

    `managed_key` is the key of the managed certificate that it belongs to. `ignore_rule` says why and until when it
    is ignored.
    `partly` is True if it also has names that the viewer does not own. `protected_by` are other teams that protect one
    of its names. `replaced` is True if this server has not issued it, but manages a newer certificate for its names,
    or a certificate that replaces it on the host of its ACME client. `revoked` is True if this server has recorded the
    certificate's revocation.
    """

    verdict: DiscoveredCertificateStatus
    observations: Sequence[DiscoveredCertificate] = msgspec.field(name="seen")
    managed_key: str = msgspec.field(default="", name="ours")
    ignore_rule: DiscoveryIgnoreRule | None = msgspec.field(default=None, name="left")
    partly: bool = False
    protected_by: Sequence[str] = ()
    replaced: bool = False
    revoked: bool = False

    def get_managed_key_visible_to(self, access: CertificateAccessFilter) -> str:
        """Return `managed_key`, or an empty string if the certificate belongs to another owner."""
        return self.managed_key if access.covers(Owner(self.managed_key.partition("/")[0])) else ""

    @property
    def about(self) -> DiscoveredCertificate:
        """The first observation, for the certificate details that all observations share."""
        return self.observations[0]

    @property
    def names(self) -> Sequence[str]:
        """The certificate's subject names."""
        return self.about.names.split(",")

    @property
    def sha256(self) -> str:
        """The fingerprint; empty if unknown. CT logs come last, because a precertificate has another fingerprint."""
        return min(
            self.observations, key=lambda observation: (not observation.sha256, observation.is_from_ct_log)
        ).sha256

    @property
    def served(self) -> Sequence[str]:
        """The locations that serve the certificate to clients."""
        return [observation.place for observation in self.observations if observation.served]

    @property
    def is_left_to_migrate(self) -> bool:
        """Whether the certificate is unmanaged, or in use although it has a successor. Placeholders don't count."""
        return self.verdict in _REMAINING_VERDICTS and not any(
            observation.is_placeholder for observation in self.observations
        )

    @property
    def assigned_owner(self) -> str:
        """The owner that an administrator has chosen; empty if there is none."""
        return max(observation.assigned_owner for observation in self.observations)

    @property
    def owner(self) -> str:
        """The managed certificate's owner, the assigned owner, or the first owner whose source has found it."""
        if self.managed_key:
            return self.managed_key.partition("/")[0]
        return self.assigned_owner or min(
            filter(None, (observation.owner for observation in self.observations)), default=""
        )

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: unmanaged certificates first, then by expiry."""
        return _rank_entry(self), self.about.certificate


@attrs.define(eq=False, repr=False)
class DiscoveryInventory:
    """Holds all discovered certificates. Every node has them; only the leader writes.

    Enter `watch_shared_map` before use.
    """

    deps: NodeDeps
    _observations: Collection[DiscoveredCertificate] = attrs.field(init=False)
    _ignore_rules: Collection[DiscoveryIgnoreRule] = attrs.field(init=False)  # by the observations' `subject`
    _managed_by_name: LazyCertificateIndex = attrs.field(init=False)
    _certificate_by_key: dict[str, str] = attrs.field(factory=dict, init=False)  # of each observation
    _observation_keys: dict[str, dict[str, None]] = attrs.field(factory=dict, init=False)  # ordered, by certificate
    _dirty_certificates: set[str] = attrs.field(factory=set, init=False)  # to classify again
    _entries: dict[str, DiscoveryEntry] = attrs.field(factory=dict, init=False)  # by certificate
    _rows: Sequence[DiscoveryEntry] = attrs.field(default=(), init=False)  # the same entries, the most urgent first
    # By the viewer's access and the version of the teams. Valid for the current `_rows`.
    _remaining_counts: dict[tuple[CertificateAccessFilter, int], Counter[DiscoveredCertificateStatus]] = attrs.field(
        factory=dict, init=False
    )
    _notifications_version: tuple[int, ...] = attrs.field(default=(), init=False)  # of their inputs
    # Keyed by owner; None stands for the administrators.
    _new_by_owner: Mapping[str | None, Sequence[DiscoveryEntry]] = attrs.field(factory=dict, init=False)
    _removed_first_seen: dict[str, int] = attrs.field(factory=dict, init=False)  # by subject: the service may return
    _changes_day: int = attrs.field(default=0, init=False)  # the day that `_changes` counts
    _changes: Counter[str] = attrs.field(factory=Counter, init=False)  # by owner
    _classification_lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    def __attrs_post_init__(self) -> None:
        certificates = self.deps.state.certificates
        self._observations = self.deps.collections.open(OBSERVATIONS)
        self._ignore_rules = self.deps.collections.open(IGNORE_RULES)
        self._managed_by_name = LazyCertificateIndex(
            certificates, lambda certificate: tuple(map(hash, _get_certificate_names(certificate)))
        )

    @contextmanager
    def watch_shared_map(self) -> Iterator[None]:
        """Track changes of the shared map while the block runs."""
        with self._observations.table.replay_and_watch_changes(self._on_observation_changed):
            yield

    def _on_observation_changed(self, key: str) -> None:
        new = self._observations.table.get(key)
        old_certificate = self._certificate_by_key.pop(key, None)
        if old_certificate is not None and (new is None or new.certificate != old_certificate):
            del self._observation_keys[old_certificate][key]
            self._dirty_certificates.add(old_certificate)
        if new is not None:
            self._certificate_by_key[key] = new.certificate
            self._dirty_certificates.add(new.certificate)
            self._observation_keys.setdefault(new.certificate, {})[key] = None

    async def record_submission(self, owner: str, submission: DiscoveryReport, *, reporter: str = "") -> None:
        """As the leader, record the certificates that one of an owner's sources has seen.

        Unchanged observations are refreshed once a day. `reporter` is the ID of the caller's token, or WEB_UI. A
        reporter replaces and removes only its own observations, and those whose token no longer exists.

        Raises InvalidRequest, Conflict, Unavailable.
        """
        now = self._get_unix_seconds()
        submitted = await run_in_thread_if(
            len(submission.found) > _MAX_INLINE_CERTIFICATES, parse_discovery_report, submission, owner, now, reporter
        )
        source = self._observations.table.records_of_owner_by_key(build_source_key_prefix(owner, submission.by))
        previous = {
            key: observation
            for key, observation in source.items()
            if self._may_replace_observation(reporter, observation)
        }
        removed_keys = previous.keys() - submitted.keys()
        if not submission.complete:
            locations = {observation.location for observation in submitted.values()}
            removed_keys = {key for key in removed_keys if previous[key].location in locations}
        self._check_capacity(owner, [observation for key, observation in submitted.items() if key not in previous])
        self._charge_daily_change_limit(owner, len(submitted.keys() - previous.keys()) + len(removed_keys), now)
        for key in removed_keys:
            self._removed_first_seen[previous[key].subject] = previous[key].since
            self._observations.remove(key)
        for subject in [*self._removed_first_seen][:-_MAX_OBSERVATIONS]:
            del self._removed_first_seen[subject]
        async for key, observation in CooperativeIterator(submitted.items()):
            existing = previous.get(key)
            if existing is not None and existing.names == observation.names:
                updated = replace(observation, since=existing.since, assigned_owner=existing.assigned_owner)
            else:
                updated = replace(observation, since=self._removed_first_seen.get(observation.subject, now))
            if existing is not None:
                is_unchanged = replace(updated, seen_at=existing.seen_at) == existing
                if is_unchanged and updated.seen_at - existing.seen_at < SECONDS_PER_DAY:
                    continue
            self._observations.put(key, updated)
        if reporter != ENDPOINT_REPORTER:  # a client may never repeat an acknowledged submission
            await self._store_observations([*submitted, *removed_keys])

    async def _store_observations(self, observation_keys: list[str]) -> None:
        async with write_batch() as batch:
            for key in observation_keys:
                batch.include(self._observations, key)

    def _may_replace_observation(self, reporter: str, observation: DiscoveredCertificate) -> bool:
        if observation.reporter == reporter:
            return True
        is_from_token = observation.reporter not in {WEB_UI_REPORTER, ENDPOINT_REPORTER}
        return is_from_token and self.deps.state.tokens.get(observation.reporter) is None

    def _check_capacity(self, owner: str, added: Sequence[DiscoveredCertificate]) -> None:
        """Raise InvalidRequest if the owner's limit or the global limit would be exceeded.

        The owner's limit keeps one owner's submissions from displacing those of others.
        """
        if not added:
            return
        for existing, factor in (
            (self._observations.table.records_of_owner(compute_short_hash(owner)), 1),
            (self._observations.table.records(), _GLOBAL_LIMIT_FACTOR),
        ):
            size = sum(len(observation.names) for observation in (*existing, *added))
            if len(existing) + len(added) > _MAX_OBSERVATIONS * factor or size > _MAX_NAME_CHARACTERS * factor:
                message = (
                    f"the limit for discovered certificates is reached, with {len(existing):,} stored: submit fewer "
                    "certificates, or wait until old entries expire"
                )
                raise InvalidRequest(message, "found")

    def _charge_daily_change_limit(self, owner: str, changes: int, now: int) -> None:
        """Count an owner's changes, and raise RateLimited if there are too many: all nodes retain each for a day."""
        if self._changes_day != now // SECONDS_PER_DAY:
            self._changes_day = now // SECONDS_PER_DAY
            self._changes = Counter()
        if changes and self._changes[owner] + changes > _MAX_CHANGES_PER_DAY:
            raise RateLimited(
                "too many discovered certificates were added or removed for this owner today: try again tomorrow (UTC)",
                SECONDS_PER_DAY - now % SECONDS_PER_DAY,
            )
        self._changes[owner] += changes

    async def ignore_certificate(self, certificate: DiscoveryEntry, reason: str, by: str, until: int) -> None:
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
        if not reason or until <= self._get_unix_seconds():
            raise InvalidRequest(
                "to ignore a certificate, give a reason and a date in the future until which to ignore it",
                "until" if reason else "why",
            )
        if len(self._ignore_rules.table) >= _MAX_IGNORED_CERTIFICATES:
            raise InvalidRequest(
                f"the limit of {_MAX_IGNORED_CERTIFICATES} ignored certificates is reached: wait until the ignore "
                "period of one of them expires",
                "why",
            )
        rule = DiscoveryIgnoreRule(reason=reason, by=by, until=until, name=certificate.about.names.partition(",")[0])
        async with write_batch() as batch:
            batch.put(self._ignore_rules, certificate.about.subject, rule)
            self._dirty_certificates.add(certificate.about.certificate)

    async def assign_owner(self, certificate_id: str, owner: str) -> None:
        """As the leader, set or (with an empty name) remove a certificate's owner. Raises Conflict, storage errors."""
        await self._change_observations(certificate_id, lambda observation: replace(observation, assigned_owner=owner))

    async def mark_as_replaced(self, certificate_id: str, managed_key: str) -> None:
        """As the leader, record that a managed certificate replaces this certificate. Raises storage errors."""
        await self._change_observations(
            certificate_id, lambda observation: replace(observation, replaced_by=managed_key)
        )

    async def delete_certificate(self, certificate_id: str, source_owner: str | None) -> None:
        """As the leader, remove the observations from one owner's sources, or (None) all. Raises storage errors."""
        await self._change_observations(
            certificate_id, lambda observation: None if source_owner in {None, observation.owner} else observation
        )

    async def _change_observations(
        self, certificate_id: str, change: Callable[[DiscoveredCertificate], DiscoveredCertificate | None]
    ) -> None:
        """Replace or (None) remove each observation of a certificate, and store the result."""

        def change_entry(_key: str, observation: DiscoveredCertificate | None) -> DiscoveredCertificate | None:
            if observation is None or observation.certificate != certificate_id:
                return observation
            return change(observation)

        await self._observations.edit_many(tuple(self._observation_keys.get(certificate_id, ())), change_entry)

    async def remove_host_observations(self, owner: str, host: str) -> None:
        """As the leader, remove all observations that a host's agent has submitted. Raises Unavailable."""
        await self.remove_source_observations(owner, AGENT_SOURCE_TEMPLATE.format(host))

    async def remove_source_observations(self, owner: str, source_name: str) -> None:
        """As the leader, remove all observations of one of an owner's sources. Raises Unavailable."""
        async with write_batch() as batch:
            for key in self._observations.table.records_of_owner_by_key(build_source_key_prefix(owner, source_name)):
                batch.remove(self._observations, key)

    def _get_unix_seconds(self) -> int:
        return int(self.deps.clock.now().timestamp())

    # --- queries and notifications -------------------------------------------------------------------------------

    async def list_visible_certificates(self, access: CertificateAccessFilter) -> Sequence[DiscoveryEntry]:
        """Return the visible discovered certificates, unmanaged certificates first.

        An owner sees certificates with its names. It also sees certificates that its own sources found, but only at
        these locations. A limited token sees only those of the owner's certificates that its patterns cover.
        """
        await self.classify_changed_certificates()
        return await self.filter_by_access(access, self._rows)

    async def count_remaining(self, access: CertificateAccessFilter) -> Counter[DiscoveredCertificateStatus]:
        """Return the numbers of visible certificates that are left to migrate, by status."""
        await self.classify_changed_certificates()
        cache = self._remaining_counts
        key = (access, self.deps.state.teams.change_count)
        if key not in cache:
            rows = [row async for row in CooperativeIterator(self._rows) if row.is_left_to_migrate]
            visible = await self.filter_by_access(access, rows) if rows else ()
            if len(cache) >= _MAX_CACHED_VIEWERS:
                cache.clear()
            cache[key] = Counter(row.verdict for row in visible)
        return cache[key]

    async def get_discovered_certificate(self, access: CertificateAccessFilter, certificate_id: str) -> DiscoveryEntry:
        """Return a discovered certificate by its ID, the `certificate` field of its observations. Raises NotFound."""
        for entry in await self.list_visible_certificates(access):
            if entry.about.certificate == certificate_id:
                return self.reclassify_for_viewer(entry, access)
        raise NotFound(
            "discovery has not found this certificate recently, or you lack permission to view it: "
            "check the current list of discovered certificates"
        )

    def reclassify_for_viewer(self, entry: DiscoveryEntry, access: CertificateAccessFilter) -> DiscoveryEntry:
        """Classify one entry again, because managed certificates may have changed since the last full run."""
        fresh = self._classify_observations(entry.observations, self._get_unix_seconds())
        teams = self.deps.state.team_index
        protected_by = () if access.owner is None else find_other_protecting_teams(teams, access.owner, entry.names)
        return replace(
            fresh, managed_key=fresh.get_managed_key_visible_to(access), partly=entry.partly, protected_by=protected_by
        )

    def list_new_certificates(self, owner: str | None) -> Sequence[DiscoveryEntry]:
        """Return the unmanaged certificates first seen yesterday, for an owner or for administrators (None)."""
        return self._new_by_owner.get(owner, ())

    def list_owners_with_new_certificates(self) -> Sequence[str]:
        """Return the owners for which `list_new_certificates` has a result."""
        return [owner for owner in self._new_by_owner if owner is not None]

    async def find_managed_certificates(self, name: str) -> Sequence[Certificate]:
        """Return the managed certificates of all owners that list a name."""
        return await self._managed_by_name.get_all(hash(name))

    async def classify_changed_certificates(self) -> None:
        """Classify the certificates whose observations changed. Raises StillStarting until the state is loaded."""
        self.deps.state.require_loaded()
        async with self._classification_lock:
            if not self._dirty_certificates:
                return
            now = self._get_unix_seconds()
            checkpoints = PeriodicYielder()
            await self.deps.state.serials.ensure_built()
            await self._managed_by_name.ensure_built()
            while self._dirty_certificates:
                certificate = self._dirty_certificates.pop()
                observation_keys = self._observation_keys.get(certificate)
                if observation_keys:
                    candidates = map(self._observations.table.get, observation_keys)
                    observations = [observation for observation in candidates if observation is not None]
                    self._entries[certificate] = self._classify_observations(observations, now)
                else:
                    self._observation_keys.pop(certificate, None)
                    self._entries.pop(certificate, None)
                await checkpoints.yield_if_due()
            # The order of `sort_key`. Two passes with plain keys are several times faster than one pass with tuples.
            entries_by_id = [self._entries[certificate] for certificate in sorted(self._entries)]
            self._rows = sorted(entries_by_id, key=_rank_entry)
            self._remaining_counts = {}

    def _classify_observations(self, observations: Sequence[DiscoveredCertificate], now: int) -> DiscoveryEntry:
        first = observations[0]
        names = observations[0].names.split(",")
        serial_status = self.deps.state.serials.look_up(first.serial)
        matches = (
            managed for managed in serial_status.records if not _get_certificate_names(managed).isdisjoint(names)
        )
        issued = next(matches, None)
        newer = None
        if issued is None:
            covering = {*names, *map(get_covering_wildcard, names)}
            newer = find_managed_successor(
                first,
                (record for name in sorted(covering) for record in self._managed_by_name.find_prepared(hash(name))),
            )
        ignore_rule = self._ignore_rules.table.get(first.subject) if len(self._ignore_rules.table) else None
        verdict = classify_discovered_certificate(observations, issued, newer, ignore_rule, now)
        replacement = self._find_replacement(observations)
        if replacement is not None and verdict is not DiscoveredCertificateStatus.MANAGED:
            verdict = DiscoveredCertificateStatus.MANAGED
            newer = replacement
        related = (
            (issued or newer)
            if verdict in {DiscoveredCertificateStatus.MANAGED, DiscoveredCertificateStatus.OUTDATED}
            else None
        )
        replaced = verdict is DiscoveredCertificateStatus.MANAGED and issued is None
        key = related.key if related else ""
        return DiscoveryEntry(
            verdict=verdict,
            observations=tuple(observations),
            managed_key=key,
            ignore_rule=ignore_rule,
            replaced=replaced,
            # Another CA can assign the same serial number, so the expiry has to match too.
            revoked=serial_status.is_revoked and serial_status.revoked_until == first.not_after * 1000,
        )

    def _find_replacement(self, observations: Sequence[DiscoveredCertificate]) -> Certificate | None:
        """Return the managed certificate that replaces an old ACME client's certificate, unless that is in use."""
        key = max(observation.replaced_by for observation in observations)
        if not key or not all(observation.is_reported_once for observation in observations):
            return None
        return self.deps.state.certificates.get(key)

    async def filter_by_access(
        self, access: CertificateAccessFilter, rows: Sequence[DiscoveryEntry]
    ) -> Sequence[DiscoveryEntry]:
        """Return the entries that a viewer may see, as `list_visible_certificates` describes."""
        owner = access.owner
        if owner is None:
            return rows
        certificate_names = set[str]()
        async for certificate in CooperativeIterator(self.deps.state.certificates.records_of_owner(owner)):
            certificate_names |= _get_certificate_names(certificate)
        owned = OwnedNames(self.deps.state.get_team(owner), certificate_names)
        visible = list[DiscoveryEntry]()
        async for row in CooperativeIterator(rows):
            main, *others = row.names
            if access.is_restricted and not access.covers(Certificate(owner=owner, domain=main, san=",".join(others))):
                continue
            is_assigned = row.assigned_owner == owner
            is_owned = [is_assigned or name in owned for name in row.names]
            observations = (
                row.observations
                if any(is_owned)
                else [observation for observation in row.observations if observation.owner == owner]
            )
            if observations:
                managed_key = row.get_managed_key_visible_to(access)
                visible.append(
                    replace(row, observations=observations, managed_key=managed_key, partly=not all(is_owned))
                )
        return visible

    async def refresh_notifications(self) -> None:
        """Classify all entries against the current managed certificates, and compute each owner's notifications."""
        version = (
            self._observations.table.change_count,
            self._ignore_rules.table.change_count,
            self.deps.state.certificates.change_count,
            self._get_unix_seconds() // SECONDS_PER_DAY,
        )
        if version == self._notifications_version:
            return
        previously_managed = {
            row.about.certificate for row in self._rows if row.verdict is DiscoveredCertificateStatus.MANAGED
        }
        self._dirty_certificates.update(self._observation_keys)
        await self.classify_changed_certificates()
        self._notifications_version = version
        now = self._get_unix_seconds()
        first_seen = dict[tuple[str, str], int]()
        today = now - now % SECONDS_PER_DAY
        async for observation in CooperativeIterator(self._observations.table.records()):
            first_seen[observation.issuer, observation.names] = min(
                observation.since, first_seen.get((observation.issuer, observation.names), now)
            )
        new = dict[str, DiscoveryEntry]()
        async for row in CooperativeIterator(self._rows):
            details = row.about
            if (
                row.verdict is DiscoveredCertificateStatus.UNMANAGED
                and details.certificate in previously_managed
                and all(observation.is_from_ct_log for observation in row.observations)
            ):
                if self.deps.ring.is_leader():  # the managed certificate was deleted; only CT logs list it
                    for observation in row.observations:
                        self._observations.remove(observation.key)
                continue
            if (
                row.verdict is DiscoveredCertificateStatus.UNMANAGED
                and today - SECONDS_PER_DAY <= first_seen[details.issuer, details.names] < today
            ):
                new[details.certificate] = row
        relevant = await self._filter_to_managed_domains(list(new.values()))
        rows_by_owner: dict[str | None, Sequence[DiscoveryEntry]] = {None: relevant}
        owners = self.deps.state.certificates.owners() | self.deps.state.teams.keys()
        async for owner in CooperativeIterator(owners if relevant else ()):
            rows_by_owner[owner] = await self.filter_by_access(
                CertificateAccessFilter(owner), relevant[:_MAX_NOTIFIED_CERTIFICATES]
            )
        self._new_by_owner = rows_by_owner

    async def _filter_to_managed_domains(self, rows: Sequence[DiscoveryEntry]) -> Sequence[DiscoveryEntry]:
        """Return the entries that have a name in the domain of a managed certificate."""
        if not rows:
            return ()
        managed_domains = set[str]()  # with all their parent domains
        async for certificate in self.deps.state.certificates.iter_records_cooperatively():
            domain = certificate.domain
            while domain and domain not in managed_domains:
                managed_domains.add(domain)
                domain = domain.partition(".")[2]
        return [
            row
            async for row in CooperativeIterator(rows)
            if not managed_domains.isdisjoint(map(guess_dns_zone, row.names))
        ]


def _get_certificate_names(certificate: Certificate) -> AbstractSet[str]:
    return collect_certificate_names(certificate.domain, certificate.san)


_SORT_OFFSET_BY_VERDICT = {verdict: rank << 40 for rank, verdict in enumerate(DiscoveredCertificateStatus)}


def _rank_entry(entry: DiscoveryEntry) -> int:
    return _SORT_OFFSET_BY_VERDICT[entry.verdict] + entry.about.not_after
