"""The error and the retry state that the handlers of planned steps share."""

from __future__ import annotations

import msgspec

from acme_manager.agent.config.model import ConfiguredCertificate
from acme_manager.agent.run.plan.model import PlannedStep
from acme_manager.common.errors import AcmeManagerError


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


def require_configured_certificate(step: PlannedStep) -> ConfiguredCertificate:
    """Return the step's configuration entry. Only steps for unconfigured certificates lack an entry."""
    assert step.configured is not None
    return step.configured
