"""Refusals as ACME clients know them (RFC 8555 section 6.7): a type for programs, and a sentence that they show."""

from __future__ import annotations

import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from acme_manager import errors
from acme_manager.domain.sizes import shortened
from acme_manager.errors import AcmeManagerError, Rejected

PREFIX = "urn:ietf:params:acme:error:"
HOW = "see /acme/manual/acme-server.md on this server"
REGISTER_AGAIN = f"delete the ACME client's saved account and register again; {HOW}"
_LONGEST = 300  # characters of a sentence: clients show it in one line
_MOST = 100  # subproblems
_STATUS = {
    "caa": 403,
    "externalAccountRequired": 403,
    "orderNotReady": 403,
    "rateLimited": 429,
    "rejectedIdentifier": 403,
    "serverInternal": 500,
    "unauthorized": 403,
}
"""The statuses of types that are not answered with 400."""

_OF_THE_CA = {"badCSR", "caa", "dns", "invalidProfile", "rejectedIdentifier", "unsupportedIdentifier"}
"""Types that say the same about the client's order as about ours at the CA."""


class AcmeProblem(Rejected):
    """A refusal. `type` is the last part of an ACME error type; `retry_after` is in seconds, 0: not said; `members` are
    those that its document has besides the usual ones.

    To callers who don't speak ACME, such as administrators, it is a request that can't be processed as it is.
    """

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
        self.type, self.detail, self.status = type, detail, status or _STATUS.get(type, 400)
        self.retry_after, self.subproblems, self.headers = retry_after, tuple(subproblems), dict(headers or {})
        self.members = dict(members or {})


class Refusal(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A problem as a failed order keeps it."""

    type: str
    detail: str
    status: int
    subproblems: tuple[dict[str, Any], ...] = ()

    @classmethod
    def of(cls, problem: AcmeProblem) -> Refusal:
        """Return what an order keeps of a problem."""
        return cls(
            type=PREFIX + problem.type,
            detail=plain(problem.detail),
            status=problem.status,
            subproblems=tuple(dict(one) for one in problem.subproblems[:_MOST]),
        )

    def final(self) -> AcmeProblem:
        """Return the problem for the client that has sent the CSR: another attempt takes another order.

        Many clients repeat a request after a status of 500 and more, or 429.
        """
        status = self.status if self.status < 500 and self.status != 429 else 403
        return AcmeProblem(self.type.removeprefix(PREFIX), self.detail, status=status, subproblems=self.subproblems)


def plain(text: str) -> str:
    """Return a text in one line of ASCII, and not too long: some clients show nothing else."""
    letters = unicodedata.normalize("NFKD", text.translate(_PUNCTUATION)).encode("ascii", "ignore").decode()
    return shortened(" ".join(letters.split()), _LONGEST).replace("…", "...")


_PUNCTUATION = str.maketrans({"\u2018": "'", "\u2019": "'", "\u201c": '"', "\u201d": '"', "\u2013": "-", "\u2014": "-"})


_TYPES: Mapping[type[AcmeManagerError], tuple[str, int]] = {
    errors.NameNotAllowed: ("rejectedIdentifier", 403),
    errors.OrderRefused: ("rejectedIdentifier", 403),
    errors.InvalidRequest: ("malformed", 400),
    errors.RateLimited: ("rateLimited", 429),
    errors.IssuerRateLimited: ("rateLimited", 429),
    errors.ChallengeFailed: ("dns", 400),
    errors.Denied: ("unauthorized", 403),
    errors.NotFound: ("malformed", 404),
    errors.Conflict: ("serverInternal", 503),
    errors.Unavailable: ("serverInternal", 503),
}
"""The types and statuses of our errors; the first that fits counts. Everything else is a failure of ours."""


def problem_of(error: AcmeManagerError) -> AcmeProblem:
    """Return one of our errors in the words of ACME."""
    if isinstance(error, AcmeProblem):
        return error
    type, status = next((found for kind, found in _TYPES.items() if isinstance(error, kind)), ("serverInternal", 500))
    detail, problem = str(error), error.problem if isinstance(error, errors.IssuanceFailed) else None
    if isinstance(error, errors.InvalidRequest) and error.where == "csr":
        type = "badCSR"
    if isinstance(error, errors.ChallengeFailed):
        detail = (
            "domain validation between this server and its CA failed, which an administrator of the server has to "
            f"fix: {error}"
        )
    if problem is not None and problem.code in _OF_THE_CA:
        type, status = problem.code, _STATUS.get(problem.code, 400)
    retry_after = error.retry_after or (5.0 if status == 503 else 0.0)
    said = {"type": problem.type, "detail": shortened(problem.detail, 2 * _LONGEST)} if problem else {}  # by the CA
    subproblems = [{name: text for name, text in said.items() if text}] if problem else []
    return AcmeProblem(type, detail, status=status, retry_after=retry_after, subproblems=subproblems)
