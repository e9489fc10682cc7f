"""Recognizes particular refusals of an order, to work around them or to add advice.

An error code alone justifies no advice. Each rule here checks its premise, in the request or in the CA's own words.
"""

from __future__ import annotations

import re

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed, IssuerRateLimited, IssuerUnavailable
from acme_manager.common.ports.issuance import OrderRequest
from acme_manager.domain.limits.ca_rate_limits import CaCapabilities
from acme_manager.domain.text.sentences import append_sentence
from acme_manager.server.issuance.responses import CaInternalError, NonAcmeResponse

_REJECTED_NAME_CODES = frozenset({"rejectedIdentifier", "unsupportedIdentifier"})
# Error codes with which CAs reject `replaces`: the certificate has already been replaced, is unknown (RFC 9773 section
# 5), or belongs to another account. Some CAs give no useful code.
_POSSIBLE_REPLACES_ERROR_CODES = frozenset(
    {"about:blank", "alreadyReplaced", "conflict", "malformed", "serverInternal", "unauthorized"}
)
_MENTIONS_LIFETIME = re.compile(r"\b(?:not_?after|validity|lifetime|duration)\b", re.IGNORECASE)
_LIFETIME_ADVICE = "request no lifetime ('days' in the CLI and the API, 'cert_days' in the agent's configuration)"
_STEP_CA_INTERNAL_ERROR = "The server experienced an internal error"
# boulder, ra/ra.go: recheckCAA, and va/caa.go: DoCAA. Only authorizations that are hours old are rechecked.
_FAILED_CAA_RECHECK = re.compile(
    r"rechecking caa: While processing CAA for (?:\*\.)?(\S+): CAA record for \S+ prevents issuance"
)
_FAILED_CAA_RECHECK_SUMMARY = re.compile(r'Rechecking CAA for "\S+" and \d+ more identifiers failed')


def add_order_advice(error: IssuanceFailed, request: OrderRequest, capabilities: CaCapabilities) -> None:
    """Append the setting to change to the error of a refused order, if a setting is known to be at fault."""
    problem = error.problem
    if problem is None or isinstance(error, IssuerRateLimited):
        return
    advice = ""
    if problem.code in _REJECTED_NAME_CODES:
        advice = capabilities.suggest_profile_for_addresses(request.identifiers, request.profile, offered_profiles=())
    elif request.days and _MENTIONS_LIFETIME.search(problem.detail):
        advice = _LIFETIME_ADVICE
    if advice:
        error.args = (append_sentence(error, advice),)


def find_lifetime_rejection(error: IssuerUnavailable, request: OrderRequest) -> IssuanceFailed | None:
    """Return a rejection if a finalization has failed in the way in which step-ca and Caddy refuse a lifetime."""
    if not request.days or _STEP_CA_INTERNAL_ERROR not in str(error):
        return None
    return IssuanceFailed(
        append_sentence(
            error, f"step-ca and Caddy also report this for a lifetime that they don't allow: {_LIFETIME_ADVICE}"
        ),
        AcmeProblemDocument("about:blank", str(error), 500),
    )


def may_be_caused_by_replaces(error: IssuanceFailed | IssuerUnavailable) -> bool:
    """Return whether a failed order may succeed without the ARI field `replaces`."""
    match error:
        case IssuerRateLimited():
            return False
        case IssuanceFailed(problem=AcmeProblemDocument() as problem):
            return problem.code in _POSSIBLE_REPLACES_ERROR_CODES
        case NonAcmeResponse():  # a CA's web framework or firewall may not accept the field
            return error.is_refusal or error.status == 500
    return isinstance(error, CaInternalError)


def list_names_failing_caa_recheck(problem: AcmeProblemDocument) -> frozenset[str]:
    """Return the names, without `*.`, whose reused authorizations the CA has refused because of CAA records."""
    return frozenset(_FAILED_CAA_RECHECK.findall(str(problem)))


def is_caa_recheck_failure_of_unknown_names(problem: AcmeProblemDocument) -> bool:
    """Return True if the CAA recheck of several names has failed, and the CA doesn't list them.

    Boulder lists these names in subproblems, which it drops when it stores the error in the order.
    """
    return not problem.subproblems and _FAILED_CAA_RECHECK_SUMMARY.search(problem.detail) is not None
