"""The current request, with what Quart does not know: who sent it from where, and which credentials it contains."""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from typing import Any, ClassVar, cast
from urllib.parse import urlsplit

from quart import Response, current_app
from quart import request as proxy
from quart_trio.wrappers import TrioRequest
from werkzeug.local import LocalProxy

from acme_manager.domain.audit import actor_name
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.crl_location import CRL_PATH
from acme_manager.domain.throttle import address_in
from acme_manager.domain.token import split_bearer
from acme_manager.errors import ApprovalPending, NotAuthenticated
from acme_manager.ports.cluster import Cluster
from acme_manager.services.access.tokens import Tokens
from acme_manager.services.wiring import Services

BEARER_CHALLENGE = 'Bearer realm="acme-manager"'
API_KEY_CHALLENGE = 'ApiKey realm="acme-manager", header="X-API-Key"'
CHALLENGES = "/.well-known/acme-challenge/"  # where CAs come without TLS (RFC 8555 section 8.3)
PATHS_WITHOUT_TLS = (CHALLENGES, CRL_PATH)  # fetching a CRL over TLS would need a CRL first (RFC 5280 section 8)
PREFIX = "X-Acme-Manager-"
HOP = PREFIX + "Hop"  # the node that has forwarded a request
# Extensions in the scope of a request:
NEEDS_TLS = "acme_manager.needs_tls"  # it has come without TLS where there has to be
NO_ROOM = "acme_manager.no_room"  # its connection is one too many
_MARK = "[a credential]"
_COMPRESSED = re.compile("-(gzip|br|zstd|deflate)$")  # as Apache and Caddy mark a tag; nginx and HAProxy use `W/`
_HTTP_1_0 = "1.0"  # which nginx speaks unless told otherwise, and hardly any client
_BY_PROXIES = re.compile(r"Via|Forwarded|X-Forwarded-.+|X-Real-IP", re.IGNORECASE)
_SHORTEST = 8  # characters; anything shorter is not a valid credential


class ApiRequest(TrioRequest):
    """A request, with what becomes known about it while it is served."""

    # None of our blueprints has its own hooks, and Quart would look for them four times per request.
    blueprint = None
    blueprints: ClassVar[list[str]] = []

    request_id: str = ""
    owner: str = ""  # the token's username, once it is authenticated
    actor: str = ""  # the caller in the audit log, once known: `token <id>`, `API key`, `oidc <subject>`
    purpose: str = ""  # of the caller's token or API key
    renewal_due: bool = False  # whether the caller should renew its token
    action: str | None = ""  # the audit log's action if it is not that of the route; None: not recorded
    audited: str = ""  # the audit log's object if it is not in `names`: the ID of a token or operation, a node's name
    changed: str = ""  # what it changes, for the audit log
    begun: bool = False  # whether what it asks for goes on after the response: the audit log then has status 202
    for_anybody: bool = False  # whether strangers can do that: the audit log counts such requests
    failure: str = ""  # why it was refused or failed
    names: Mapping[str, str] = {}  # the certificate that it is about, for problem documents
    credentials: tuple[str, ...] | None = None  # those in it, once somebody needs to know (api/request.py)
    ignored: str = ""  # the unknown keys of its body
    waited: float = 0.0  # seconds that the caller asked us to wait: not part of the response time
    passed_to: str = ""  # the node that it was forwarded to
    counts_for: str = ""  # the owner in whose share it is (api/capacity.py)
    challenge: str = BEARER_CHALLENGE  # how to authenticate for this route (RFC 9110 section 11.6.1)

    @property
    def who(self) -> str:
        """Who sent it: all administrators with an API key are one `actor`."""
        return actor_name(self.actor, self.purpose)

    def is_marked(self, extension: str) -> bool:
        """Return whether the listener has something to say about its connection."""
        return extension in self.scope.get("extensions", ())

    @property
    def is_proxied(self) -> bool:
        """Whether a proxy has said that it is in between."""
        return self.http_version == _HTTP_1_0 or any(map(_BY_PROXIES.fullmatch, self.headers.keys()))

    def may_be_below_path(self, external_url: str) -> bool:
        """Return whether a proxy in between may have removed the beginning of its path.

        `external_url` is where browsers find the server, if that is configured.
        """
        return self.is_proxied and not (external_url and not urlsplit(external_url).path)

    @property
    def scheme_outside(self) -> str:
        """What the client speaks to the first proxy, as the header says. Each proxy may add a word, and anyone."""
        return self.headers.get("X-Forwarded-Proto", "").partition(",")[0].strip().lower()

    @property
    def versions(self) -> Container[str] | None:
        """The versions in `If-Match`, one of which the caller wants to change; None if it is missing.

        A proxy that compresses marks the tags of what passes, and clients send them back like that. Ours name what is
        stored, not the bytes of a response.
        """
        tags = self.if_match
        if "If-Match" not in self.headers or tags.star_tag:
            return tags if tags.star_tag else None
        return {_COMPRESSED.sub("", tag) for tag in tags.as_set(include_weak=True)}

    async def content(self) -> bytes:
        """Return its body. Raises HTTPException if that is too large, or does not arrive in time."""
        return cast("bytes", await self.get_data(as_text=False))

    def note_change(self, words: str) -> None:
        """Have the audit log say what the request changes."""
        self.changed = words

    def note_pending_approval(self, pending: ApprovalPending, *, always: bool = False) -> None:
        """Have the audit log record an approval request instead of a refusal.

        Programs retry until they have the approval, so a retry is only recorded with `always`.
        """
        self.action = "approval.request" if pending.new_names or always else None
        self.changed = " ".join(pending.new_names or [pending.name])
        self.begun = True
        self.failure = ""


def current_request() -> ApiRequest:
    """Return the request that this task is serving."""
    # Itself: a proxy costs more with each use. The method is documented, and exists in each version of Quart.
    return cast("LocalProxy[ApiRequest]", proxy)._get_current_object()  # noqa: SLF001


def services() -> Services:
    """Return the services of the application that is serving the request."""
    return cast("Services", current_app.extensions["acme_manager"])


def is_browser() -> bool:
    """Return whether `Accept` asks for a page (`text/html`); programs ask for JSON, for anything or for nothing."""
    accept = current_request().headers.get("Accept", "")
    return "text/html" in accept and "application/json" not in accept


def lead_to(page: str) -> Response:
    """Redirect a browser to a page. The address is relative, so that it works below any path prefix."""
    return Response(b"", 303, headers={"Location": page, "Vary": "Accept"})


def without_credentials(text: str, request: ApiRequest, tokens: Tokens) -> str:
    """Return a text about a request without the credentials that the request has anywhere."""
    if request.credentials is None:
        found = {*_in_headers(request), *filter(tokens.is_credential, _among_names(request))}
        request.credentials = tuple(sorted((one for one in found if len(one) >= _SHORTEST), key=len, reverse=True))
    for one in request.credentials:
        text = text.replace(one, _MARK)
    return text


def _in_headers(request: ApiRequest) -> Iterator[str]:
    yield request.headers.get("X-API-Key", "")
    bearer = request.headers.get("Authorization", "").rpartition(" ")[2]
    yield bearer
    try:
        yield split_bearer(bearer)[1]
    except NotAuthenticated:
        return


def _among_names(request: ApiRequest) -> Iterator[str]:
    queried = (value for _, value in request.args.items(multi=True))
    texts = (*request.path.split("/"), *queried, request.audited, *request.names.values())
    return (one for one in texts if len(one) >= _SHORTEST)


def sender_of(request: ApiRequest, cluster: Cluster) -> dict[str, Any]:
    """Return what the audit log says about who has sent a request."""
    source, forwarded_for = where_from(request, cluster)
    return {
        "actor": request.actor,
        "purpose": request.purpose,
        "source": source,
        "forwarded_for": forwarded_for,
        "request_id": request.request_id,
    }


def where_from(request: ApiRequest, cluster: Cluster) -> tuple[str, str]:
    """Return the address that a request came from, and the addresses in its headers, which anyone can forge.

    If another of our nodes forwarded the request, it came from where that node says.
    """
    client = request.scope.get("client")
    peer = str(client[0]) if client else ""
    said = request.headers.getlist("X-Forwarded-For") or request.headers.getlist("X-Real-Ip")
    before = [one.strip() for line in said for one in line.split(",")]
    if before and _is_ours(request.headers.get(HOP, ""), peer, cluster):
        peer = before.pop()
    return peer, ", ".join(before)


def current_source() -> tuple[str, str]:
    """Return the address that a request came from, and the last one in its headers: whose wrong credentials count."""
    peer, before = where_from(current_request(), services().cluster)
    return peer, str(address_in(before.rpartition(",")[2].strip()))[:64]


def current_place() -> str:
    """Return where the sender of the current request is, for people: hosts behind a proxy are not one."""
    address, forwarded_for = current_source()
    return f"{forwarded_for} via {address}" if forwarded_for else address


def note_fetch(id: CertificateId, by: str) -> None:
    """Record that the sender of the current request gets that certificate."""
    user_agent = current_request().headers.get("User-Agent", "")
    services().fetches.note(id, by=by, address=current_place(), user_agent=user_agent)


def _is_ours(name: str, peer: str, cluster: Cluster) -> bool:
    return bool(name and peer) and any(
        member["name"] == name and address_in(member["address"]) == address_in(peer)
        for member in cluster.members()
        if "address" in member
    )
