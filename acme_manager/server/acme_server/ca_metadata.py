"""Provides the metadata of the issuers' CAs, and remembers it for the directory while a CA is unavailable."""

from __future__ import annotations

from contextlib import suppress

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.errors import Unavailable
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.acme_server.client_behaviors import AcmeClientBehavior
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import LastKnownCaMetadata
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.wiring import Services

CA_QUERY_TIMEOUT_SECONDS = 5.0


class CaMetadataSource:
    """Reads the metadata of CAs. The leader, which reads it for every order, shares the last result with all nodes."""

    def __init__(self, services: Services, last_known: Collection[LastKnownCaMetadata]) -> None:
        self._services = services
        self._last_known = last_known  # by issuer

    async def get_for_order(self, issuer: str) -> IssuerMetadata:
        """Return a CA's metadata, or empty metadata if the CA does not answer soon: it may recover for the order."""
        return await self._fetch_and_remember(issuer) or IssuerMetadata()

    async def get_for_directory(self, issuer: str, client: AcmeClientBehavior) -> IssuerMetadata:
        """Return a CA's current or last known metadata.

        Raises AcmeProblem if neither exists, the client would keep the incomplete directory, and no fallback CA could
        take the client's order.
        """
        config = self._services.settings.issuers[issuer]
        metadata = await self._fetch_and_remember(issuer)
        if metadata is not None:
            return metadata
        last_known = self._last_known.table.get(issuer)
        if last_known is not None and last_known.ca_dir_url == config.ca_dir_url:
            return IssuerMetadata(caa_identities=last_known.caa_identities, profiles=last_known.profiles)
        if client.caches_profiles and not config.fallback and config.type != VAULT_PKI:
            message = (
                f"the CA '{issuer}' is unavailable, and this server does not know its profiles yet: try again later. "
                "The Issuers page shows the cause"
            )
            raise AcmeProblem("serverInternal", message, status=503, retry_after=60)
        return IssuerMetadata()

    async def forget_removed_issuers(self) -> None:
        """Remove the metadata of issuers that have left the configuration. Raises Unavailable."""
        async with write_batch(is_best_effort=True) as batch:
            for issuer in self._last_known.table.keys() - self._services.settings.issuers.keys():
                batch.remove(self._last_known, issuer)

    async def _fetch_and_remember(self, issuer: str) -> IssuerMetadata | None:
        config = self._services.settings.issuers.get(issuer)
        health = self._services.issuer_health.get(issuer)
        if config is None or (health is not None and not health.directory):
            return None
        metadata = await self._services.issuers.try_fetch_info(issuer, CA_QUERY_TIMEOUT_SECONDS)
        cluster = self._services.cluster
        if metadata is not None and cluster.is_leader():
            record = LastKnownCaMetadata(
                ca_dir_url=config.ca_dir_url, caa_identities=metadata.caa_identities, profiles=metadata.profiles
            )
            if record != self._last_known.table.get(issuer):
                with suppress(Unavailable):  # the client gets the metadata in any case
                    async with write_batch() as batch:
                        batch.put(self._last_known, issuer, record)
        return metadata
