"""ACME problem documents (RFC 8555 section 6.7): an error type for programs, and a detail that clients display."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from acme_manager.common import errors
from acme_manager.common.errors import AcmeManagerError, InputRejected
from acme_manager.domain.acme_server.client_behaviors import AcmeClientBehavior
from acme_manager.domain.limits.sizes import truncate_keeping_final_link
from acme_manager.domain.orders.causes import CHALLENGE, classify_issuance_error

ACME_ERROR_PREFIX = "urn:ietf:params:acme:error:"
MANUAL_HINT = "see /acme/manual/acme-server.md on this server"
REGISTER_AGAIN_HINT = f"delete the ACME client's saved account and register again; {MANUAL_HINT}"
_MAX_DETAIL_LENGTH = 300  # clients display the detail in one line
_MAX_SUBPROBLEMS = 100
_MAX_SHORT_RATE_LIMIT_SECONDS = 3600  # a longer limit should fail the order, so that the client's user sees it
_HTTP_STATUS_BY_TYPE = {
    "caa": 403,
    "externalAccountRequired": 403,
    "orderNotReady": 403,
    "rateLimited": 429,
    "rejectedIdentifier": 403,
    "serverInternal": 500,
    "unauthorized": 403,
}
"""The HTTP statuses of the error types that are not answered with 400."""

_PASS_THROUGH_CA_ERROR_TYPES = {"badCSR", "caa", "dns", "invalidProfile", "rejectedIdentifier", "unsupportedIdentifier"}
"""Error types from the CA that mean the same for the client's order as for this server's order at the CA."""


class AcmeProblem(InputRejected):
    """An error to return to an ACME client.

    `type` is the last part of an ACME error type. `retry_after` is in seconds; 0 means no Retry-After header. `members`
    are additional fields of the problem document.

    For callers that don't use ACME, such as administrators, this error is a rejected request.
    """

    retry_after: float

    def __init__(
        self,
        type: str,
        detail: str,
        *,
        status: int = 0,
        retry_after: float = 0.0,
        subproblems: Sequence[Mapping[str, Any]] = (),
        headers: Mapping[str, str] | None = None,
        members: Mapping[str, Any] | None = None,
    ) -> None:
        super().__init__(detail)
        self.type = type
        self.detail = detail
        self.status = status or _HTTP_STATUS_BY_TYPE.get(type, 400)
        self.retry_after = retry_after
        self.subproblems = tuple(subproblems)
        self.headers = dict(headers or {})
        self.members = dict(members or {})


class InvalidAccountToken(AcmeProblem):
    """The token of an ACME account was revoked or has expired, or its rotation has ended the account."""

    def __init__(self, token_id: str, detail: str) -> None:
        super().__init__("unauthorized", detail)
        self.token_id = token_id


class StoredAcmeProblem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An ACME problem in the form that a failed order stores."""

    type: str
    detail: str
    status: int
    subproblems: tuple[dict[str, Any], ...] = ()

    @classmethod
    def from_problem(cls, problem: AcmeProblem) -> StoredAcmeProblem:
        """Convert an AcmeProblem to its stored form, with limits on the detail and the subproblems."""
        return cls(
            type=ACME_ERROR_PREFIX + problem.type,
            detail=to_short_ascii_line(problem.detail),
            status=problem.status,
            subproblems=tuple(dict(subproblem) for subproblem in problem.subproblems[:_MAX_SUBPROBLEMS]),
        )

    def to_non_retryable_problem(self) -> AcmeProblem:
        """Return the problem for the client that sent the CSR, with a status that clients don't retry.

        Another attempt needs a new order, but many clients repeat a request after a status of 429 or 5xx.
        """
        status = self.status if self.status < 500 and self.status != 429 else 403
        return AcmeProblem(
            self.type.removeprefix(ACME_ERROR_PREFIX), self.detail, status=status, subproblems=self.subproblems
        )


def to_short_ascii_line(text: str) -> str:
    """Return a text as one line of ASCII with a limited length: some clients can't display anything else.

    A link at the end stays whole.
    """
    ascii_text = unicodedata.normalize("NFKD", text.translate(_ASCII_PUNCTUATION)).encode("ascii", "ignore").decode()
    return truncate_keeping_final_link(" ".join(ascii_text.split()), _MAX_DETAIL_LENGTH).replace("…", "...")


_ASCII_PUNCTUATION = str.maketrans(
    {"\u2018": "'", "\u2019": "'", "\u201c": '"', "\u201d": '"', "\u2013": "-", "\u2014": "-"}
)


_TYPE_AND_STATUS_BY_ERROR: Mapping[type[AcmeManagerError], tuple[str, int]] = {
    # These three conditions pass, but `rejectedIdentifier` says that the server will never issue for a name.
    errors.ApprovalRequired: ("unauthorized", 403),
    errors.NameOnHold: ("unauthorized", 403),
    errors.HookFailed: ("serverInternal", 500),
    errors.NameNotAllowed: ("rejectedIdentifier", 403),
    errors.OrderRejectedByHook: ("rejectedIdentifier", 403),
    errors.InvalidRequest: ("malformed", 400),
    errors.RateLimited: ("rateLimited", 429),
    errors.IssuerRateLimited: ("rateLimited", 429),
    errors.ChallengeFailed: ("dns", 400),
    errors.AccessDenied: ("unauthorized", 403),
    errors.NotFound: ("malformed", 404),
    errors.Conflict: ("serverInternal", 503),
    errors.Unavailable: ("serverInternal", 503),
}
"""The ACME type and HTTP status of each error class. The first match wins; any other error is an internal error."""


def to_acme_problem(error: AcmeManagerError) -> AcmeProblem:
    """Convert an application error to an ACME problem."""
    if isinstance(error, AcmeProblem):
        return error
    matches = (entry for error_class, entry in _TYPE_AND_STATUS_BY_ERROR.items() if isinstance(error, error_class))
    error_type, status = next(matches, ("serverInternal", 500))
    detail = str(error)
    ca_problem = error.problem if isinstance(error, errors.IssuanceFailed) else None
    if isinstance(error, errors.InvalidRequest) and error.where == "csr":
        error_type = "badCSR"
    if isinstance(error, errors.ChallengeFailed):
        detail = (
            "domain validation between this server and its CA failed, which an administrator of the server has to "
            f"fix: {error}"
        )
    # step-ca reports a wrong challenge response as `rejectedIdentifier`, which would tell clients not to retry.
    is_failed_challenge = classify_issuance_error(error).name == CHALLENGE
    if ca_problem is not None and ca_problem.code in _PASS_THROUGH_CA_ERROR_TYPES and not is_failed_challenge:
        error_type = ca_problem.code
        status = _HTTP_STATUS_BY_TYPE.get(ca_problem.code, 400)
    retry_after = error.retry_after or (5.0 if status == 503 else 0.0)
    subproblems = []
    if ca_problem:
        ca_fields = {
            "type": ca_problem.type,
            "detail": truncate_keeping_final_link(ca_problem.detail, 2 * _MAX_DETAIL_LENGTH),
        }
        subproblems.append({name: text for name, text in ca_fields.items() if text})
    return AcmeProblem(error_type, detail, status=status, retry_after=retry_after, subproblems=subproblems)


def adapt_problem_to_client(problem: AcmeProblem, client: AcmeClientBehavior) -> AcmeProblem:
    """Return a problem with a type and status after which the client tries again. The detail stays the same."""
    error_type = "unauthorized" if problem.type in client.final_error_types else problem.type
    is_short_rate_limit = problem.status == 429 and problem.retry_after <= _MAX_SHORT_RATE_LIMIT_SECONDS
    return AcmeProblem(
        error_type,
        problem.detail,
        status=503 if is_short_rate_limit and client.gives_up_on_429 else problem.status,
        retry_after=problem.retry_after,
        subproblems=problem.subproblems,
        headers=problem.headers,
        members=problem.members,
    )
