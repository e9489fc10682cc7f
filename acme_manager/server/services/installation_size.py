"""Decides whether an installation has so many certificates that the web UI needs charts and filters."""

from __future__ import annotations

from contextlib import suppress

from acme_manager.common.errors import Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

LARGE_FROM_CERTIFICATES = 20
SMALL_BELOW_CERTIFICATES = 10
_IS_LARGE_KEY = "large"

INSTALLATION_SIZE = Declaration[bool](
    kind=keys.INSTALLATION_SIZE,
    title="Size class for the web UI's layout",
    entry_type=bool,
    layout=GrowingShards(),
    sharing=ShareValues("installation-size/"),
    retention=Retention("Forever"),
    references=STANDALONE,
    allows_batches=True,
)


class InstallationSize:
    """The size class. Between the two thresholds the stored class applies, so that the layout doesn't alternate."""

    def __init__(self, deps: NodeDeps) -> None:
        self._state = deps.state
        self._records = deps.collections.open(INSTALLATION_SIZE)

    @property
    def is_large(self) -> bool:
        """Whether the installation has many certificates. Raises Unavailable."""
        threshold = SMALL_BELOW_CERTIFICATES if self._was_large else LARGE_FROM_CERTIFICATES
        return len(self._state.certificates) >= threshold

    @property
    def _was_large(self) -> bool:
        self._records.require_loaded()
        return bool(self._records.table.get(_IS_LARGE_KEY))

    def has_labels(self) -> bool:
        """Return True if a certificate has labels. A large installation is assumed to have labels, to avoid a scan."""
        return self.is_large or any(certificate.labels for certificate in self._state.certificates.records())

    async def record_forever(self) -> None:
        """As the leader, store the size class whenever the class changes. Never returns."""
        await self._state.loaded.wait()
        changed = WakeupEvent()
        with self._state.certificates.watch_changes(lambda _key: changed.notify()):
            while True:
                with suppress(Unavailable):  # the next change or the next leader stores the class
                    if self.is_large != self._was_large:
                        async with write_batch() as batch:
                            batch.put(self._records, _IS_LARGE_KEY, self.is_large)
                await changed.wait()
