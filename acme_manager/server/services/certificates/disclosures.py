"""Marks the certificates whose private key is disclosed, until they have a new key."""

from __future__ import annotations

import structlog

from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.disclosure import KeyDisclosure, derive_key_identifier
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

DISCLOSURES = Declaration[KeyDisclosure](
    kind=keys.DISCLOSURE,
    title="Exposed private keys",
    entry_type=KeyDisclosure,
    layout=RecordPerKey(field=None),
    sharing=ShareValues("disclosed/"),
    retention=Retention("Until the certificate has a new key"),
    references=HISTORY,
)


class KeyDisclosures:
    """Changes `ClusterState.disclosures` on the leader. The methods raise Unavailable and Conflict."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._disclosures = deps.collections.open(DISCLOSURES, deps.state.disclosures)

    async def record(self, certificate: Certificate) -> None:
        """Mark the current key of a certificate as disclosed."""
        disclosure = KeyDisclosure(
            certificate=certificate.key,
            key=derive_key_identifier(certificate),
            found_at=to_unix_milliseconds(self._deps.clock.now()),
        )
        await self._disclosures.edit(certificate.key, lambda _previous: disclosure)

    async def clear_replaced_keys(self) -> None:
        """Remove the disclosures of certificates that now have a different key."""
        replaced = [key for key, disclosure in self._disclosures.table.items() if self._is_replaced(disclosure)]
        for key in replaced:
            remaining = await self._disclosures.edit(
                key, lambda stored: None if stored is None or self._is_replaced(stored) else stored
            )
            if remaining is None:
                _log.info("the certificate's exposed private key has been replaced. No action is needed", key=key)

    def _is_replaced(self, disclosure: KeyDisclosure) -> bool:
        certificate = self._deps.state.certificates.get(disclosure.certificate)
        return certificate is not None and not disclosure.applies_to(certificate)
