"""Loads the state directly from storage when a node starts and the cluster has no leader."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import attrs
import structlog
import trio

from acme_manager.domain.certificate import (
    Certificate,
    certificate_from_json,
    certificate_from_text,
)
from acme_manager.errors import (
    AcmeManagerError,
    RingNotReady,
)
from acme_manager.observability.deduplication import Told
from acme_manager.services.access.teams import Teams
from acme_manager.services.leader.token_reconciler import places_of_tokens, read_token
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.index_snapshot import Picture
from acme_manager.storage import keys
from acme_manager.util.concurrency import Gently, together

_log = structlog.get_logger(__name__)

_AT_ONCE = 8


_PATIENCE = 5.0  # a healthy cluster has a leader by then


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StatePreload:
    """Reads all certificates and tokens once. Cleaning up invalid records is left to the leader."""

    base: Base
    picture: Picture
    teams: Teams

    async def run(self) -> None:
        """Return once this node has its state, from a leader or from storage."""
        error_log = Told(
            _log,
            "can't load certificates and tokens from storage, will retry. Check that storage is reachable and unsealed",
        )
        while not self.base.state.loaded.is_set():
            with trio.move_on_after(_PATIENCE):
                await self.base.state.loaded.wait()
            if self.base.ring.leader() is None and not isinstance(self.base.ring.why_not(), RingNotReady):
                try:
                    await self.read()
                except AcmeManagerError as error:
                    error_log.say(error, retry_in=_PATIENCE)

    async def read(self) -> None:
        """Load all certificates, tokens and teams. Raises StorageUnavailable, StorageDenied."""
        certificates = list[Certificate]()
        token_paths = await places_of_tokens(self.base)
        content = await self.picture.read() or await self.picture.everything()
        self.base.state.expect(len(content.entries) + len(content.unread), certificates)
        async for text in Gently(content.entries.values()):
            with suppress(ValueError):  # written by a node of another version
                certificates.append(certificate_from_text(text)[0])
        await together(partial(self._certificate, certificates), content.unread, at_once=_AT_ONCE)
        results = await together(lambda item: read_token(self.base, *item), list(token_paths.items()), at_once=_AT_ONCE)
        tokens = [token for _, _, token in results if token is not None]
        teams = await self.teams.stored()
        if not self.base.state.loaded.is_set():
            for owner, team in teams.items():
                self.base.state.teams.put(owner, team)
            await self.base.state.preload(certificates, tokens)
            _log.info(
                "the cluster has no leader yet, so this node read the certificates and tokens directly from storage",
                certificates=len(certificates),
                tokens=len(tokens),
            )

    async def _certificate(self, found: list[Certificate], key: str) -> None:
        value = (await self.base.storage.get(key)).value
        if value and value.get("cert"):
            try:
                certificate = certificate_from_json(value)
                if key == keys.certificate_key(self.base.prefix, certificate.id):
                    found.append(certificate)
            except (ValueError, AcmeManagerError) as error:
                _log.debug(
                    "ignoring a secret in storage that is not a valid certificate record. Correct the secret, or move "
                    "it out of the storage path for certificates",
                    key=key,
                    error=str(error),
                )
