"""Decides whether an HTTP response comes from an ACME server, and converts a failed response to an error.

Only an ACME problem document is the CA's verdict on a request. Firewalls, proxies and login portals answer at the CA's
address too, with any status and any body. Such a response means that the CA was not reached.
"""

from __future__ import annotations

from acme_manager.common.errors import (
    AcmeDirectoryUnavailable,
    AcmeProblemDocument,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.orders.order import AcmeStatus
from acme_manager.domain.text.encoding import parse_json_object_or_none
from acme_manager.domain.text.sentences import append_sentence
from acme_manager.server.issuance.documents import format_problem, parse_problem
from acme_manager.server.issuance.transport import CaResponse

_ACME_ERROR_NAMESPACES = ("urn:ietf:params:acme:error:", "urn:acme:error:")  # of RFC 8555, and of its drafts
_DEFAULT_RETRY_SECONDS = 5.0
# Vault and OpenBao report these configuration errors as internal errors. The keys are parts of their messages.
_VAULT_CONFIGURATION_ADVICE = {
    "role not allowed by ACME policy": "add the role to 'allowed_roles' in the PKI engine's config/acme",
    "issuer not allowed by ACME policy": "add the PKI issuer to 'allowed_issuers' in the PKI engine's config/acme",
    "directory not allowed by ACME policy": "change 'default_directory_policy' in the PKI engine's config/acme",
    "NoStore is set to true": "set 'no_store=false' on the PKI engine's role",
}


class NonAcmeResponse(IssuerUnavailable):
    """The response is neither the requested ACME resource nor an ACME problem document."""

    runbook_key = "not ACME"

    def __init__(self, issuer: str, action: str, response: CaResponse, defect: str = "") -> None:
        message = f"issuer '{issuer}': {action}: no ACME response from {response.url}: {_describe_response(response)}"
        super().__init__(f"{message}, {defect}" if defect else message, response.retry_after or _DEFAULT_RETRY_SECONDS)
        self.status = response.status

    @property
    def is_refusal(self) -> bool:
        """Whether the status refuses this request, rather than reporting an overload or an outage."""
        return 300 <= self.status < 500 and self.status != 429


class CaServerError(IssuerUnavailable):
    """The CA itself reports that it is overloaded or failing."""

    runbook_key = "CA error"


class CaInternalError(CaServerError):
    """The CA answered with HTTP 500. Some CAs also use this status to reject a request."""


class CaDirectoryForbidden(AcmeDirectoryUnavailable):
    """The CA's configuration does not allow the directory in the issuer's `ca_dir_url`."""

    runbook_key = "CA directory"


class CaResourceNotFound(IssuanceFailed):
    """The CA does not find a resource, which a lagging replica also says about a resource that exists."""


def find_acme_problem(response: CaResponse) -> AcmeProblemDocument | None:
    """Return the CA's problem document in a failed response, or None if there is none.

    API gateways send problem documents too (RFC 9457). A CA may use error types of its own (RFC 8555 section 6.7), so
    such a type counts if the response has a nonce.
    """
    problem = None if response.ok else parse_problem(parse_json_object_or_none(response.body), response.status)
    if problem is not None and (problem.type.startswith(_ACME_ERROR_NAMESPACES) or response.has_nonce):
        return problem
    return None


def is_acme_success(response: CaResponse) -> bool:
    """Return whether an ACME server has accepted a signed request.

    The status is no proof, and a revocation or a key change returns nothing else but the nonce that RFC 8555 section
    6.5 requires. A CA that omits the nonce is recognized by the resource that it returns.
    """
    if not response.ok:
        return False
    if response.has_nonce or b"-----BEGIN CERTIFICATE-----" in response.body:
        return True
    document = parse_json_object_or_none(response.body) or {}
    return AcmeStatus(str(document.get("status"))) is not AcmeStatus.UNKNOWN


def build_response_error(issuer: str, action: str, response: CaResponse) -> IssuanceFailed | IssuerUnavailable:
    """Return the error for a response that is not the requested resource. `action` is, for example, `new order`."""
    status = response.status
    retry_seconds = response.retry_after or _DEFAULT_RETRY_SECONDS
    problem = find_acme_problem(response)
    if problem is None:
        if status == 500 and response.has_nonce:  # step-ca, for an account that it does not know
            return CaInternalError(f"issuer '{issuer}': {action}: the CA answered 500 without a reason", retry_seconds)
        return NonAcmeResponse(issuer, action, response)
    message = f"issuer '{issuer}': {action}: {format_problem(problem)}"
    # Let's Encrypt sends `rateLimited` with 503 when it is overloaded, regardless of the account.
    if status != 503 and (problem.code == "rateLimited" or status == 429):
        return IssuerRateLimited(message, problem, response.retry_after)
    if status >= 500 and problem.code in {"serverInternal", "about:blank", "rateLimited"}:
        for detail, advice in _VAULT_CONFIGURATION_ADVICE.items():
            if detail in problem.detail:
                return CaDirectoryForbidden(append_sentence(message, advice), retry_seconds)
        if response.retry_after:
            message += f" (the CA asks to wait {response.retry_after:.0f} s)"
        return CaInternalError(message, retry_seconds) if status == 500 else CaServerError(message, retry_seconds)
    return CaResourceNotFound(message, problem) if status in {404, 410} else IssuanceFailed(message, problem)


def _describe_response(response: CaResponse) -> str:
    status = f"HTTP {response.status}"
    if 300 <= response.status < 400 and response.location:
        return f"{status} redirects to {response.location}, and redirects are not followed"
    if response.page_description:
        return f"{status} with {response.page_description}"
    foreign_problem = parse_problem(parse_json_object_or_none(response.body))
    if foreign_problem is not None and foreign_problem.detail:
        return f"{status} with the message '{foreign_problem.detail}'"
    return status
