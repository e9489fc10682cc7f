"""Loads the state directly from storage when a node starts and the cluster has no leader."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import attrs
import structlog
import trio

from acme_manager.common.errors import (
    AcmeManagerError,
    ClusterNotReady,
)
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, certificate_from_json, decode_certificate_record
from acme_manager.server.services.leader.token_reconciler import list_token_secret_paths, read_latest_token_secret
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.index_snapshot import IndexSnapshot

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_READS = 8


_LEADER_WAIT_SECONDS = 5.0  # a healthy cluster has a leader by then


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StatePreloader:
    """Reads all certificates and tokens once. Cleaning up invalid records is left to the leader."""

    deps: NodeDeps
    snapshot: IndexSnapshot

    async def run_until_loaded(self) -> None:
        """Return once this node has its state, from a leader or from storage."""
        error_log = DeduplicatingErrorLogger(
            _log,
            "can't load certificates and tokens from storage, will retry. Check that storage is reachable and unsealed",
        )
        while not self.deps.state.loaded.is_set():
            with trio.move_on_after(_LEADER_WAIT_SECONDS):
                await self.deps.state.loaded.wait()
            if self.deps.ring.get_leader_name() is None and not isinstance(
                self.deps.ring.explain_why_not_writable(), ClusterNotReady
            ):
                try:
                    await self.load_from_storage()
                except AcmeManagerError as error:
                    error_log.log_failure(error, retry_in=_LEADER_WAIT_SECONDS)

    async def load_from_storage(self) -> None:
        """Load all certificates, tokens and collections. Raises StorageUnavailable, StorageDenied."""
        certificates = list[Certificate]()
        token_paths = await list_token_secret_paths(self.deps.storage, self.deps.token_prefix)
        content = await self.snapshot.read() or await self.snapshot.list_all_secrets()
        self.deps.state.set_expected_certificate_count(len(content.entries) + len(content.unread_paths), certificates)
        async for text in CooperativeIterator(content.entries.values()):
            with suppress(ValueError):  # written by a node of another version
                certificates.append(decode_certificate_record(text)[0])
        await map_concurrently(
            partial(self._read_certificate_into, certificates),
            content.unread_paths,
            max_concurrency=_MAX_CONCURRENT_READS,
        )
        results = await map_concurrently(
            lambda item: read_latest_token_secret(self.deps.storage, self.deps.token_prefix, *item),
            list(token_paths.items()),
            max_concurrency=_MAX_CONCURRENT_READS,
        )
        tokens = [token for _, _, token in results if token is not None]
        await self.deps.collections.preload()
        if not self.deps.state.loaded.is_set():
            await self.deps.state.preload(certificates, tokens)
            _log.info(
                "the cluster has no leader yet, so this node read the certificates and tokens directly from storage",
                certificates=len(certificates),
                tokens=len(tokens),
            )

    async def _read_certificate_into(self, certificates: list[Certificate], key: str) -> None:
        value = (await self.deps.storage.get(key)).value
        if value and value.get("cert"):
            try:
                certificate = certificate_from_json(value)
                if key == keys.build_certificate_path(self.deps.certificate_prefix, certificate.id):
                    certificates.append(certificate)
            except (ValueError, AcmeManagerError) as error:
                _log.debug(
                    "ignoring a secret in storage that is not a valid certificate record. Correct the secret, or move "
                    "it out of the storage path for certificates",
                    key=key,
                    error=str(error),
                )
