"""Corrects the attempts whose result never reached this leader, so that they agree with storage.

Attempts exist only in the shared map. When a leader dies, its last steps and results may be lost, or may arrive after
the next leader has taken over. So the recorded steps can't tell whether a request was completed: the certificate does.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import attrs
import trio

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.health.condition import MAX_ATTEMPT_DURATION
from acme_manager.domain.times import from_unix_milliseconds, parse_timestamp
from acme_manager.server.services.activity.attempts import PREVIOUS_SERIAL, RUNNING, IssuanceAttemptLog
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.queues import KeyBacklog

_RECHECK_SECONDS = 5.0  # while a job is running for the certificate


@attrs.frozen(kw_only=True, eq=False, repr=False)
class AbandonedAttemptResolver:
    """Gives each certificate's latest attempt the outcome that storage shows. Runs on the leader."""

    deps: NodeDeps
    attempts: IssuanceAttemptLog

    async def resolve_forever(self) -> None:
        """Check all attempts, and check an attempt again whenever it or its certificate changes. Never returns."""
        backlog = KeyBacklog()
        wakeup = WakeupEvent()

        def schedule_check(key: str) -> None:
            backlog.add(key)
            wakeup.notify()

        with self.attempts.watch_entries(schedule_check), self.deps.state.certificates.watch_changes(schedule_check):
            while True:
                postponed = [key async for key in CooperativeIterator(backlog.drain()) if not self._check(key)]
                with trio.move_on_after(_RECHECK_SECONDS if postponed else math.inf):
                    await wakeup.wait()
                for key in postponed:
                    backlog.add(key)

    def _check(self, key: str) -> bool:
        """Correct the latest attempt at a certificate if necessary. Return False if that has to wait."""
        attempt = self.attempts.get_unsuccessful_attempt(key)
        if attempt is None:
            return True
        if self.deps.jobs.is_running(key):
            return False
        try:
            self._resolve(CertificateId.from_key(key), attempt)
        except AcmeManagerError:  # the end of the term is reported elsewhere
            return False
        return True

    def _resolve(self, id: CertificateId, attempt: Mapping[str, Any]) -> None:
        certificate = self.deps.state.certificates.get(id.key)
        if certificate is not None and _was_issued_since(certificate, attempt):
            self.attempts.mark_as_issued(certificate)
        elif attempt["outcome"] == RUNNING:
            if certificate is None and attempt.get(PREVIOUS_SERIAL):
                self.attempts.delete_attempts(id)  # a deletion has ended the order
            else:
                self.attempts.mark_as_interrupted(id)


def _was_issued_since(certificate: Certificate, attempt: Mapping[str, Any]) -> bool:
    """Return whether an attempt, or a later attempt, has stored the certificate."""
    if any(step.get("step") == IssuanceStep.STORED for step in attempt.get("steps", ())):
        return True
    began = parse_timestamp(attempt.get("began"))
    if began is None:
        return False
    # A restored certificate is older than the attempt. The margin allows for clocks and for resumed orders.
    is_new = from_unix_milliseconds(certificate.issued_at) > began - MAX_ATTEMPT_DURATION
    return is_new and certificate.serial != attempt.get(PREVIOUS_SERIAL)
