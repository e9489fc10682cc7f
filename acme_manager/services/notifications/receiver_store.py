"""Keeps the receivers that administrators add in storage, and a copy in the memory of each node.

A receiver's URL is a secret, so it never enters the shared map. The leader publishes only a random revision for each
name, and a node reads storage when its copy has other revisions. The copy lets a node report that storage or the leader
is down. A node that knows its copy of a receiver to be outdated doesn't use it.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager

import attrs
import msgspec
import structlog
import trio

from acme_manager.domain.cluster import formats
from acme_manager.domain.notifications.receiver_urls import (
    ReceiverType,
    build_unusable_url_error,
    get_required_data_format,
)
from acme_manager.errors import Conflict, InvalidRequest, NotFound, StorageDenied, Unavailable
from acme_manager.notifiers.send import normalize_apprise_url
from acme_manager.services.notifications.stored_receiver import (
    StoredReceiver,
    decode_receiver,
    encode_receiver,
    validate_receiver,
)
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.services.state.tables import SharedMapRecords, unavailable_as_outcome_unknown
from acme_manager.storage import keys
from acme_manager.storage.records import RecordStore, limit_storage_wait

_log = structlog.get_logger(__name__)

MAX_RECEIVERS = 100
_REVISIONS_KEY = "revisions"
_RELOAD_INTERVAL_SECONDS = 600.0  # finds changes that the leader has not made, such as a restore


class ReceiverStore:
    """The receivers in storage. Every node reads them; only the leader writes."""

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._published = SharedMapRecords(deps.ring, "receiver/", _decode_revisions)
        self._receivers: dict[str, StoredReceiver] = {}
        self._loaded_at = -math.inf  # monotonic time; minus infinity if the copy may differ from storage
        self._loaded_in_term: int | None = None  # the term in which this node has read storage as the leader
        self._lock = trio.Lock()

    @property
    def _records(self) -> RecordStore[StoredReceiver]:
        return self._deps.make_record_store(keys.RECEIVER, decode_receiver, encode_receiver)

    def watch_changes(self, listener: Callable[[], None]) -> AbstractContextManager[None]:
        """Call `listener` whenever the leader announces a change, while the block runs."""
        return self._published.watch_changes(lambda _key, _revisions: listener())

    def list_receivers(self) -> Sequence[StoredReceiver]:
        """Return this node's copy of the receivers, sorted by name, without those that are known to be outdated."""
        published = self._published.get(_REVISIONS_KEY)
        return [
            receiver
            for name, receiver in sorted(self._receivers.items())
            if published is None or published.get(name) == receiver.revision
        ]

    async def refresh(self) -> bool:
        """Read the receivers if they may have changed. Return False if the copy may be incomplete.

        Raises nothing, because the receivers in `config.yml` must be notified even if storage fails.
        """
        try:
            with limit_storage_wait():
                async with self._lock:
                    await self._load_if_outdated()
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
        return True

    async def store_again_after_rollback(self) -> None:
        """As the leader, replace the receivers of a restored snapshot with the current receivers."""
        if await self._deps.ring.storage.is_rolled_back():
            async with self._lock:
                self._loaded_at = -math.inf
                await self._load_if_outdated()

    async def save_receiver(
        self, name: str, build_receiver: Callable[[StoredReceiver | None], StoredReceiver]
    ) -> StoredReceiver:
        """As the leader, store the receiver that a function builds from the current one, or from None.

        Raises InvalidRequest, Conflict, Unavailable.
        """
        if self._deps.ring.get_data_format() < formats.STORED_RECEIVERS:
            raise Conflict(
                "receivers can't be added while some nodes run an older release, which would not notify them: upgrade "
                "all nodes first, or add the receiver to config.yml"
            )
        self._reject_configured_name(name)
        async with self._lock:
            await self._load_if_outdated()
            stored, version = await self._read_for_update(name)
            receiver = attrs.evolve(build_receiver(stored), revision=secrets.token_hex(8))
            validate_receiver(receiver)
            if name not in self._receivers and len(self._receivers) >= MAX_RECEIVERS:
                raise InvalidRequest(f"there are already {MAX_RECEIVERS} receivers: delete one first", "name")
            has_new_url = stored is None or (stored.type, stored.to) != (receiver.type, receiver.to)
            if has_new_url and receiver.type is not ReceiverType.WEBHOOK:
                await self._check_apprise_url(receiver.to)
            self._loaded_at = -math.inf  # the write may succeed although it raises
            await self._records.put(receiver, name, expected=version)
            self._publish({**self._receivers, name: receiver})
        return receiver

    async def delete_receiver(self, name: str) -> StoredReceiver:
        """As the leader, destroy and return a receiver. Raises NotFound and the errors of `save_receiver`."""
        async with self._lock:
            await self._load_if_outdated()
            receiver, version = await self._read_for_update(name)
            if receiver is None:
                self._reject_configured_name(name)
                raise NotFound(f"there is no receiver '{name}': check the name on the Notifications page")
            self._loaded_at = -math.inf
            await self._records.put_tombstone(name, expected=version)
            self._publish({other.name: other for other in self._receivers.values() if other.name != name})
            await self._records.destroy_history(name)  # the earlier versions contain the URL
        return receiver

    async def _check_apprise_url(self, url: str) -> None:
        """Raise Conflict or InvalidRequest unless every node can send to an allowed URL. Also raises Unavailable."""
        if self._deps.ring.get_data_format() < get_required_data_format(normalize_apprise_url(url)):
            raise Conflict(
                "some nodes run an older release, which does not accept this form of URL: upgrade all nodes first, or "
                "add the receiver to config.yml"
            )
        if not await self._deps.context.is_usable_apprise_url(url):
            raise build_unusable_url_error(url)

    async def _read_for_update(self, name: str) -> tuple[StoredReceiver | None, int]:
        """Return a stored receiver and its version. A name that can't be a storage path has no receiver."""
        try:
            return await self._records.get(name)
        except InvalidRequest:
            return None, 0

    def _reject_configured_name(self, name: str) -> None:
        if any(receiver.name == name for receiver in self._deps.context.settings.common.notifications):
            raise Conflict(
                f"the receiver '{name}' is defined in config.yml, so it can't be changed here: edit "
                "common.notifications on every node, or choose another name"
            )

    async def _load_if_outdated(self) -> None:
        term = self._deps.ring.leader_term()
        published = self._published.get(_REVISIONS_KEY)
        is_current = (
            trio.current_time() - self._loaded_at < _RELOAD_INTERVAL_SECONDS
            and term in {None, self._loaded_in_term}  # the previous leader may not have published its last change
            and (published is None or published == _list_revisions(self._receivers))
        )
        if is_current:
            return
        receivers = {receiver.name: receiver for receiver in (await self._records.read_all()).values()}
        has_announced_copy = published == _list_revisions(self._receivers)
        if (
            has_announced_copy
            and published != _list_revisions(receivers)
            and await self._deps.ring.storage.is_rolled_back()
        ):
            if term is not None:
                await self._overwrite_with_own_copy(receivers)
            receivers = self._receivers
        if term is not None:
            self._publish(receivers)
        else:
            self._receivers = receivers
            self._loaded_at = trio.current_time()

    async def _overwrite_with_own_copy(self, stored: Mapping[str, StoredReceiver]) -> None:
        for name in sorted({*stored, *self._receivers}):
            _, version = await self._records.get(name)
            if name in self._receivers:
                await self._records.put(self._receivers[name], name, expected=version)
            else:
                await self._records.put_tombstone(name, expected=version)
                await self._records.destroy_history(name)

    def _publish(self, receivers: dict[str, StoredReceiver]) -> None:
        """As the leader, use the receivers that are now in storage, and announce them."""
        self._receivers = receivers
        revisions = _list_revisions(receivers)
        if revisions != (self._published.get(_REVISIONS_KEY) or {}):
            with unavailable_as_outcome_unknown():
                self._published.put(_REVISIONS_KEY, revisions)
        self._loaded_at = trio.current_time()
        self._loaded_in_term = self._deps.ring.leader_term()


def _list_revisions(receivers: Mapping[str, StoredReceiver]) -> dict[str, str]:
    return {name: receiver.revision for name, receiver in receivers.items()}


def _decode_revisions(_key: str, value: bytes) -> dict[str, str]:
    return msgspec.json.decode(value, type=dict[str, str])
