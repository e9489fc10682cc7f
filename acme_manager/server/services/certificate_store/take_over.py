"""Delays the writes that depend on many certificates until a new leader has compared the shared map with storage."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import trio

from acme_manager.common.errors import NotLeader, StorageUnavailable
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.server.services.runtime.jobs import JobRunner

_LOAD_TIMEOUT_SECONDS = 15.0


class CertificateTakeOver:
    """Tracks whether a new leader is still loading the certificates.

    Until the load ends, the shared map may lack the previous leader's last changes. A write that depends on a single
    certificate needs only `JobRunner.wait_until_admitted`, which reads that certificate from storage.
    """

    def __init__(self, jobs: JobRunner) -> None:
        self._jobs = jobs
        self._ended: trio.Event | None = None
        self._has_succeeded = False

    @property
    def is_loading(self) -> bool:
        """Whether the shared map may still lack changes of the previous leader."""
        return self._ended is not None

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Hold the callers of `wait_until_loaded` while the block loads the certificates."""
        ended = trio.Event()
        self._ended = ended
        self._has_succeeded = False
        try:
            yield
            self._has_succeeded = True
        finally:
            self._ended = None
            ended.set()

    async def wait_until_loaded(self) -> None:
        """As the leader, wait until the shared map has every acknowledged change of a certificate.

        Raises StorageUnavailable if that takes too long, and NotLeader if the term ends first.
        """
        await self._jobs.wait_until_admitted()
        if self._ended is None:
            return
        message = (
            "this node has just become the leader, and has not loaded all certificates from storage yet: retry in a "
            "few seconds"
        )
        with raise_on_timeout(_LOAD_TIMEOUT_SECONDS, StorageUnavailable(message, 2.0)):
            await self._ended.wait()
        if not self._has_succeeded:
            raise NotLeader("this node is no longer the leader: retry in a few seconds")
