"""Errors as HTTP: a table from each error to its status, its title and what to do about it."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import trio
from msgspec.structs import replace
from werkzeug.exceptions import HTTPException, MethodNotAllowed, NotFound, RequestEntityTooLarge, RequestTimeout

from acme_manager import errors
from acme_manager.domain.runbook import runbook

_WHY = "`detail` says why."
_ITS_WORDS = "`issuer_problem` has the CA's own message, with an entry in `subproblems` for each name that failed."


class ProblemKind(msgspec.Struct, frozen=True):
    """A kind of problem. `slug` ends its type URI, `/problems/<slug>`, where you can read all of this.

    `remedy` is what people are told on pages, too; `program` is only for those who read the answer of the API.
    """

    status: int
    slug: str
    title: str
    remedy: str = ""
    program: str = ""

    @property
    def explanation(self) -> str:
        """What to do about it, for those who write programs."""
        wait = "`Retry-After` says when to try again, if that is known." if self.status in _PASSING else ""
        return " ".join(filter(None, (self.remedy, self.program, wait)))


_PASSING = frozenset({429, 503})


def _known(status: int, slug: str, trouble: str, program: str = "", *, title: str = "") -> ProblemKind:
    """Return the kind of a problem that is in the runbook."""
    known = runbook()[trouble]
    return ProblemKind(status, slug, title or known.title, known.for_everybody, program)


KINDS: Mapping[type[Exception], ProblemKind] = {
    errors.InvalidRequest: ProblemKind(
        400,
        "invalid-request",
        "Some fields are not valid",
        program="Each entry in `complaints` names a field and what it should be.",
    ),
    errors.Rejected: ProblemKind(
        400,
        "rejected",
        "This request can't be carried out",
        program="The same request will fail again.",
    ),
    errors.NeedsTls: ProblemKind(
        400,
        "needs-tls",
        "This port speaks https",
        "A proxy in front of the server has to use https, too.",
        "`tls.allow_plain_http` serves both.",
    ),
    errors.NotAuthenticated: ProblemKind(
        401,
        "not-authenticated",
        "You are not logged in",
        "If your token has expired or was revoked, you need a new one.",
        "Owners send `Authorization: Bearer <token>`, administrators `X-API-Key: <key>`.",
    ),
    errors.LoginFailed: _known(401, "login-failed", "login"),
    errors.LoginDenied: ProblemKind(
        403,
        "login-denied",
        "You have no permissions here",
        program="`detail` says who can help. `ui.oidc.admin_groups` and `ui.oidc.owners` have the groups.",
    ),
    errors.MissingScope: ProblemKind(
        403,
        "missing-scope",
        "The scope for that is missing",
        "Ask an administrator for it.",
    ),
    errors.AdministratorsOnly: ProblemKind(
        403,
        "administrators-only",
        "Only administrators may do this",
        "Ask one, or log in as one.",
        "Send `X-API-Key: <key>`.",
    ),
    errors.ReadOnly: ProblemKind(
        403,
        "read-only",
        "You may look, but not change anything",
        "Ask an administrator who may change things to do it.",
    ),
    errors.FormRefused: ProblemKind(
        403, "form-refused", "The form was rejected", "Reload the form on this site, and submit it again."
    ),
    errors.NameNotAllowed: ProblemKind(
        403,
        "name-not-allowed",
        "This name or issuer is not allowed",
        "Ask an administrator to allow it.",
        "With `pending_approvals`, the request waits for approval: repeat it once `/api/v1/approvals` shows that.",
    ),
    errors.Denied: ProblemKind(403, "denied", "You may not do this", "Use a token that is allowed to."),
    errors.CertificateNotFound: ProblemKind(
        404,
        "certificate-not-found",
        "Certificate not found",
        "It may have been deleted, or it belongs to another owner.",
    ),
    errors.TokenNotFound: ProblemKind(404, "token-not-found", "Token not found", "It has expired or been revoked."),
    errors.OperationNotFound: ProblemKind(
        404,
        "operation-not-found",
        "Operation not found",
        "Those in progress are listed, and the last fifty that have ended.",
    ),
    errors.ChallengeNotFound: ProblemKind(
        404,
        "challenge-not-found",
        "There is no response for this challenge token",
        "The order it belongs to has ended, or a different installation serves it.",
    ),
    errors.NotFound: ProblemKind(404, "not-found", "Not found", "Check the address."),
    errors.CertificateExists: ProblemKind(
        409,
        "certificate-exists",
        "This certificate already exists",
        "Edit the existing one if you see it. Another needs a name of its own (under More options).",
        "PUT updates it; `name` tells others apart.",
    ),
    errors.StaleVersion: ProblemKind(409, "stale-version", "Somebody else changed it at the same time", "Try again."),
    errors.Outdated: ProblemKind(
        412,
        "outdated",
        "This has been changed in the meantime",
        "Check what others have changed, then submit yours again.",
        "`changes` lists the fields that differ from your request, with their current values. Send the request again "
        "with the version in `ETag` as `If-Match`.",
    ),
    errors.Conflict: ProblemKind(409, "conflict", "The request conflicts with the current state", program=_WHY),
    errors.OperationInProgress: ProblemKind(
        429,
        "operation-in-progress",
        "This certificate is already being worked on",
        "Wait until that has finished. The certificate's page shows the progress.",
    ),
    errors.RateLimited: ProblemKind(
        429,
        "rate-limited",
        "Too many requests",
        program="The limits are `common.rate_limit_*` and those of the token.",
    ),
    errors.IssuerRateLimited: _known(
        503, "issuer-rate-limited", "rate_limit", _ITS_WORDS, title="A rate limit of the CA has been reached"
    ),
    errors.IssuanceFailed: ProblemKind(
        500, "issuance-failed", "The CA did not issue the certificate", program=_ITS_WORDS
    ),
    errors.PrivateCaFault: _known(500, "private-ca-fault", "private_ca", title="The private CA can't sign"),
    errors.RevocationFailed: ProblemKind(500, "revocation-failed", "The certificate is not revoked", program=_WHY),
    errors.OrderRefused: _known(500, "order-refused", "hook"),
    errors.ChallengeFailed: _known(500, "challenge-failed", "response"),
    errors.DnsFailed: ProblemKind(500, "dns-failed", runbook()["dns"].title, program=_WHY),
    errors.StorageUnavailable: _known(503, "storage-unavailable", "storage"),
    errors.StorageDenied: _known(503, "storage-denied", "rights"),
    errors.RecordTooLarge: ProblemKind(
        413,
        "record-too-large",
        "Storage does not accept a record of this size",
        "Send less, for example fewer names. For administrators: the error names the storage limit. The default "
        "limits of Vault and OpenBao are large enough for every request that this server accepts.",
    ),
    errors.WrongStorage: _known(503, "wrong-storage", "wrong storage", title="This node can't use its storage"),
    errors.IssuerUnavailable: _known(503, "issuer-unavailable", "ca_unavailable", title="The CA is unavailable"),
    errors.OrderUnderWay: ProblemKind(
        503,
        "order-under-way",
        "The CA is still working on the certificate",
        "Nothing is wrong: the order goes on, and the certificate appears once the CA has issued it. The same request, "
        f"sent again, joins the order. {runbook()['timeout'].for_operators}",
    ),
    errors.ProviderUnavailable: _known(503, "provider-unavailable", "login provider"),
    errors.NotLeader: _known(503, "not-leader", "forwarding", title="No leader could be reached"),
    errors.NoQuorum: _known(503, "no-quorum", "quorum"),
    errors.RingNotReady: _known(503, "ring-not-ready", "joining"),
    errors.OutcomeUnknown: ProblemKind(
        503,
        "outcome-unknown",
        "It is not known whether the request was carried out",
        "If you don't see that it was done, submit it again. If you were creating a token, revoke one that appears in "
        "the list without anybody having its secret. If it happens every time, ask the operator.",
        "A request for a certificate joins the one in progress, or reports that the certificate exists.",
    ),
    errors.Busy: ProblemKind(
        503,
        "busy",
        "Too many requests are in progress on this node",
        "Nothing has been done: try again in a few seconds.",
    ),
    errors.Unavailable: ProblemKind(
        503,
        "unavailable",
        "A service that this server depends on is unavailable",
        "Try again in a minute. If that doesn't help, ask the operator.",
    ),
    trio.TooSlowError: ProblemKind(
        504,
        "too-slow",
        "The request was not completed in time",
        "It may still finish in the background: check the current state before you submit it again.",
    ),
    RequestEntityTooLarge: ProblemKind(
        413,
        "body-too-large",
        "The request body is too large",
        "Send at most 1 MiB. The agent takes larger files with certificates: acme-manager-client report FILE.",
    ),
    RequestTimeout: ProblemKind(
        408,
        "body-too-slow",
        "The request body did not arrive in time",
        "Submit it again.",
        "`-server.http-read-timeout` sets the limit.",
    ),
    MethodNotAllowed: ProblemKind(
        405,
        "method-not-allowed",
        "This address does not support that method",
        "Start from the home page.",
        "`Allow` lists the supported methods.",
    ),
    NotFound: ProblemKind(
        404,
        "no-such-page",
        "There is nothing at this address",
        "Check the address, or start from the home page.",
        "`/swagger` lists the addresses.",
    ),
    Exception: ProblemKind(
        500,
        "internal-error",
        "Internal error",
        "This is a bug, or an unexpected failure. The server's log has the details under this request ID.",
    ),
}

_MALFORMED = ProblemKind(
    400,
    "issuance-malformed",
    "The CA rejected the request as malformed",
    "The message has its reason: usually a name that the CA does not issue for, or a CSR that it can't read.",
)

ALL_KINDS = (*KINDS.values(), _MALFORMED)


def kind_of(error: BaseException) -> ProblemKind:
    """Return the table's entry for an error: that of its own class, otherwise of the nearest base class.

    If the error has a runbook entry of its own, the remedy comes from there.
    """
    if isinstance(error, errors.IssuanceFailed) and error.problem is not None and error.problem.code == "malformed":
        return _MALFORMED
    if isinstance(error, HTTPException) and type(error) not in KINDS and error.code is not None:
        return replace(KINDS[errors.Rejected], status=error.code)  # refused by Quart itself
    kind = next((KINDS[base] for base in type(error).__mro__ if base in KINDS), KINDS[Exception])
    if isinstance(error, errors.AcmeManagerError) and error.runbook_key:
        return replace(kind, remedy=runbook()[error.runbook_key].for_everybody)
    return kind
