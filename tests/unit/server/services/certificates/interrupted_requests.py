"""Interrupts and finishes the certificate requests of a test harness."""

import pytest

from acme_manager.common.errors import StorageUnavailable
from acme_manager.server.services.certificates.interrupted_requests import finish_interrupted_requests
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import Harness


class WriteLimit:
    """Fails all writes to storage after the first `allowed` writes."""

    def __init__(self, patch: pytest.MonkeyPatch, storage: MemoryStorage, allowed: int) -> None:
        self.left = allowed
        for name in ("put", "delete", "undelete", "purge", "destroy_versions"):
            patch.setattr(storage, name, self._limit(getattr(storage, name)))

    def _limit(self, write):
        async def limited(*args, **options):
            self.left -= 1
            if self.left < 0:
                raise StorageUnavailable("interrupted")
            return await write(*args, **options)

        return limited


async def finish_requests(harness: Harness) -> None:
    await finish_interrupted_requests(
        harness.services.orders,
        harness.services.certificates,
        harness.services.certificate_moves,
        harness.services.access,
    )
