"""Stores the places for which people have downloaded a copy, until the downloaded versions have lapsed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from datetime import datetime

from msgspec.json import decode
from msgspec.structs import replace

from acme_manager.common.errors import Conflict
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.deployments.downloads import (
    LAPSE_PERIOD,
    MAX_PLACES_PER_CERTIFICATE,
    KeyCopy,
    PlaceRecord,
    build_key_copy,
    merge_place_records,
)
from acme_manager.domain.relations import Relation
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps


def _have_all_lapsed(records: Sequence[PlaceRecord], now: datetime) -> bool:
    return all(record.key_copy.lapses_at <= now for record in records)


# By the key of a certificate.
DOWNLOAD_PLACES = Declaration[tuple[PlaceRecord, ...]](
    kind=keys.DOWNLOAD_PLACES,
    title="Locations of downloaded keys",
    entry_type=Codec(lambda _key, value: decode(value, type=tuple[PlaceRecord, ...])),
    layout=GrowingShards(),
    sharing=ShareValues("download-place/"),
    retention=Retention(
        f"{LAPSE_PERIOD.days} days after the downloaded version has expired; at most {MAX_PLACES_PER_CERTIFICATE} for "
        "each certificate",
        _have_all_lapsed,
    ),
    references={Relation.PERSON_HAS_CERTIFICATE: lambda key, _records: [key]},
    writes=Writes.PERIODIC,
    merge=merge_place_records,
    is_optional=True,
)


class DownloadPlaces:
    """Every node reads the places. Only the leader writes, and these methods raise NotLeader and NoQuorum."""

    def __init__(self, deps: NodeDeps) -> None:
        self._clock = deps.clock
        self._records = deps.collections.open(DOWNLOAD_PLACES)
        self.flush = self._records.flush

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the key of each certificate whose places change, while the block runs."""
        return self._records.table.watch_changes(listener)

    def list_records(self, certificate: Certificate) -> Sequence[PlaceRecord]:
        """Return a certificate's records, including the unused and the lapsed places."""
        records = self._records.table.get(certificate.key) or ()
        return [record for record in records if record.certificate_uid == certificate.ref.uid]

    def require_capacity(self, certificate: Certificate, place: str) -> None:
        """Raise Conflict or Unavailable if a download for a place would not be recorded."""
        self._records.require_loaded()
        if not self._has_capacity(certificate, place):
            raise Conflict(
                f"the server follows at most {MAX_PLACES_PER_CERTIFICATE} downloaded files of a certificate: mark a "
                "file as no longer used, or reuse the name of a location"
            )

    def add_download(
        self, certificate: Certificate, key_copy: KeyCopy, *, by: str, at: int, key_purpose: str = ""
    ) -> None:
        """Record a download. The place keeps its endpoint. Recording an old download again changes nothing."""
        if not self._has_capacity(certificate, key_copy.place):
            return
        added = PlaceRecord(
            key_copy=key_copy, by=by, at=at, certificate_uid=certificate.ref.uid, key_purpose=key_purpose
        )
        for record in self.list_records(certificate):
            if record.identity == added.identity and not key_copy.endpoint_key:
                added = replace(added, key_copy=replace(key_copy, endpoint_key=record.key_copy.endpoint_key))
        self._put(certificate, [added])

    def confirm_current_version(self, certificate: Certificate, endpoint_key: str) -> None:
        """Record that the places with an endpoint have the current version, as a handshake has shown."""
        for record in self.list_records(certificate):
            if record.is_unused or record.key_copy.endpoint_key != endpoint_key:
                continue
            served = build_key_copy(certificate, record.at, record.key_copy.place, endpoint_key)
            if served is not None and served.serial != record.key_copy.serial:
                self._put(certificate, [replace(record, key_copy=served)])

    def follow_move(self, old_key: str, moved: Certificate) -> None:
        """Record the places of a renamed or transferred certificate under its new key."""
        records = [
            record for record in self._records.table.get(old_key) or () if record.certificate_uid == moved.ref.uid
        ]
        if records:
            self._put(moved, records)

    async def mark_unused(self, certificate: Certificate, key_copy: KeyCopy, downloaded_at: datetime, by: str) -> None:
        """Store that a copy is no longer used. Also raises Conflict, and the errors of storage."""
        self.require_capacity(certificate, key_copy.place)
        at = to_unix_milliseconds(max(self._clock.now(), downloaded_at))  # another node's clock may be ahead
        unused = PlaceRecord(key_copy=key_copy, by=by, at=at, certificate_uid=certificate.ref.uid, is_unused=True)
        await self._records.edit(certificate.key, lambda records: merge_place_records(records or (), [unused]))

    def _has_capacity(self, certificate: Certificate, place: str) -> bool:
        used = (record for record in self._list_unlapsed(certificate) if not record.is_unused)
        places = {record.key_copy.place.casefold() for record in used}
        return len(places | {place.casefold()}) <= MAX_PLACES_PER_CERTIFICATE

    def _list_unlapsed(self, certificate: Certificate) -> list[PlaceRecord]:
        now = self._clock.certainly_passed_time()
        return [record for record in self.list_records(certificate) if record.key_copy.lapses_at > now]

    def _put(self, certificate: Certificate, records: Sequence[PlaceRecord]) -> None:
        self._records.put(certificate.key, merge_place_records(self._list_unlapsed(certificate), records))
        self._records.request_early_flush()
