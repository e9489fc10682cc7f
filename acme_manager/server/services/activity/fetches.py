"""Records the last downloads of each certificate, and the last use of each token.

Any node serves reads, but only the leader writes to the shared map. So the other nodes publish their records as a node
attribute: gossip carries attributes anyway, as securely as everything else, every node may publish them at any time,
and a new leader finds them. This avoids a route that would need its own secret. Records are few, because the same
caller is recorded once in five minutes for each version. The leader stores them periodically, and a first use at once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timedelta
from itertools import islice
from operator import attrgetter

import msgspec
import structlog
import trio
from msgspec.json import decode, encode
from msgspec.structs import astuple, replace

from acme_manager.common.errors import InvalidRequest, Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.entries import format_actor_name
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.issued import iter_previous_certificates
from acme_manager.domain.deployments.downloads import KeyCopy, build_key_copy
from acme_manager.domain.relations import Relation
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.activity.download_places import DownloadPlaces
from acme_manager.server.services.activity.usage_gap import UsageGap
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import NodeAttribute

_log = structlog.get_logger(__name__)

FETCHES_ATTRIBUTE = "fetches"
_MAX_CALLERS_PER_PROGRAM = 3  # so that a fleet of agents displaces no script
_MAX_CALLERS_PER_CERTIFICATE = 12
_RECORD_INTERVAL_MS = 300_000  # for the same caller and version
_STORED_PRECISION_MS = 86_400_000  # so that a client that polls causes few writes
_RETENTION = timedelta(days=90)
TOKEN_USE_WINDOW = timedelta(days=32)
_TOKEN_RECORD_INTERVAL = timedelta(days=1)
_MAX_FIELD_CHARS = 90  # of a program's name, and of its address including a proxy's
_MAX_PENDING_RECORDS = 20_000  # on this node
_MAX_BATCH_BYTES = 48 * 1024  # a node attribute takes at most 64 KiB
_FLUSH_INTERVAL_SECONDS = 4.0
_BATCH_INTERVAL_SECONDS = 10.0  # gives the leader time to see a node's previous batch

KeyedFetch = tuple[str, "CertificateFetch"]  # the certificate's key, and its download
MANUAL_DOWNLOAD_PROGRAM = "manual-download"  # recorded instead of the browser or the interactive CLI
_AGENT_PROGRAM_NAME = "acme-manager-client"
_OUTSIDE_API_PROGRAM = "outside API"  # for ACME clients and the web UI; no caller's program has a space
_OWN_AGENT_PROGRAM = "own agent"  # a use without a program is that of an API client, or was recorded by release 0.7.0
_SUPERSEDED_SECRET_PROGRAM = "superseded secret"  # noqa: S105 not a secret


class CertificateFetch(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A caller, and when it last received the certificate (give or take five minutes), in Unix milliseconds.

    `by` is as in the audit log: `token <id>`, `ACME account <id>`. `program` is the product that the caller claims to
    be: `curl/8.5.0`. `version_issued_at` only tells downloads of different versions apart, so that each is stored.
    That field is 0 if unknown, so compare `at` to find the version that a caller holds.
    `key_copy` is the version of a script's last download with the private key. A person's `key_copy` only travels to
    the leader, which stores the place (download_places.py).
    `key_purpose` tells administrators apart, because `by` is the same for all API keys. That field is empty if unknown.
    """

    by: str
    address: str
    program: str
    at: int
    version_issued_at: int = 0
    certificate_uid: str = ""
    key_copy: KeyCopy | None = None
    key_purpose: str = ""

    @property
    def when(self) -> datetime:
        """The time, in UTC."""
        return from_unix_milliseconds(self.at)

    @property
    def is_manual(self) -> bool:
        """Whether a person has downloaded a copy, which later versions don't replace automatically."""
        return self.program == MANUAL_DOWNLOAD_PROGRAM

    @property
    def token_id(self) -> str:
        """The ID of the caller's token. Matches no token if the caller has used other credentials."""
        return self.by.removeprefix("token ")

    @property
    def is_token_use(self) -> bool:
        """Whether the record is about a token instead of a certificate. Such a record names no caller."""
        return not self.by

    @property
    def caller(self) -> tuple[str, str, str]:
        """The fields that identify the caller."""
        return format_actor_name(self.by, self.key_purpose), self.address, self.program

    @property
    def program_name(self) -> str:
        """The program without its version."""
        return self.program.partition("/")[0]

    @property
    def is_from_agent(self) -> bool:
        """Whether the caller claims to be our agent."""
        return self.program_name == _AGENT_PROGRAM_NAME


def _select_latest_callers(
    first: Sequence[CertificateFetch], second: Sequence[CertificateFetch]
) -> tuple[CertificateFetch, ...]:
    """Return the last download of the last callers with each program, latest first."""
    by_caller: dict[tuple[str, str, str], CertificateFetch] = {}
    for fetch in sorted([*first, *second], key=attrgetter("at"), reverse=True):
        by_caller.setdefault(fetch.caller, fetch)
    selected: list[CertificateFetch] = []
    counts_by_program = Counter[str]()
    for fetch in by_caller.values():
        if len(selected) >= _MAX_CALLERS_PER_PROGRAM and fetch.when < selected[0].when - _RETENTION:
            break
        counts_by_program[fetch.program_name] += 1
        if counts_by_program[fetch.program_name] <= _MAX_CALLERS_PER_PROGRAM:
            selected.append(fetch)
    return tuple(selected[:_MAX_CALLERS_PER_CERTIFICATE])


def _have_records_expired(records: Sequence[CertificateFetch], now: datetime) -> bool:
    return not records or (not records[0].is_token_use and records[0].when < now - _RETENTION)


# By the key of a certificate, or the ID of a token.
USAGE = Declaration[tuple[CertificateFetch, ...]](
    kind=keys.USAGE,
    title="Downloads and token uses",
    entry_type=Codec(lambda _key, value: decode(value, type=tuple[CertificateFetch, ...])),
    layout=GrowingShards(),
    sharing=ShareValues("fetch/"),
    retention=Retention(
        "Until the certificate or token is deleted; downloads at most 90 days after the last download",
        _have_records_expired,
    ),
    references={
        Relation.API_CLIENT_HAS_CERTIFICATE: lambda key, _fetches: [key] if "/" in key else [],
        Relation.API_CLIENT_USES_TOKEN: lambda key, _fetches: [] if "/" in key else [key],
    },
    writes=Writes.PERIODIC,
    merge=_select_latest_callers,
    significant_part=lambda fetches: {
        (fetch.caller, fetch.certificate_uid, fetch.version_issued_at, fetch.key_copy, fetch.at // _STORED_PRECISION_MS)
        for fetch in fetches
    },
    is_optional=True,
)


class CertificateFetchLog:
    """Logs certificate downloads and token use. Any node records them, and the leader writes them to the shared map.

    Enter `subscribed` and start `flush_forever` before use.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._ring = deps.ring
        self._state = deps.state
        self._clock = deps.clock
        self._usage = deps.collections.open(USAGE)
        self.places = DownloadPlaces(deps)
        self._gap = UsageGap(deps, lambda: self._usage.is_complete)
        # Keyed by the certificate's key, and the caller or a person's place.
        self._pending: dict[tuple[str, tuple[str, ...]], CertificateFetch] = {}
        self._attribute = NodeAttribute(deps.ring, FETCHES_ATTRIBUTE)
        self._batches: dict[str, bytes] = {}  # the latest batch of each node
        self._next_batch = -math.inf  # trio.current_time() from which it may be sent

    def latest_fetches(self, id: CertificateId) -> Sequence[CertificateFetch]:
        """Return the last callers, latest first."""
        return self._get_own_records(id.key)

    def list_fetches_with_pending(self, certificate: Certificate) -> Sequence[CertificateFetch]:
        """Like `latest_fetches`, but include the downloads that wait for the next flush on this node. Slower."""
        pending = [fetch for (key, _), fetch in self._pending.items() if key == certificate.key]
        if self._ring.is_leader():  # other nodes keep batches that are long processed
            for batch in self._batches.values():
                if encode(certificate.key) in batch:
                    pending += [fetch for key, fetch in _decode_fetch_batch(batch) if key == certificate.key]
        own_pending = [fetch for fetch in pending if fetch.certificate_uid == certificate.ref.uid]
        return _select_latest_callers(own_pending, self.latest_fetches(certificate.id))

    def may_have_dropped_callers(self, id: CertificateId, program_names: Iterable[str]) -> bool:
        """Return True if downloads that still count fill a certificate's record, or the share of a given program."""
        since = self._clock.certainly_passed_time() - _RETENTION
        counts = Counter(fetch.program_name for fetch in self.latest_fetches(id) if fetch.when >= since)
        if counts.total() >= _MAX_CALLERS_PER_CERTIFICATE:
            return True
        return any(counts[name] >= _MAX_CALLERS_PER_PROGRAM for name in program_names)

    def _get_own_records(self, key: str) -> Sequence[CertificateFetch]:
        """Return the records under a key, except for downloads of other certificates that had the key."""
        recorded = self._usage.table.get(key) or ()
        certificate = self._state.certificates.get(key)
        if certificate is None:
            return recorded
        return tuple(fetch for fetch in recorded if fetch.certificate_uid == certificate.ref.uid)

    async def copy_downloads(self, old_id: CertificateId, renamed: Certificate) -> None:
        """As the leader, record a certificate's downloads under its new ID. Raises NotLeader, NoQuorum."""
        await self.flush()
        for fetch in self.latest_fetches(old_id):
            self._publish_record(renamed.key, replace(fetch, certificate_uid=renamed.uid))

    def watch_downloads(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with each certificate key or token ID whose records change, while the block runs."""
        return self._usage.table.replay_and_watch_changes(listener)

    def record_fetch(
        self,
        id: CertificateId,
        *,
        by: str,
        address: str,
        user_agent: str,
        key_copy: KeyCopy | None = None,
        key_purpose: str = "",
    ) -> None:
        """Record a download of a certificate, with `key_copy` if it has the key. Never raises, and doesn't wait."""
        now = to_unix_milliseconds(self._clock.now())
        program = product_from_user_agent(user_agent)
        fetch = CertificateFetch(
            by=by,
            address=address[:_MAX_FIELD_CHARS],
            program=program,
            at=now,
            key_purpose=key_purpose[:_MAX_FIELD_CHARS],
        )
        if key_copy is None or fetch.is_from_agent:
            self._queue_record(id.key, fetch)
        elif fetch.is_manual:
            self._record_place(id.key, replace(fetch, key_copy=key_copy), key_copy.place)
        else:
            self._queue_record(id.key, replace(fetch, key_copy=key_copy))

    def _record_place(self, key: str, fetch: CertificateFetch, place: str) -> None:
        """Publish a person's download now if possible, because the person may look for the result."""
        if self._ring.is_leader() and self._state.loaded.is_set():
            with suppress(Unavailable):
                self._publish_record(key, fetch)
                return
        if len(self._pending) < _MAX_PENDING_RECORDS:
            self._pending[key, (place,)] = self._add_version(key, fetch)

    def record_token_use(self, token_id: str, *, is_from_agent: bool = False) -> None:
        """Record an API request with a token, once a day. Never raises, and takes microseconds."""
        self._record_token_event(token_id, _OWN_AGENT_PROGRAM if is_from_agent else "")

    def record_token_use_outside_api(self, token_id: str) -> None:
        """Record a use of a token by an ACME client or in the web UI, once a day. Never raises."""
        self._record_token_event(token_id, _OUTSIDE_API_PROGRAM)

    def record_superseded_secret(self, token_id: str) -> None:
        """Record a refused request with an earlier secret of a token, once a day. Never raises."""
        self._record_token_event(token_id, _SUPERSEDED_SECRET_PROGRAM)

    def was_superseded_secret_sent(self, token_id: str, after: int) -> bool:
        """Return True if an earlier secret of a token was refused after a time in Unix milliseconds."""
        records = self._usage.table.get(token_id) or ()
        return any(record.program == _SUPERSEDED_SECRET_PROGRAM and record.at > after for record in records)

    def _record_token_event(self, token_id: str, program: str) -> None:
        now = to_unix_milliseconds(self._clock.now())
        self._queue_record(token_id, CertificateFetch(by="", address="", program=program, at=now))

    def record_first_uses_after(self, restored_at: datetime) -> None:
        """Record each caller's first request after a restore of storage, however recent its previous request is."""
        self._gap.restored_at = to_unix_milliseconds(restored_at)

    def last_token_use(self, token_id: str) -> datetime | None:
        """Return a token's last API request, give or take a day, if the token counts as recently used.

        Returns None if the token was unused for longer than a monthly job's interval.
        """
        since = self._clock.certainly_passed_time() - TOKEN_USE_WINDOW
        last_use = _find_last_api_use(self._usage.table.get(token_id) or ())
        return last_use if last_use and last_use > since else None

    def was_used_without_agent(self, token_id: str) -> bool:
        """Return True if anything but our agent may have used a token within TOKEN_USE_WINDOW."""
        programs = ("", _OUTSIDE_API_PROGRAM)
        if any((token_id, ("", "", program)) in self._pending for program in programs):
            return True
        since = self._clock.certainly_passed_time() - TOKEN_USE_WINDOW
        return any(use.program in programs and use.when > since for use in self._usage.table.get(token_id) or ())

    def last_token_activity(self, token_id: str) -> datetime | None:
        """Return a token's last recorded use in any interface, give or take a day, however long ago that use was."""
        records = self._usage.table.get(token_id) or ()
        return next((record.when for record in records if record.program != _SUPERSEDED_SECRET_PROGRAM), None)

    def get_download_gap_end(self, certificate: Certificate | None) -> datetime | None:
        """Return the time before which downloads are unknown, or None if no download that still counts is lost."""
        return self._gap.find_end_within(_RETENTION, _find_first_issuance(certificate) if certificate else 0)

    def get_token_use_gap_end(self, token: Token | None) -> datetime | None:
        """Return the time before which token uses are unknown, or None if no use that still counts is lost."""
        # A token that has renewed itself keeps its users, and no longer shows when its first secret was created.
        if token is None or (token.renewal and token.renewal.hash):
            return self._gap.find_end_within(TOKEN_USE_WINDOW, 0)
        return self._gap.find_end_within(TOKEN_USE_WINDOW, token.updated_at)

    def _queue_record(self, key: str, fetch: CertificateFetch) -> None:
        pending_key = key, fetch.caller
        pending = self._pending.get(pending_key)
        recorded = self._get_own_records(key)
        fetch = self._continue_key_copy(key, self._add_version(key, fetch), [pending] if pending else recorded)
        if pending is None:
            may_queue = len(self._pending) < _MAX_PENDING_RECORDS
        else:
            may_queue = pending.at < fetch.version_issued_at or pending.key_copy != fetch.key_copy
        if may_queue and _merge_into_latest_fetches(fetch, recorded, self._gap.restored_at):
            self._pending[pending_key] = fetch

    def _continue_key_copy(
        self, key: str, fetch: CertificateFetch, earlier_fetches: Sequence[CertificateFetch]
    ) -> CertificateFetch:
        """Return a download with what is known about the caller's key. A script may fetch each file separately."""
        earlier = next((other.key_copy for other in earlier_fetches if other.caller == fetch.caller), None)
        if earlier is None:
            return fetch
        if fetch.key_copy is not None:
            return replace(fetch, key_copy=replace(fetch.key_copy, first_download_at=earlier.first_download_at))
        certificate = self._state.certificates.get(key)
        if certificate is not None and certificate.reuse_key and fetch.at >= certificate.issued_at:
            return replace(fetch, key_copy=build_key_copy(certificate, earlier.first_download_at))
        return replace(fetch, key_copy=earlier)

    def _add_version(self, key: str, fetch: CertificateFetch) -> CertificateFetch:
        """Return a download with the certificate's UID, and its current version unless the download is older."""
        certificate = self._state.certificates.get(key)
        if certificate is None:
            return fetch
        fetch = replace(fetch, certificate_uid=fetch.certificate_uid or certificate.ref.uid)
        if fetch.at < certificate.issued_at:
            return fetch
        return replace(fetch, version_issued_at=certificate.issued_at)

    def subscribed(self) -> AbstractContextManager[None]:
        """Receive the batches of other nodes while the block runs."""
        return self._attribute.watch_changes(self._on_batch_received)

    async def flush_forever(self) -> None:
        """Write the records while this node leads, else publish them for the leader. Never returns."""
        while True:
            await trio.sleep(_FLUSH_INTERVAL_SECONDS)
            with suppress(Unavailable):  # no longer the leader
                await self.flush()

    async def flush(self) -> None:
        """Write the pending records as the leader, or publish them for the leader. Raises NotLeader, NoQuorum."""
        if self._ring.is_leader():
            if not self._state.loaded.is_set():  # a record would replace the stored callers
                return
            self._gap.record()
            pending = self._pending
            self._pending = {}
            batches = self._batches
            self._batches = {}
            await self._write_to_shared_map((key, fetch) for (key, _), fetch in pending.items())
            for batch in batches.values():
                await self._write_to_shared_map(_decode_fetch_batch(batch))
        elif self._pending and trio.current_time() >= self._next_batch:
            self._next_batch = trio.current_time() + _BATCH_INTERVAL_SECONDS
            self._publish_batch_for_leader()

    async def store_pending(self) -> None:
        """As the leader, store the records of the last seconds before a shutdown. Raises the errors of storage."""
        await self.flush()
        await self._usage.flush()
        await self.places.flush()
        await self._gap.flush()

    async def remove_orphaned_records(self) -> None:
        """As the leader, drop the records of deleted certificates and tokens. Raises NotLeader, NoQuorum."""
        async for key in CooperativeIterator(tuple(self._usage.table.keys())):
            if self._state.loaded.is_set() and not self._certificate_or_token_exists(key):
                self._usage.remove(key)

    def _certificate_or_token_exists(self, key: str) -> bool:
        return (self._state.certificates if "/" in key else self._state.tokens).get(key) is not None

    def _publish_batch_for_leader(self) -> None:
        records: list[bytes] = []
        size = 0
        for (key, _), fetch in self._pending.items():
            record = encode([key, *astuple(fetch)])
            size += len(record) + 1
            if size > _MAX_BATCH_BYTES:
                break
            records.append(record)
        for pending_key in tuple(islice(self._pending, len(records))):
            del self._pending[pending_key]
        self._attribute.publish(b"[" + b",".join(records) + b"]")

    def _on_batch_received(self, node: str, batch: bytes | None) -> None:
        if batch is None:
            self._batches.pop(node, None)
        else:
            self._batches[node] = batch  # for the next leader; processing it twice does no harm

    async def _write_to_shared_map(self, fetches: Iterable[KeyedFetch]) -> None:
        async for key, fetch in CooperativeIterator(fetches):
            self._publish_record(key, fetch)

    def _publish_record(self, key: str, fetch: CertificateFetch) -> None:
        fetch = self._add_version(key, fetch)  # the sender may not know the version yet
        if fetch.is_manual and fetch.key_copy is not None:
            certificate = self._state.certificates.get(key)
            if certificate is not None and certificate.ref.uid == fetch.certificate_uid:
                with suppress(InvalidRequest):  # its key is too long for the map
                    self.places.add_download(
                        certificate, fetch.key_copy, by=fetch.by, at=fetch.at, key_purpose=fetch.key_purpose
                    )
            fetch = replace(fetch, key_copy=None)
        recorded = self._get_own_records(key)
        fetch = self._continue_key_copy(key, fetch, recorded)
        merged = _merge_into_latest_fetches(fetch, recorded, self._gap.restored_at)[:_MAX_CALLERS_PER_CERTIFICATE]
        if fetch in merged and self._certificate_or_token_exists(key):
            with suppress(InvalidRequest):  # its key is too long for the map
                self._usage.put(key, merged)
            last_use = _find_last_api_use(recorded)
            if last_use is None or fetch.when - last_use > TOKEN_USE_WINDOW:  # storage says "not in use"
                self._usage.request_early_flush()


def _find_last_api_use(records: Sequence[CertificateFetch]) -> datetime | None:
    other_programs = {_OUTSIDE_API_PROGRAM, _SUPERSEDED_SECRET_PROGRAM}
    return next((record.when for record in records if record.program not in other_programs), None)


def _find_first_issuance(certificate: Certificate) -> int:
    """Return when the first version was issued, in Unix milliseconds; 0 if the record no longer lists that version."""
    earlier = [previous.issued_at for previous in iter_previous_certificates(certificate)]
    return min([certificate.issued_at, *earlier]) if len(earlier) >= certificate.renewal_count else 0


def product_from_user_agent(user_agent: str) -> str:
    """Return the product that a caller claims to be, with its version."""
    program = user_agent.partition(" ")[0][:_MAX_FIELD_CHARS]
    return program if program.isprintable() else ""


def _merge_into_latest_fetches(
    fetch: CertificateFetch, recorded: Sequence[CertificateFetch], restored_at: int
) -> tuple[CertificateFetch, ...]:
    """Return the latest callers including this one; empty if there is nothing to update."""
    min_interval_ms = _TOKEN_RECORD_INTERVAL / timedelta(milliseconds=1) if fetch.is_token_use else _RECORD_INTERVAL_MS
    # A request from before the restore must not hide the first request after the restore.
    recent = [other for other in recorded if other.at > restored_at] if fetch.at > restored_at else recorded
    recent = [other for other in recent if other.at >= fetch.version_issued_at and other.key_copy == fetch.key_copy]
    if any(other.caller == fetch.caller and fetch.at < other.at + min_interval_ms for other in recent):
        return ()
    latest = _select_latest_callers([fetch], recorded)
    return latest if fetch in latest else ()


def _decode_fetch_batch(batch: bytes) -> list[KeyedFetch]:
    try:
        return [(str(key), msgspec.convert(fetch, CertificateFetch)) for key, *fetch in decode(batch)]
    except (ValueError, TypeError) as error:
        _log.warning(
            "another node sent certificate download records that can't be decoded; these records are ignored. If this "
            "recurs, check that all nodes run the same release",
            error=str(error),
        )
        return []
