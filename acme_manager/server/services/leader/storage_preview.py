"""Previews a switch of the cluster to this node's storage: the certificates and tokens that would change or be lost."""

from __future__ import annotations

import attrs
import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, certificate_from_json
from acme_manager.server.services.access.tokens.writer import is_same_token
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.leader.token_reconciler import list_token_secret_paths, read_latest_token_secret
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MAX_CONCURRENT_READS = 8


@attrs.frozen(eq=False, repr=False)
class StorageSwitchPreview:
    """Compares this node's replica of the cluster's state with its storage, even if that is not the cluster's."""

    deps: NodeDeps
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)  # each comparison reads all of storage

    async def compare(self) -> StorageResyncResult:
        """Return the differences, and change nothing. Raises StorageUnavailable and StorageDenied."""
        async with self._lock:
            started = trio.current_time()
            result = StorageResyncResult()
            await self._compare_certificates(result)
            await self._compare_tokens(result)
            result.seconds = trio.current_time() - started
            return result

    async def _compare_certificates(self, result: StorageResyncResult) -> None:
        certificates = self.deps.state.certificates
        missing_keys = set(certificates.keys())

        async def compare_certificate(path: str) -> None:
            stored = await self._read_certificate(path)
            if stored is None:
                return
            result.certificates += 1
            missing_keys.discard(stored.key)
            if certificates.get(stored.key) != stored:
                result.certificates_changed.append(stored.key)

        prefix = self.deps.certificate_prefix
        paths = await self.deps.unguarded_storage.list(prefix, skip=keys.build_internal_records_prefix(prefix))
        await map_concurrently(compare_certificate, paths, max_concurrency=_MAX_CONCURRENT_READS)
        result.certificates_gone.extend(missing_keys)

    async def _read_certificate(self, path: str) -> Certificate | None:
        """Return the certificate at a path, or None for a secret that a leader would not load."""
        prefix = self.deps.certificate_prefix
        value = (await self.deps.unguarded_storage.get(path)).value
        if not value or not value.get("cert"):
            return None
        try:
            certificate = certificate_from_json(value)
            expected_path = keys.build_certificate_path(prefix, certificate.id)
        except (ValueError, AcmeManagerError):
            return None
        is_at_legacy_path = keys.parse_legacy_named_certificate_path(prefix, path) == certificate.id
        return certificate if path == expected_path or is_at_legacy_path else None

    async def _compare_tokens(self, result: StorageResyncResult) -> None:
        state = self.deps.state
        storage = self.deps.unguarded_storage
        prefix = self.deps.token_prefix
        missing_ids = set(state.tokens.keys())
        paths_by_id = await list_token_secret_paths(storage, prefix)

        async def compare_token(token_id: str) -> None:
            _, _, stored = await read_latest_token_secret(storage, prefix, token_id, paths_by_id[token_id])
            if stored is None:
                return
            result.tokens += 1
            missing_ids.discard(token_id)
            if not is_same_token(state.tokens.get(token_id), stored):
                result.tokens_changed.append(token_id)

        await map_concurrently(compare_token, list(paths_by_id), max_concurrency=_MAX_CONCURRENT_READS)
        result.tokens_gone.extend(missing_ids)
