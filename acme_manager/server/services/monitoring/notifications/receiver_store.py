"""Adds, changes and deletes the notification receivers in storage.

Each node's copy lets the node report that storage or the leader is down.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import structlog
import trio

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound, StorageDenied, Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.storage.records import limit_storage_wait
from acme_manager.domain.notifications.email_settings import (
    describe_invalid_recipient,
    list_url_recipients,
)
from acme_manager.domain.notifications.receiver_urls import (
    ReceiverType,
    build_unusable_url_error,
)
from acme_manager.server.services.monitoring.notifications.stored_receiver import (
    RECEIVERS,
    StoredReceiver,
    validate_receiver,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

MAX_RECEIVERS = 100


class ReceiverStore:
    """The receivers in storage. Every node reads them; only the leader writes."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._collection = deps.collections.open(RECEIVERS)
        self._lock = trio.Lock()  # covers the validation of a change, and the limit on all receivers

    def watch_changes(self, listener: Callable[[], None]) -> AbstractContextManager[None]:
        """Call `listener` whenever a receiver changes, while the block runs."""
        return self._collection.table.watch_changes(lambda _name: listener())

    def list_receivers(self) -> Sequence[StoredReceiver]:
        """Return this node's copy of the receivers, sorted by name, without those that are known to be outdated."""
        receivers = sorted(self._collection.table.items())
        return [receiver for name, receiver in receivers if self._collection.is_current(name)]

    async def refresh(self) -> bool:
        """Read the receivers if they may have changed. Return False if the copy may be incomplete.

        Raises nothing, because the receivers in `config.yml` must be notified even if storage fails.
        """
        try:
            with limit_storage_wait():
                await self._collection.refresh()
        except StorageDenied as error:
            _log.error(
                "storage denied reading the notification receivers, so only the last known ones are notified. In the "
                "Vault policy, allow 'read' and 'list' below the certificate prefix",
                error=str(error),
            )
            return False
        except Unavailable as error:
            _log.info("notification receivers can't be read from storage; using the last known ones", error=str(error))
            return False
        return self._collection.is_complete

    async def save_receiver(
        self, name: str, build_receiver: Callable[[StoredReceiver | None], StoredReceiver]
    ) -> StoredReceiver:
        """As the leader, store the receiver that a function builds from the current one, or from None.

        Raises InvalidRequest, Conflict, Unavailable.
        """
        self._reject_configured_name(name)
        async with self._lock:
            stored = await self._read_for_update(name)
            receiver = build_receiver(stored)
            validate_receiver(receiver)
            if stored is None and len(self._collection.table) >= MAX_RECEIVERS:
                raise InvalidRequest(f"there are already {MAX_RECEIVERS} receivers: delete one first", "name")
            has_new_url = stored is None or (stored.type, stored.to) != (receiver.type, receiver.to)
            if has_new_url and receiver.type is not ReceiverType.WEBHOOK:
                await self._check_apprise_url(receiver.to)
            saved = await self._collection.edit(name, lambda _stored: receiver)
        assert saved is not None
        return saved

    async def delete_receiver(self, name: str) -> StoredReceiver:
        """As the leader, destroy and return a receiver. Raises NotFound and the errors of `save_receiver`."""
        async with self._lock:
            receiver = await self._read_for_update(name)
            if receiver is None:
                self._reject_configured_name(name)
                raise NotFound(
                    f"there is no receiver '{name}': check the name on the Notifications page "
                    "(`acme-manager receiver list`)"
                )
            await self._collection.delete(name)
        return receiver

    async def _check_apprise_url(self, url: str) -> None:
        """Raise InvalidRequest unless Apprise can send to an allowed URL. Also raises Unavailable."""
        problem = describe_invalid_recipient(list_url_recipients(url))
        if problem:
            raise InvalidRequest(f"invalid 'url' parameter: {problem} Correct or remove this recipient", "url")
        if not await self._deps.context.is_usable_apprise_url(url):
            raise build_unusable_url_error(url)

    async def _read_for_update(self, name: str) -> StoredReceiver | None:
        """Return a stored receiver. A name that can't be a storage path has no receiver."""
        try:
            keys.RECEIVER.build_path(self._deps.certificate_prefix, name)
        except InvalidRequest:
            return None
        return await self._collection.reread(name)

    def _reject_configured_name(self, name: str) -> None:
        if any(receiver.name == name for receiver in self._deps.settings.common.notifications):
            raise Conflict(
                f"the receiver '{name}' is defined in config.yml, so it can't be changed here: edit "
                "common.notifications on every node, or choose another name"
            )
