"""Maps each error class to its HTTP status, title and remedy."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
import trio
from msgspec.structs import replace
from werkzeug.exceptions import HTTPException, MethodNotAllowed, NotFound, RequestEntityTooLarge, RequestTimeout

from acme_manager.common import errors
from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles, RunbookEntry, load_runbook_entries
from acme_manager.domain.orders.causes import classify_issuance_error

_SEE_DETAIL = "`detail` gives the reason."
_SEE_REMEDY = "`detail` gives the reason, and `remedy` the advice for that reason."
_SEE_ISSUER_PROBLEM = (
    "`issuer_problem` has the CA's own message, with an entry in `subproblems` for each name that failed."
)


class HttpProblemKind(msgspec.Struct, frozen=True):
    """A kind of API error. `slug` ends its type URI, `/problems/<slug>`, where these texts are published.

    `remedy` is also shown on pages of the web UI. `api_advice` is only for API clients.
    """

    status: int
    slug: str
    title: str
    remedy: str = ""
    program: str = ""
    admin_remedy: str = ""  # replaces a `remedy` that refers the reader to an administrator
    steps: Steps = ()  # `remedy` as data, if the runbook has the remedy
    admin_steps: Steps = ()

    def render_remedy(self, *, is_admin: bool) -> str:
        """Return the remedy for one caller."""
        return self.admin_remedy if is_admin and self.admin_remedy else self.remedy

    @property
    def explanation(self) -> str:
        """The full advice for developers of API clients."""
        retry_advice = (
            "The `Retry-After` header, if present, says when to try again."
            if self.status in _RETRYABLE_STATUSES
            else ""
        )
        return " ".join(filter(None, (self.remedy, self.program, retry_advice)))


_RETRYABLE_STATUSES = frozenset({429, 503})


def _build_problem_kind_from_runbook(
    status: int, slug: str, runbook_key: str, api_advice: str = "", *, title: str = ""
) -> HttpProblemKind:
    """Return a problem kind whose remedy and default title come from a runbook entry."""
    entry = load_runbook_entries()[runbook_key]
    return _add_advice(HttpProblemKind(status, slug, title or entry.title, program=api_advice), entry)


def _add_advice(kind: HttpProblemKind, entry: RunbookEntry) -> HttpProblemKind:
    return replace(
        kind,
        remedy=entry.combined_advice,
        admin_remedy=entry.advice,
        steps=entry.combined_steps,
        admin_steps=entry.steps,
    )


PROBLEM_KINDS: Mapping[type[Exception], HttpProblemKind] = {
    errors.InvalidRequest: HttpProblemKind(
        400,
        "invalid-request",
        "Some fields are not valid",
        program="Each entry in `complaints` names an invalid field and explains the expected value.",
    ),
    errors.InputRejected: HttpProblemKind(
        400,
        "rejected",
        "This request can't be carried out",
        program="Change the request according to `detail`: repeating it unchanged will fail again.",
    ),
    errors.TlsRequired: HttpProblemKind(
        400,
        "needs-tls",
        "This port requires HTTPS",
        "Use https:// in the URL. A reverse proxy in front of the server must also connect with HTTPS.",
        "To accept plain HTTP on this port as well, set `tls.allow_plain_http` in config.yml.",
    ),
    errors.ConnectionUnencrypted: HttpProblemKind(
        400,
        "connection-unencrypted",
        "This request requires HTTPS",
        program="Nothing was changed. Repeat the request over HTTPS. A certificate request with a `csr` needs no TLS.",
    ),
    errors.NotAuthenticated: HttpProblemKind(
        401,
        "not-authenticated",
        "You are not logged in",
        "Log in. If your token has expired or was revoked, ask an administrator for a new token.",
        "Send an API token as `Authorization: Bearer <token>`, or an admin API key as `X-API-Key: <key>`.",
    ),
    errors.UserSuspended: HttpProblemKind(
        401, "user-suspended", "A restore has ended your API key", "Open a new invitation link to get a new API key."
    ),
    errors.LoginFailed: _build_problem_kind_from_runbook(401, "login-failed", "login"),
    errors.LoginDenied: HttpProblemKind(
        403,
        "login-denied",
        "Your account has no access to this server",
        program="`detail` says whom to contact. `ui.oidc.admin_groups` and `ui.oidc.owners` in config.yml grant access "
        "to SSO groups.",
    ),
    errors.MissingScope: HttpProblemKind(
        403,
        "missing-scope",
        "Your token lacks the required scope",
        "Ask an administrator for a token with this scope.",
    ),
    errors.AdministratorsOnly: HttpProblemKind(
        403,
        "administrators-only",
        "Only administrators may do this",
        "Log in as an administrator, or ask an administrator to do this for you.",
        "Send an admin API key as `X-API-Key: <key>`.",
    ),
    errors.ReadOnlyRole: HttpProblemKind(
        403,
        "read-only",
        "Your access is read-only",
        "Ask an administrator with write access to make this change.",
    ),
    errors.FormRejected: HttpProblemKind(
        403, "form-refused", "The form was rejected", "Reload the page, and submit the form again."
    ),
    errors.NameNotAllowed: HttpProblemKind(
        403,
        "name-not-allowed",
        "This name or issuer is not allowed",
        "Ask an administrator to allow the name or issuer for your token or team.",
        "If the response has `pending_approvals`, repeat the request once `/api/v1/approvals` shows the approval.",
        admin_remedy="Change the restriction that the error names, or use another name or issuer.",
    ),
    errors.AccessDenied: HttpProblemKind(
        403,
        "denied",
        "Permission denied",
        "Use a token that has this permission, or ask an administrator.",
        admin_remedy="Use a token that has this permission.",
    ),
    errors.CertificateNotFound: HttpProblemKind(
        404,
        "certificate-not-found",
        "Certificate not found",
        "Check the name. The certificate may have been deleted, or may belong to another owner.",
    ),
    errors.TokenNotFound: HttpProblemKind(
        404, "token-not-found", "Token not found", "Check the token ID. The token may have expired or been revoked."
    ),
    errors.BulkOperationNotFound: HttpProblemKind(
        404,
        "operation-not-found",
        "Bulk operation not found",
        "Check the ID. Only running bulk operations and the 50 most recently finished ones are kept.",
    ),
    errors.ChallengeNotFound: HttpProblemKind(
        404,
        "challenge-not-found",
        "There is no response for this challenge token",
        "The order for this token has finished, or was placed by a different server.",
    ),
    errors.NotFound: HttpProblemKind(404, "not-found", "Not found", "Check the URL, and any name or ID in it."),
    errors.CertificateExists: HttpProblemKind(
        409,
        "certificate-exists",
        "This certificate already exists",
        "Edit the existing certificate, or give the new certificate a unique name (in the web UI: More options).",
        "Use PUT to update the existing certificate, or set `name` to create a second one.",
    ),
    errors.StaleVersion: HttpProblemKind(409, "stale-version", "Another request changed the same record", "Try again."),
    errors.EditConflict: HttpProblemKind(
        412,
        "outdated",
        "The record was changed after you opened it",
        "Review the other changes, then submit your changes again.",
        "`changes` lists the fields that differ from your request, with their current values. Send the request again "
        "with the version in `ETag` as `If-Match`.",
    ),
    errors.Conflict: HttpProblemKind(
        409, "conflict", "The request conflicts with the current state", program=_SEE_DETAIL
    ),
    errors.OperationInProgress: HttpProblemKind(
        429,
        "operation-in-progress",
        "Another operation on this certificate is in progress",
        "Wait until the operation has finished, then try again. The certificate's page shows the progress.",
    ),
    errors.ChangePending: HttpProblemKind(
        409,
        "change-pending",
        "An earlier change of this certificate waits for its host",
        "Run the agent on the host, or cancel the order on the certificate's page. Then try again.",
    ),
    errors.SettingsTestFailed: HttpProblemKind(
        409,
        "settings-test-failed",
        "The new settings failed their test",
        "Correct the settings, and enter the secret again.",
        "To save the settings anyway, omit `keep_working`.",
    ),
    errors.RateLimited: HttpProblemKind(
        429,
        "rate-limited",
        "Too many requests",
        "Wait, then try again. An administrator can raise the rate limit.",
        "The limits are set by `common.rate_limit_*` in config.yml, and can be overridden for each token.",
        admin_remedy="Wait, then try again, or raise the rate limit.",
    ),
    errors.IssuerRateLimited: _build_problem_kind_from_runbook(
        503, "issuer-rate-limited", "rate_limit", _SEE_ISSUER_PROBLEM, title="A rate limit of the CA has been reached"
    ),
    errors.IssuanceFailed: HttpProblemKind(
        500, "issuance-failed", "The request to the CA failed", program=f"{_SEE_REMEDY} {_SEE_ISSUER_PROBLEM}"
    ),
    errors.HostCsrTimedOut: _build_problem_kind_from_runbook(500, "host-csr-timed-out", "host_csr"),
    errors.OrderHeld: _build_problem_kind_from_runbook(500, "order-held", "order_held"),
    errors.PrivateCaFault: _build_problem_kind_from_runbook(
        500, "private-ca-fault", "private_ca", title="The private CA can't sign"
    ),
    errors.RevocationFailed: HttpProblemKind(
        500, "revocation-failed", "The certificate could not be revoked", program=_SEE_DETAIL
    ),
    errors.OrderRejectedByHook: _build_problem_kind_from_runbook(500, "order-refused", "hook"),
    errors.ChallengeFailed: _build_problem_kind_from_runbook(500, "challenge-failed", "response"),
    errors.DnsCredentialsMissing: _build_problem_kind_from_runbook(
        400, "dns-credentials-missing", "no DNS credentials"
    ),
    errors.DnsFailed: _build_problem_kind_from_runbook(500, "dns-failed", "dns", _SEE_REMEDY),
    errors.StorageUnavailable: _build_problem_kind_from_runbook(503, "storage-unavailable", "storage"),
    errors.StorageDenied: _build_problem_kind_from_runbook(503, "storage-denied", "rights"),
    errors.RecordTooLarge: HttpProblemKind(
        413,
        "record-too-large",
        "Storage does not accept a record of this size",
        "Send less, for example fewer names. The error names the storage limit. The default "
        "limits of Vault and OpenBao are large enough for every request that this server accepts.",
    ),
    errors.WrongStorage: _build_problem_kind_from_runbook(
        503, "wrong-storage", "wrong storage", title="This node can't use its storage"
    ),
    errors.IssuerUnavailable: _build_problem_kind_from_runbook(
        503, "issuer-unavailable", "ca_unavailable", title="The CA is unavailable"
    ),
    errors.RevocationPending: HttpProblemKind(
        503,
        "revocation-pending",
        "The certificate is not revoked yet",
        "Treat the certificate as valid. The server repeats the revocation until the CA confirms it, and shows an "
        "alert until then.",
        "Repeating the request is safe, and asks the CA at once.",
    ),
    errors.OrderInProgress: HttpProblemKind(
        503,
        "order-under-way",
        "The order is still in progress",
        "The order continues in the background, and the certificate appears when the order is done. Repeating the "
        "request does not place a second order.",
        load_runbook_entries()["timeout"].advice,
    ),
    errors.IdentityProviderUnavailable: _build_problem_kind_from_runbook(503, "provider-unavailable", "login provider"),
    errors.NotLeader: _build_problem_kind_from_runbook(
        503, "not-leader", "forwarding", title="No leader could be reached"
    ),
    errors.NoQuorum: _build_problem_kind_from_runbook(503, "no-quorum", "quorum"),
    errors.ClusterNotReady: _build_problem_kind_from_runbook(503, "ring-not-ready", "joining"),
    errors.StateNotCurrent: HttpProblemKind(
        503,
        "state-not-current",
        "This node's data may be outdated",
        "Try again in a few seconds, or use another node. If the error persists, check the Cluster page, "
        "or run 'acme-manager cluster show'.",
    ),
    errors.OutcomeUnknown: HttpProblemKind(
        503,
        "outcome-unknown",
        "It is not known whether the request was carried out",
        "Check whether the change was made, and submit the request again if not. If you were creating a token and it "
        "appears in the list, revoke it: its secret is lost.",
        "Repeating a certificate request is safe: it waits for the running order, or reports the existing certificate.",
    ),
    errors.NodeBusy: HttpProblemKind(
        503,
        "busy",
        "Too many requests are in progress on this node",
        "The request was not processed. Try again in a few seconds.",
    ),
    errors.Unavailable: HttpProblemKind(
        503,
        "unavailable",
        "A service that this server depends on is unavailable",
        "Try again in a minute. If the error persists, an administrator must fix the cause.",
        admin_remedy="Try again in a minute. If the error persists, look for an alert on the Overview page "
        "(`acme-manager status`).",
    ),
    trio.TooSlowError: HttpProblemKind(
        504,
        "too-slow",
        "The request was not completed in time",
        "The request may still finish in the background. Check the result before you submit it again.",
    ),
    RequestEntityTooLarge: HttpProblemKind(
        413,
        "body-too-large",
        "The request body is too large",
        "Send at most 1 MiB. To import a larger file of certificates, run: acme-manager-client report FILE.",
    ),
    RequestTimeout: HttpProblemKind(
        408,
        "body-too-slow",
        "The request body did not arrive in time",
        "Check your network connection, and submit the request again.",
        "The server flag `--server.http-read-timeout` sets the time limit.",
    ),
    MethodNotAllowed: HttpProblemKind(
        405,
        "method-not-allowed",
        "This URL does not support the HTTP method",
        "Go to the Overview page, and start again from there.",
        "The `Allow` header lists the supported methods.",
    ),
    NotFound: HttpProblemKind(
        404,
        "no-such-page",
        # http_server/forwarding/forward.py recognizes other nodes' responses by this title.
        "There is nothing at this address",
        "Check the URL, or go to the Overview page.",
        "`/swagger` lists the API's routes.",
    ),
    Exception: HttpProblemKind(
        500,
        "internal-error",
        "Internal error",
        "An unexpected error occurred. An administrator can find the details in the server's log by the request ID.",
        admin_remedy="An unexpected error occurred. Search the server's log for the request ID.",
    ),
}

_MALFORMED_ORDER_KIND = HttpProblemKind(
    400,
    "issuance-malformed",
    "The CA rejected the request as malformed",
    "Correct the request according to the CA's error.",
)

ALL_PROBLEM_KINDS = (*PROBLEM_KINDS.values(), _MALFORMED_ORDER_KIND)


def get_problem_kind(error: BaseException, defining_files: DefiningFiles | None = None) -> HttpProblemKind:
    """Return the problem kind of an error's class, or of its nearest base class.

    If the error or its cause has its own runbook entry, the remedy comes from that entry.
    """
    if isinstance(error, errors.IssuanceFailed) and error.problem is not None and error.problem.code == "malformed":
        return _MALFORMED_ORDER_KIND
    if isinstance(error, HTTPException) and type(error) not in PROBLEM_KINDS and error.code is not None:
        return replace(PROBLEM_KINDS[errors.InputRejected], status=error.code)  # refused by Quart itself
    kind = next(
        (PROBLEM_KINDS[base] for base in type(error).__mro__ if base in PROBLEM_KINDS), PROBLEM_KINDS[Exception]
    )
    if isinstance(error, errors.QuotaReached):  # programs rely on the type; the message has the advice
        return replace(kind, title="The team's certificate quota is reached", remedy="", admin_remedy="")
    runbook_key = error.runbook_key if isinstance(error, errors.AcmeManagerError) else ""
    # A bare IssuanceFailed may also be about a revocation, which the advice for failed orders does not fit.
    if isinstance(error, errors.DnsFailed | errors.IssuanceFailed) and not isinstance(error, errors.RevocationFailed):
        cause = classify_issuance_error(error)
        runbook_key = cause.runbook_key or ("" if type(error) is errors.IssuanceFailed else cause.name)
    if kind is PROBLEM_KINDS[errors.IssuerUnavailable]:
        runbook_key = runbook_key or "ca_unavailable"
    if runbook_key:
        entry = load_runbook_entries()[runbook_key].with_files(defining_files or NO_FILES)
        return _add_advice(kind, entry)
    return kind
