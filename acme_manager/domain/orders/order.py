"""The state of an ACME order at its CA, and the next step for it (RFC 8555 sections 7.1.3, 7.1.6 and 7.4).

The state is at the CA, so a restarted process needs only the order's URL. Times are monotonic seconds.
"""

from __future__ import annotations

import enum

import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import AcmeProblemDocument
from acme_manager.common.util.backoff import Backoff

_FIRST_POLL_DELAY_SECONDS = 0.01
POLL_BACKOFF = Backoff(0.1, 5.0, growth_factor=1.5)


class AcmeStatus(enum.StrEnum):
    """The status of an order, authorization or challenge. Any that the RFC does not define is UNKNOWN."""

    PENDING = "pending"
    READY = "ready"
    PROCESSING = "processing"
    VALID = "valid"
    INVALID = "invalid"
    DEACTIVATED = "deactivated"
    EXPIRED = "expired"
    REVOKED = "revoked"
    UNKNOWN = "in a state that RFC 8555 does not define"

    @classmethod
    def _missing_(cls, _value: object) -> AcmeStatus:
        return cls.UNKNOWN


class CaOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An order as the CA last reported it, with the steps that this server has taken since."""

    url: str
    status: AcmeStatus
    authorizations: tuple[str, ...] = ()
    finalize: str = ""
    certificate: str = ""
    problem: AcmeProblemDocument | None = None
    answered: bool = False  # the CA has been told that the challenges are in place
    finalized: bool = False  # the CSR has been sent
    poll_count: int = 0  # in this status
    retry_at: float = 0.0  # the CA does not want to be polled before this time

    @property
    def is_csr_accepted(self) -> bool:
        """Whether the CA has accepted the CSR: there is, or will be, a certificate."""
        return self.status in {AcmeStatus.PROCESSING, AcmeStatus.VALID}


class AnswerChallengesStep(msgspec.Struct, frozen=True):
    """Present the pending challenges and tell the CA."""


class WaitForOrderStep(msgspec.Struct, frozen=True):
    """Poll again at this time."""

    at: float


class FinalizeOrderStep(msgspec.Struct, frozen=True):
    """Send the CSR."""


class DownloadCertificateStep(msgspec.Struct, frozen=True):
    """Download the certificate."""


class AbandonOrderStep(msgspec.Struct, frozen=True):
    """Abandon the order: it can't succeed."""

    reason: str


OrderStep = AnswerChallengesStep | WaitForOrderStep | FinalizeOrderStep | DownloadCertificateStep | AbandonOrderStep


def compute_poll_delay(poll_count: int) -> float:
    """Return how many seconds to wait before polling again.

    The first poll is almost immediate: many CAs are done by then, and one more request does little harm. After that,
    delays start at a tenth of a second and grow; several CAs throttle or hang if they are shorter.
    """
    return POLL_BACKOFF.get_delay(poll_count - 1) if poll_count else _FIRST_POLL_DELAY_SECONDS


def choose_next_order_step(order: CaOrder, now: float = 0.0) -> OrderStep:
    """Return the next step for an order. `now` only matters for when to poll.

    Every order ends in DownloadCertificateStep or AbandonOrderStep as soon as the CA reports a final status.
    """
    wait = WaitForOrderStep(max(order.retry_at, now + compute_poll_delay(order.poll_count)))
    match order.status:
        case AcmeStatus.VALID if order.certificate:
            return DownloadCertificateStep()
        case AcmeStatus.VALID | AcmeStatus.PROCESSING:
            return wait
        case AcmeStatus.READY:
            # Some CAs still return `ready` for a while after they have accepted the CSR.
            return wait if order.finalized else FinalizeOrderStep()
        case AcmeStatus.PENDING:
            return wait if order.answered else AnswerChallengesStep()
        case AcmeStatus.INVALID:
            return AbandonOrderStep("the CA refused the order")
    return AbandonOrderStep(f"the order is {order.status}")


def merge_order_response(previous: CaOrder, latest: CaOrder) -> CaOrder:
    """Return the CA's latest response with the local state added: the steps taken, and the poll count."""
    is_same_status = previous.status is latest.status
    return replace(
        latest,
        answered=previous.answered,
        finalized=previous.finalized,
        poll_count=previous.poll_count + 1 if is_same_status else 0,
        finalize=latest.finalize or previous.finalize,
        authorizations=previous.authorizations or latest.authorizations,  # OpenBao and Vault omit failed ones
    )
