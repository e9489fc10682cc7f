"""The error and the retry state that the handlers of planned steps share."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from acme_manager.agent.config.model import ConfiguredCertificate
from acme_manager.agent.run.plan.model import PlannedStep
from acme_manager.agent.state.local_deployments import DEPLOYMENT_BACKOFF
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.clock_skew import should_wait_until

ORDER_BACKOFF = replace(DEPLOYMENT_BACKOFF, max_delay=3600.0)  # after failed orders, since CAs rate-limit failures


class PlannedStepFailed(AcmeManagerError):
    """A planned step can't be applied; the message says how to fix the cause."""


class OlderVersionRefused(PlannedStepFailed):
    """The host keeps its version of a certificate, because the server has lost that version."""


class OrderRetryState(msgspec.Struct, frozen=True):
    """The last error of a failed order, the number of consecutive failures, and the retry time in Unix seconds."""

    problem: str = ""
    attempts: int = 0
    retry_at: float = 0.0
    csr: str = ""  # a device's CSR, reused on retry: with a new key, the device could not use the pending certificate

    def is_waiting(self, unix_now: float) -> bool:
        """Return True before the retry time."""
        return should_wait_until(self.retry_at, unix_now, ORDER_BACKOFF.max_delay)


def require_configured_certificate(step: PlannedStep) -> ConfiguredCertificate:
    """Return the step's configuration entry. Only steps for unconfigured certificates lack an entry."""
    assert step.configured is not None
    return step.configured
