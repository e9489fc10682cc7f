"""Converts what a CA sends to our values: problems, orders, authorizations, certificates, renewal windows.

See RFC 8555, RFC 7807 and RFC 9773.

Done here and not by the `acme` library's message classes: they decode tokens on the way, which changes a token whose
base64 has stray bits at its end, and refuse a whole response for a status or an identifier type that they don't know.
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

from acme_manager.domain.encoding import from_json
from acme_manager.domain.keys import read_csr
from acme_manager.domain.order import AcmeStatus, CaOrder
from acme_manager.domain.sizes import shortened_but_links
from acme_manager.errors import AcmeManagerError, IssuanceFailed, IssuerRateLimited, IssuerUnavailable, Problem
from acme_manager.ports.issuance import RenewalInfo

_DEEPEST = 3
_MOST = 100
_LONGEST_TEXT = 2000
_MAY_BE_THE_LIFETIME = frozenset({"malformed", "unauthorized", "about:blank"})
_ADVICE = (
    "the order requests a lifetime, which this CA may not allow: remove 'days' from the request ('cert_days' in the "
    "agent's configuration)"
)
_SILENT = Problem("urn:ietf:params:acme:error:incorrectResponse", "no reason was given")  # ZeroSSL often doesn't

# In plain words, as "caa" or "dnssec" alone doesn't help anyone who needs a certificate.
_MEANINGS = {
    "accountDoesNotExist": "the CA does not know the issuer's ACME account",
    "alreadyRevoked": "the certificate is already revoked",
    "badCSR": "the CA does not accept the CSR (a weak key, or names that differ from the order's)",
    "badPublicKey": "the CA does not accept the key",
    "badSignatureAlgorithm": "the CA does not accept the account key's signature algorithm",
    "caa": "CAA records in DNS do not allow this CA to issue for the name",
    "connection": "the CA could not connect to the domain's server",
    "dns": "the CA could not look up the name in DNS (a public CA uses only public DNS)",
    "dnssec": "the DNSSEC validation of the name failed",
    "externalAccountRequired": "the CA requires External Account Binding (EAB)",
    "incorrectResponse": "the CA did not receive the challenge response that it expected",
    "invalidContact": "the CA does not accept the issuer's contact",
    "invalidProfile": "the CA does not offer the profile",
    "malformed": "the CA could not understand the request",
    "orderNotReady": "the order is not ready to be finalized",
    "rateLimited": "a rate limit of the CA has been reached",
    "rejectedIdentifier": "the CA does not issue for the name (internal names need a private CA)",
    "serverInternal": "the CA has an internal error",
    "tls": "the CA encountered a TLS error at the domain's server",
    "unauthorized": "the CA denied authorization",
    "unsupportedContact": "the CA does not accept this kind of contact",
    "unsupportedIdentifier": "the CA does not issue for this kind of name",
    "userActionRequired": "the CA requires manual action, for example agreeing to new terms",
}


class CaBroken(IssuerUnavailable):
    """The CA has an internal error (500). For some CAs, that is also how they refuse a request."""

    runbook_key = "CA error"


def parse_problem(document: Any, status: int | None = None, depth: int = 0) -> Problem | None:
    """Parse a decoded problem document; return None if it is not one. Never raises, whatever the CA sends."""
    if not isinstance(document, Mapping) or not isinstance(document.get("type") or "", str):
        return None
    if not ({"type", "detail", "title"} & document.keys()):
        return None
    below = document.get("subproblems")
    deeper = below[:_MOST] if isinstance(below, list) and depth < _DEEPEST else []
    parsed = [parse_problem(one, depth=depth + 1) for one in deeper]
    identifier, own_status = document.get("identifier"), document.get("status")
    told = [_worded(document.get("detail")) or _worded(document.get("title"))]
    if _worded(document.get("type")).endswith(":userActionRequired"):
        told.append(_worded(document.get("instance")))  # the page to open (RFC 8555 section 7.3.3)
    return Problem(
        type=_worded(document.get("type")) or "about:blank",
        detail=" ".join(filter(None, told)),
        status=own_status if isinstance(own_status, int) else status,
        identifier=_worded(identifier.get("value")) if isinstance(identifier, Mapping) else "",
        subproblems=tuple(one for one in parsed if one is not None),
    )


def _worded(value: Any) -> str:
    return shortened_but_links(value, _LONGEST_TEXT) if isinstance(value, str) else ""


def read_problem(body: bytes, status: int) -> Problem | None:
    """Read the body of an error response; return None if it is not a problem document."""
    return parse_problem(from_json(body), status)


def in_words(problem: Problem, *, validating: bool = False) -> str:
    """Describe a problem for people: what it means, and what the CA said about each name.

    While `validating` a name, most CAs say `unauthorized` of an answer that was missing or wrong.
    """
    code = "incorrectResponse" if validating and problem.code == "unauthorized" else problem.code
    meaning = _MEANINGS.get(code, "")
    about = f"{problem.identifier}: " if problem.identifier else ""
    said = ": ".join(part for part in (meaning, problem.detail) if part) or problem.type
    return "; ".join([about + said, *(in_words(one, validating=validating) for one in problem.subproblems)])


def blame_lifetime(error: IssuanceFailed | IssuerUnavailable, *, requested: bool) -> None:
    """Add to the error of a refused order that the lifetime may be the cause, if one was requested.

    Many CAs don't let clients choose it, and say `malformed` or no more than that they have an internal error.
    """
    problem = error.problem if isinstance(error, IssuanceFailed) else None
    vague = problem.code in _MAY_BE_THE_LIFETIME if problem else isinstance(error, CaBroken)
    if requested and vague:
        error.args = (f"{error}; {_ADVICE}", *error.args[1:])


def refused_lifetime(error: CaBroken) -> IssuanceFailed:
    """Return the error for a CA that has an internal error whenever it is to issue for the requested lifetime.

    step-ca and Caddy say no more than that, and only once all names are validated.
    """
    return IssuanceFailed(f"{error}; {_ADVICE}", Problem("about:blank", str(error), 500))


def error_for(
    issuer: str, doing: str, status: int, problem: Problem | None, retry_after: float | None, page: str = ""
) -> AcmeManagerError:
    """Return the error to raise for an unsuccessful response. `doing` describes the request: `new order`.

    `page` is what to call a web page that came in place of a problem, mostly from a proxy.
    """
    if problem is None:
        told = f"issuer '{issuer}': {doing}: the CA answered {status}{f' with {page}' if page else ''}"
        if status == 429:
            return IssuerRateLimited(told, None, retry_after)
        return _unavailable(told, status, retry_after) if status >= 500 else IssuanceFailed(told)
    told = f"issuer '{issuer}': {doing}: {in_words(problem)}"
    # With 503, Let's Encrypt says `rateLimited` when it is too busy, whoever asks.
    if status != 503 and (problem.code == "rateLimited" or status == 429):
        return IssuerRateLimited(told, problem, retry_after)
    if status >= 500 and problem.code in {"serverInternal", "about:blank", "rateLimited"}:
        return _unavailable(told, status, retry_after)
    return IssuanceFailed(told, problem)


def _unavailable(told: str, status: int, retry_after: float | None) -> IssuerUnavailable:
    return (CaBroken if status == 500 else IssuerUnavailable)(told, retry_after or 5.0)


Document = Mapping[str, Any]
T = TypeVar("T")
_LONGEST = 20
_LONGEST_URL = 2000
_LINK = re.compile(r'<([^>]*)>\s*;[^,]*?\brel="?(alternate|next)\b"?', re.IGNORECASE)
SHORTEST_PAUSE = 60.0  # seconds; RFC 9773 section 4.3.2 gives both bounds as an example
LONGEST_PAUSE = 86400.0
USUAL_PAUSE = 6 * 3600.0  # if the CA does not say when to ask for renewal information again


class UnreadableResponse(ValueError):
    """A response lacks a field that the RFC requires, or the field has the wrong type."""


class Offer(msgspec.Struct, frozen=True, kw_only=True):
    """A challenge that a CA offers."""

    type: str
    url: str
    token: str
    status: AcmeStatus
    problem: Problem | None = None
    issuers: tuple[str, ...] = ()  # the CA's names in DNS (dns-persist-01)


class Authorization(msgspec.Struct, frozen=True, kw_only=True):
    """An authorization. `name` is without `*.`."""

    url: str
    status: AcmeStatus
    name: str
    type: str
    offers: tuple[Offer, ...]

    @property
    def problem(self) -> Problem | None:
        """Why it failed: what the CA said about the failed challenge."""
        silent = _SILENT if self.status is AcmeStatus.INVALID else None
        return next((offer.problem for offer in self.offers if offer.problem is not None), silent)


def read_order(document: Document, url: str, retry_at: float = 0.0) -> CaOrder:
    """Read an order. Raises UnreadableResponse."""
    return CaOrder(
        url=url,
        status=AcmeStatus(_text(document, "status")),
        authorizations=tuple(_list(document, "authorizations", str)),
        finalize=_text(document, "finalize", default=""),
        certificate=_text(document, "certificate", default=""),
        problem=parse_problem(document.get("error")),
        retry_at=retry_at,
    )


def read_orders_url(document: Document) -> str:
    """Return the URL of an account's list of orders. Raises UnreadableResponse if it has none."""
    return _text(document, "orders")


def read_orders(body: bytes) -> Sequence[str]:
    """Read such a list: the orders' URLs. Raises UnreadableResponse."""
    found = from_json(body)
    if isinstance(found, list):  # step-ca and Caddy
        found = {"orders": found}
    if not isinstance(found, dict):
        raise UnreadableResponse("the response is not a list of orders")
    return _list(found, "orders", str)


def read_names(document: Document) -> frozenset[tuple[str, str]]:
    """Return the types and values of an order's identifiers. Raises UnreadableResponse."""
    return frozenset((_text(one, "type"), _text(one, "value").lower()) for one in _list(document, "identifiers", dict))


def read_authorization(document: Document, url: str) -> Authorization:
    """Read an authorization. Raises UnreadableResponse."""
    identifier = document.get("identifier")
    if not isinstance(identifier, Mapping):
        raise UnreadableResponse("'identifier' is missing")
    return Authorization(
        url=url,
        status=AcmeStatus(_text(document, "status")),
        name=_text(identifier, "value").removeprefix("*."),
        type=_text(identifier, "type"),
        offers=tuple(map(read_offer, _list(document, "challenges", dict))),
    )


def read_identities(found: Any) -> tuple[str, ...]:
    """Read a directory's `caaIdentities`; invalid values are ignored."""
    return tuple(one for one in found if isinstance(one, str)) if isinstance(found, list | tuple) else ()


def read_profiles(found: Any) -> dict[str, str]:
    """Read a directory's `profiles`, by name; invalid values are ignored."""
    items = found.items() if isinstance(found, Mapping) else ()
    return {name: text if isinstance(text, str) else "" for name, text in items}


def read_offer(document: Document) -> Offer:
    """Read a challenge. Raises UnreadableResponse."""
    return Offer(
        type=_text(document, "type"),
        url=_text(document, "url", default=""),
        token=_text(document, "token", default=""),
        status=AcmeStatus(_text(document, "status", default="pending")),
        problem=parse_problem(document.get("error")),
        # Later revisions of draft-ietf-acme-dns-persist renamed the member.
        issuers=read_identities(document.get("issuer-domain-names") or document.get("issuerDomainNames")),
    )


def _text(document: Document, name: str, default: str | None = None) -> str:
    value = default if document.get(name) is None else document[name]  # CAs in Java write what is missing as null
    if not isinstance(value, str):
        raise UnreadableResponse(f"'{name}' is not a string")
    return value


def _list(document: Document, name: str, kind: type[T]) -> Sequence[T]:
    value = document.get(name) or []  # CAs in Go write an empty list as null
    if not isinstance(value, list) or not all(isinstance(one, kind) for one in value):
        raise UnreadableResponse(f"'{name}' is not a list of {'strings' if kind is str else 'objects'}")
    return value


def read_chain(pem: bytes, csr: bytes) -> str:
    """Return the chain as clean PEM, without any text between the blocks. Raises ValueError.

    The leaf, which has the key of the CSR, comes first, and each certificate is followed by its issuer's, whatever the
    CA's order. Certificates that belong to neither stay, at the end.
    """
    left = x509.load_pem_x509_certificates(pem)
    if len(left) > _LONGEST:
        raise ValueError(f"a chain of {len(left)} certificates is too long")
    key = read_csr(csr).public_key()
    following: x509.Certificate | None = next((one for one in left if one.public_key() == key), left[0])
    ordered = []
    while following is not None:
        ordered.append(following)
        left.remove(following)
        issuer = following.issuer
        following = next((one for one in left if one.subject == issuer), None)
    return "".join(one.public_bytes(Encoding.PEM).decode() for one in (*ordered, *left))


def missing_issuer(chain: str) -> x509.Name | None:
    """Return the issuer of a chain's leaf if its certificate is not in the chain."""
    leaf, *others = x509.load_pem_x509_certificates(chain.encode())
    return None if leaf.issuer in {one.subject for one in (leaf, *others)} else leaf.issuer


def root_name(chain: str) -> str:
    """Return the common name of the issuer of a chain's topmost certificate."""
    top = x509.load_pem_x509_certificates(chain.encode())[-1]
    return "".join(str(part.value) for part in top.issuer.get_attributes_for_oid(NameOID.COMMON_NAME)[:1])


def linked(relation: str, links: Iterable[str]) -> Sequence[str]:
    """Return the URLs in Link headers with that relation: `alternate` for other chains, `next` for more orders."""
    return [url for link in links for url, found in _LINK.findall(link) if found.lower() == relation]


def read_renewal_info(document: Document, retry_after: float | None) -> RenewalInfo:
    """Read renewal information (RFC 9773 section 4.2). `retry_after` is that header in seconds, None if it is missing.

    Raises UnreadableResponse, also for a window that ends before it starts.
    """
    window = document.get("suggestedWindow")
    if not isinstance(window, Mapping):
        raise UnreadableResponse("'suggestedWindow' is not an object")
    start, end = _instant(window, "start"), _instant(window, "end")
    if end <= start:
        raise UnreadableResponse(
            f"'suggestedWindow' ends at {end.isoformat()}, not after its start at {start.isoformat()}"
        )
    pause = USUAL_PAUSE if retry_after is None else retry_after
    return RenewalInfo(
        start=start,
        end=end,
        explanation=_explanation(document.get("explanationURL")),
        ask_again=min(max(pause, SHORTEST_PAUSE), LONGEST_PAUSE),
    )


def _instant(window: Document, name: str) -> datetime:
    text = window.get(name)
    where = f"'suggestedWindow.{name}'"
    if not isinstance(text, str):
        raise UnreadableResponse(f"{where} is not a string")
    try:
        found = datetime.fromisoformat(text.upper())  # RFC 3339 allows a lower-case t and z
        if found.tzinfo is not None:
            return found.astimezone(UTC)
    except (ValueError, OverflowError) as error:
        raise UnreadableResponse(f"{where} is '{text[:50]}', which is not an RFC 3339 time") from error
    raise UnreadableResponse(f"{where} is '{text[:50]}', without an offset from UTC")


def _explanation(url: object) -> str:
    """Return the URL of the CA's explanation. It is shown as a link, so only web addresses are accepted."""
    return url if isinstance(url, str) and url.startswith(("https://", "http://")) and len(url) <= _LONGEST_URL else ""
