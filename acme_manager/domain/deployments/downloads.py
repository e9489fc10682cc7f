"""The records of downloaded files. Times are in Unix milliseconds."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta

import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import iter_previous_certificates
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds

LAPSE_PERIOD = timedelta(days=7)
"""An assumed copy counts as unused this long after its expiry: its users would have noticed the expiry by then."""
MAX_PLACES_PER_CERTIFICATE = 50
MAX_PLACE_CHARACTERS = 100
UNNAMED_PLACE_PREFIX = "Download by "


class KeyCopy(msgspec.Struct, frozen=True, kw_only=True, array_like=True, gc=False):
    """A version that a caller has downloaded with its private key, or for their own CSR.

    Only a person names a `place`, and its endpoint.
    """

    serial: str
    issued_at: int
    expires_at: int
    first_download_at: int  # of any version, by the same script
    place: str = ""
    endpoint_key: str = ""

    @property
    def has_named_place(self) -> bool:
        """Whether a person has said where the copy is used."""
        return bool(self.place) and not self.place.startswith(UNNAMED_PLACE_PREFIX)

    @property
    def expiry(self) -> datetime:
        """When the version expires."""
        return from_unix_milliseconds(self.expires_at)

    @property
    def lapses_at(self) -> datetime:
        """When the copy no longer counts."""
        return self.expiry + LAPSE_PERIOD

    def find_renewal_time(self, certificate: Certificate) -> int | None:
        """Return when the version got a successor; None if it has none, which a restore can also cause."""
        if self.serial == certificate.serial_number or self.issued_at > certificate.issued_at:
            return None
        issue_times = (previous.issued_at for previous in iter_previous_certificates(certificate))
        return min((time for time in issue_times if time > self.issued_at), default=certificate.issued_at)


class PlaceRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A person's last download for a place, or the decision that a person's or script's copy is no longer used."""

    key_copy: KeyCopy
    by: str
    at: int
    certificate_uid: str
    is_unused: bool = False
    key_purpose: str = ""  # of the API key, if `by` is an API key; empty if unknown

    @property
    def identity(self) -> tuple[str, str]:
        """The values that are equal for all records of a place."""
        return self.certificate_uid, self.key_copy.place.casefold()


def build_key_copy(version: Certificate, downloaded_at: int, place: str = "", endpoint_key: str = "") -> KeyCopy | None:
    """Return a copy of a version; None if the version's expiry is unreadable."""
    validity = get_validity_period(version)
    if validity is None:
        return None
    return KeyCopy(
        serial=version.serial_number,
        issued_at=version.issued_at,
        expires_at=to_unix_milliseconds(validity.end),
        first_download_at=downloaded_at,
        place=place,
        endpoint_key=endpoint_key,
    )


def merge_place_records(first: Sequence[PlaceRecord], second: Sequence[PlaceRecord]) -> tuple[PlaceRecord, ...]:
    """Return the latest record of each place. Above the limit, unused places are dropped first."""
    latest = dict[tuple[str, str], PlaceRecord]()
    for record in sorted(
        [*first, *second], key=lambda record: (record.at, record.is_unused, record.key_copy.issued_at)
    ):
        latest[record.identity] = record
    ordered = sorted(latest.values(), key=lambda record: (record.is_unused, -record.at, record.identity))
    return tuple(ordered[:MAX_PLACES_PER_CERTIFICATE])


def parse_place(text: str) -> str:
    """Return the name of a place with single spaces. Raises InvalidRequest."""
    place = " ".join(text.split())
    if len(place) > MAX_PLACE_CHARACTERS or not place.isprintable():
        raise InvalidRequest(f"'place' must be a text of at most {MAX_PLACE_CHARACTERS} printable characters", "place")
    return place
