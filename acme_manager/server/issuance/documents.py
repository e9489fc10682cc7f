"""Parses a CA's responses: problems, orders, authorizations, certificate chains and renewal windows.

See RFC 8555, RFC 7807 and RFC 9773.

The `acme` library's message classes are not used here. They decode tokens, which changes a token whose base64 has stray
bits at its end, and they reject a whole response for an unknown status or identifier type.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, TypeVar

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from acme_manager.common.errors import AcmeProblemDocument
from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.domain.certificates.keys import load_der_csr
from acme_manager.domain.limits.sizes import truncate_keeping_final_link
from acme_manager.domain.orders.order import AcmeStatus, CaOrder
from acme_manager.domain.text.encoding import parse_json_or_none

_MAX_SUBPROBLEM_DEPTH = 3
_MAX_SUBPROBLEMS = 100
_MAX_TEXT_LENGTH = 2000
_FAILED_STATUSES = frozenset({AcmeStatus.INVALID, AcmeStatus.DEACTIVATED, AcmeStatus.EXPIRED, AcmeStatus.REVOKED})
# step-ca sends only the generic text of the code, which suggests that its policy forbids the name.
_STEP_CA_MISMATCH_DETAIL = "The server will not issue certificates for the identifier"
_STEP_CA_MISMATCH_EXPLANATION = (
    "step-ca and Caddy report this for a response that does not match the challenge, such as a default page or an old "
    "TXT record"
)
# For a failed authorization without an error, as ZeroSSL often sends it.
_UNEXPLAINED_FAILURE = AcmeProblemDocument(
    "urn:ietf:params:acme:error:incorrectResponse", "the validation failed, and the CA gave no reason"
)


def parse_problem(document: Any, status: int | None = None, depth: int = 0) -> AcmeProblemDocument | None:
    """Parse a decoded problem document, or return None if the value is none. Never raises, whatever the CA sends."""
    if not isinstance(document, Mapping) or not isinstance(document.get("type") or "", str):
        return None
    if not ({"type", "detail", "title"} & document.keys()):
        return None
    raw_subproblems = document.get("subproblems")
    limited_subproblems = (
        raw_subproblems[:_MAX_SUBPROBLEMS]
        if isinstance(raw_subproblems, list) and depth < _MAX_SUBPROBLEM_DEPTH
        else []
    )
    subproblems = [parse_problem(subproblem, depth=depth + 1) for subproblem in limited_subproblems]
    identifier = document.get("identifier")
    document_status = document.get("status")
    detail_parts = [_truncate_text_field(document.get("detail")) or _truncate_text_field(document.get("title"))]
    if _truncate_text_field(document.get("type")).endswith(":userActionRequired"):
        detail_parts.append(_truncate_text_field(document.get("instance")))  # the page to open (RFC 8555 section 7.3.3)
    return AcmeProblemDocument(
        type=_truncate_text_field(document.get("type")) or "about:blank",
        detail=" ".join(filter(None, detail_parts)),
        status=document_status if isinstance(document_status, int) else status,
        identifier=_truncate_text_field(identifier.get("value")) if isinstance(identifier, Mapping) else "",
        subproblems=tuple(subproblem for subproblem in subproblems if subproblem is not None),
    )


def _truncate_text_field(value: Any) -> str:
    return truncate_keeping_final_link(value, _MAX_TEXT_LENGTH) if isinstance(value, str) else ""


def format_problem(problem: AcmeProblemDocument, *, validating: bool = False) -> str:
    """Return the CA's own sentences, for the problem and for each name. Set `validating` for a challenge's error.

    Error codes are not paraphrased, because CAs use each code for many unrelated errors.
    """
    message = problem.detail or f"the CA reports the error '{problem.code}'"
    if validating and problem.detail == _STEP_CA_MISMATCH_DETAIL:
        message += f" ({_STEP_CA_MISMATCH_EXPLANATION})"
    prefix = f"{problem.identifier}: " if problem.identifier else ""
    subproblem_messages = [format_problem(subproblem, validating=validating) for subproblem in problem.subproblems]
    return "; ".join([prefix + message, *subproblem_messages])


Document = Mapping[str, Any]
T = TypeVar("T")
_MAX_CHAIN_CERTIFICATES = 20
_MAX_URL_LENGTH = 2000
_LINK_HEADER_PATTERN = re.compile(r'<([^>]*)>\s*;[^,]*?\brel="?(alternate|next)\b"?', re.IGNORECASE)
MIN_ARI_POLL_SECONDS = 60.0  # RFC 9773 section 4.3.2 gives both bounds as an example
MAX_ARI_POLL_SECONDS = 86400.0
DEFAULT_ARI_POLL_SECONDS = 6 * 3600.0  # if the CA sends no Retry-After with renewal information


class UnreadableResponse(ValueError):
    """A response lacks a field that the RFC requires, or the field has the wrong type."""


class OfferedChallenge(msgspec.Struct, frozen=True, kw_only=True):
    """A challenge that a CA offers in an authorization."""

    type: str
    url: str
    token: str
    status: AcmeStatus
    problem: AcmeProblemDocument | None = None
    issuers: tuple[str, ...] = ()  # the CA's issuer domain names (dns-persist-01)

    @property
    def final_problem(self) -> AcmeProblemDocument | None:
        """The CA's error if the challenge is invalid, which no retry can change."""
        if self.status is not AcmeStatus.INVALID:
            return None
        return self.problem or _UNEXPLAINED_FAILURE


class CaAuthorization(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME authorization, as received from a CA. `name` has no `*.` prefix."""

    url: str
    status: AcmeStatus
    name: str
    type: str
    offered_challenges: tuple[OfferedChallenge, ...]

    @property
    def problem(self) -> AcmeProblemDocument | None:
        """The error of the CA's last validation attempt, with the name; None if no attempt has failed."""
        if self.status is AcmeStatus.VALID:
            return None  # some CAs keep the error of an earlier attempt
        problems = [offer.problem for offer in self.offered_challenges if offer.problem is not None]
        if AcmeStatus.INVALID in {self.status, *(offer.status for offer in self.offered_challenges)}:
            problems.append(_UNEXPLAINED_FAILURE)
        return replace(problems[0], identifier=self.name) if problems else None

    def has_failed(self, challenge_type: str) -> bool:
        """Return whether no challenge of this type can validate the name any more.

        step-ca leaves the authorization and its order pending for a day after the challenge has become invalid.
        """
        if self.status is AcmeStatus.PENDING:
            return any(offer.final_problem for offer in self.offered_challenges if offer.type == challenge_type)
        return self.status in _FAILED_STATUSES


def parse_order(document: Document, url: str, retry_at: float = 0.0) -> CaOrder:
    """Parse an ACME order object. Raises UnreadableResponse."""
    return CaOrder(
        url=url,
        status=AcmeStatus(_get_string_field(document, "status")),
        authorizations=tuple(_get_list_field(document, "authorizations", str)),
        finalize=_get_string_field(document, "finalize", default=""),
        certificate=_get_string_field(document, "certificate", default=""),
        problem=parse_problem(document.get("error")),
        retry_at=retry_at,
    )


def parse_orders_url(document: Document) -> str:
    """Return the URL of an account's order list. Raises UnreadableResponse if the account object has none."""
    return _get_string_field(document, "orders")


def parse_order_urls(body: bytes) -> Sequence[str]:
    """Return the order URLs on one page of an account's order list. Raises UnreadableResponse."""
    document = parse_json_or_none(body)
    if isinstance(document, list):  # step-ca and Caddy
        document = {"orders": document}
    if not isinstance(document, dict):
        raise UnreadableResponse("the response is not a list of orders")
    return _get_list_field(document, "orders", str)


def parse_order_identifiers(document: Document) -> frozenset[tuple[str, str]]:
    """Return the types and values of an order's identifiers. Raises UnreadableResponse."""
    return frozenset(
        (_get_string_field(identifier, "type"), _get_string_field(identifier, "value").lower())
        for identifier in _get_list_field(document, "identifiers", dict)
    )


def parse_authorization(document: Document, url: str) -> CaAuthorization:
    """Parse an ACME authorization object. Raises UnreadableResponse."""
    identifier = document.get("identifier")
    if not isinstance(identifier, Mapping):
        raise UnreadableResponse("'identifier' is missing")
    return CaAuthorization(
        url=url,
        status=AcmeStatus(_get_string_field(document, "status")),
        name=_get_string_field(identifier, "value").removeprefix("*."),
        type=_get_string_field(identifier, "type"),
        offered_challenges=tuple(map(parse_offered_challenge, _get_list_field(document, "challenges", dict))),
    )


def parse_caa_identities(value: Any) -> tuple[str, ...]:
    """Parse a directory's `caaIdentities`, ignoring invalid values."""
    if not isinstance(value, list | tuple):
        return ()
    return tuple(identity for identity in value if isinstance(identity, str))


def parse_directory_profiles(value: Any) -> dict[str, str]:
    """Return the descriptions of a directory's `profiles` by name, ignoring invalid values."""
    items = value.items() if isinstance(value, Mapping) else ()
    return {name: text if isinstance(text, str) else "" for name, text in items}


def parse_offered_challenge(document: Document) -> OfferedChallenge:
    """Parse an ACME challenge object. Raises UnreadableResponse."""
    return OfferedChallenge(
        type=_get_string_field(document, "type"),
        url=_get_string_field(document, "url", default=""),
        token=_get_string_field(document, "token", default=""),
        status=AcmeStatus(_get_string_field(document, "status", default="pending")),
        problem=parse_problem(document.get("error")),
        # Later revisions of draft-ietf-acme-dns-persist renamed the member.
        issuers=parse_caa_identities(document.get("issuer-domain-names") or document.get("issuerDomainNames")),
    )


def _get_string_field(document: Document, name: str, default: str | None = None) -> str:
    value = default if document.get(name) is None else document[name]  # CAs written in Java send missing fields as null
    if not isinstance(value, str):
        raise UnreadableResponse(f"'{name}' is not a string")
    return value


def _get_list_field(document: Document, name: str, item_type: type[T]) -> Sequence[T]:
    value = document.get(name) or []  # CAs written in Go send an empty list as null
    if not isinstance(value, list) or not all(isinstance(item, item_type) for item in value):
        raise UnreadableResponse(f"'{name}' is not a list of {'strings' if item_type is str else 'objects'}")
    return value


def normalize_chain(pem: bytes, csr: bytes) -> str:
    """Return the chain as sorted PEM, without any text between the blocks. Raises ValueError.

    The leaf, which has the key of the CSR, comes first, and each certificate is followed by its issuer, in whatever
    order the CA sent them. Unrelated certificates are kept at the end.
    """
    remaining = x509.load_pem_x509_certificates(pem)
    if len(remaining) > _MAX_CHAIN_CERTIFICATES:
        raise ValueError(f"a chain of {len(remaining)} certificates is too long")
    key = load_der_csr(csr).public_key()
    current: x509.Certificate | None = next(
        (candidate for candidate in remaining if candidate.public_key() == key), remaining[0]
    )
    ordered = []
    while current is not None:
        ordered.append(current)
        remaining.remove(current)
        issuer = current.issuer
        current = next((candidate for candidate in remaining if candidate.subject == issuer), None)
    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in (*ordered, *remaining))


def get_root_common_name(chain: str) -> str:
    """Return the common name of the issuer of a chain's topmost certificate."""
    top = x509.load_pem_x509_certificates(chain.encode())[-1]
    return "".join(str(part.value) for part in top.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)[:1])


def extract_link_urls(relation: str, link_headers: Iterable[str]) -> Sequence[str]:
    """Return the URLs in Link headers with that relation: `alternate` for other chains, `next` for more orders."""
    return [
        url
        for link in link_headers
        for url, link_relation in _LINK_HEADER_PATTERN.findall(link)
        if link_relation.lower() == relation
    ]


def parse_renewal_info(document: Document, retry_after: float | None) -> RenewalInfo:
    """Parse renewal information (RFC 9773 section 4.2).

    `retry_after` is the Retry-After header in seconds, or None if it is missing. Raises UnreadableResponse, also for a
    window that ends before it starts.
    """
    window = document.get("suggestedWindow")
    if not isinstance(window, Mapping):
        raise UnreadableResponse("'suggestedWindow' is not an object")
    start = _parse_window_time(window, "start")
    end = _parse_window_time(window, "end")
    if end <= start:
        raise UnreadableResponse(
            f"'suggestedWindow' ends at {end.isoformat()}, not after its start at {start.isoformat()}"
        )
    poll_seconds = DEFAULT_ARI_POLL_SECONDS if retry_after is None else retry_after
    return RenewalInfo(
        start=start,
        end=end,
        explanation=_sanitize_explanation_url(document.get("explanationURL")),
        ask_again=min(max(poll_seconds, MIN_ARI_POLL_SECONDS), MAX_ARI_POLL_SECONDS),
    )


def _parse_window_time(window: Document, name: str) -> datetime:
    text = window.get(name)
    field_name = f"'suggestedWindow.{name}'"
    if not isinstance(text, str):
        raise UnreadableResponse(f"{field_name} is not a string")
    try:
        parsed = datetime.fromisoformat(text.upper())  # RFC 3339 allows a lower-case t and z
        if parsed.tzinfo is not None:
            return parsed.astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise UnreadableResponse(f"{field_name} is '{text[:50]}', which is not an RFC 3339 time") from error
    raise UnreadableResponse(f"{field_name} is '{text[:50]}', without an offset from UTC")


def _sanitize_explanation_url(url: object) -> str:
    """Return the CA's explanation URL, or "". The UI shows it as a link, so only http and https are accepted."""
    return (
        url if isinstance(url, str) and url.startswith(("https://", "http://")) and len(url) <= _MAX_URL_LENGTH else ""
    )
