"""Answers from memory which of our certificates has a serial number, and whether that version is revoked."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

import attrs

from acme_manager.common.ports.cluster import SharedMap
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.issued import list_current_and_previous_serials
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.server.services.state.tables import LazyCertificateIndex, ObservableTable

REVOKED_PREFIX = "revoked/"  # + serial/issuer; the value is the expiry in Unix milliseconds
REVOKED_CLIENT_PREFIX = "revoked-client/"  # the same, for certificates of ACME clients
AUTHORITY_PREFIX = "revoked-authority/"  # + serial/issuer: the authority key ID; not kept in storage


@attrs.frozen
class SerialStatus:
    """What is known about a serial number. A revocation outlasts the certificate's record and its issuer."""

    serial: str
    is_revoked: bool  # ignores the clock, so that a cached result stays correct until an entry changes
    revoked_until: int  # the expiry of the revoked version, in Unix milliseconds; 0 if no revocation is recorded
    _index: LazyCertificateIndex

    @property
    def records(self) -> Sequence[Certificate]:
        """The certificates whose current or earlier version has the serial number. Needs `SerialIndex.ensure_built`."""
        return self._index.find_prepared(self.serial)

    async def find_records(self) -> Sequence[Certificate]:
        """Return `records`, after building the index if necessary."""
        return await self._index.get_all(self.serial)


class SerialIndex:
    """The serial numbers of all certificates and revocations. Enter `subscribed` before use."""

    def __init__(
        self,
        shared: SharedMap,
        certificates: ObservableTable[Certificate],
        get_renewal_state: Callable[[Certificate], RenewalState],
    ) -> None:
        self._get_renewal_state = get_renewal_state
        self._shared = shared
        self.certificates = certificates
        self._index = LazyCertificateIndex(certificates, list_current_and_previous_serials)
        self.ensure_built = self._index.ensure_built
        self.revoking_issuers: set[str] = set()  # includes deleted issuers

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """Collect the issuer of each existing or new revocation while the block runs."""

        def on_map_change(map_key: str, _value: bytes | None) -> None:
            self.revoking_issuers.add(map_key.split("/", 2)[-1])

        with (
            self._shared.watch(REVOKED_PREFIX, on_map_change),
            self._shared.watch(REVOKED_CLIENT_PREFIX, on_map_change),
        ):
            yield

    def look_up(
        self,
        version: str | Certificate,
        issuers: Iterable[str] | None = None,
        authority: str | None = None,
        *,
        stored_only: bool = False,
    ) -> SerialStatus:
        """Return the status of a version, given its record or its normalized serial number.

        Two CAs can assign the same number. `issuers`, and an authority key identifier in base64url, limit which
        revocations count. A record supplies its own issuer. The revocation marks in the record and in its renewal state
        count too, because an earlier release may have stored only these marks. `stored_only` ignores the renewal
        state, which the next renewal discards.
        """
        if isinstance(version, str):
            serial = version
            is_marked = False
        else:
            serial = version.serial_number
            issuers = [version.actual_issuer] if issuers is None else issuers
            is_marked = bool(version.revoked_at) or (not stored_only and self._get_renewal_state(version).is_revoked)
        revoked_until = 0
        for issuer in self.revoking_issuers if issuers is None else issuers:
            entry_key = f"{serial}/{issuer}"
            if authority is None or self._shared.get(AUTHORITY_PREFIX + entry_key) in {None, b"", authority.encode()}:
                for prefix in (REVOKED_PREFIX, REVOKED_CLIENT_PREFIX):
                    revoked_until = max(revoked_until, int(self._shared.get(prefix + entry_key) or 0))
        return SerialStatus(serial, is_marked or revoked_until > 0, revoked_until, self._index)
