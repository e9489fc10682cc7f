"""The current request, extended with its sender, its source address and the credentials that it contains."""

from __future__ import annotations

import enum
import re
from collections.abc import Container, Iterator, Mapping
from typing import Any, ClassVar, cast
from urllib.parse import urlsplit

import trio
from quart import Quart, Response, current_app
from quart import request as proxy
from quart_trio.wrappers import TrioRequest
from werkzeug.local import LocalProxy

from acme_manager.common.errors import ApprovalPending, NodeBusy, NotAuthenticated, StorageUnavailable, Unavailable
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from acme_manager.common.ports.cluster import Cluster
from acme_manager.domain.access.origin import API_KEY_ACTOR, CredentialOrigin
from acme_manager.domain.access.throttle import normalize_client_address
from acme_manager.domain.access.token import Token, decode_bearer_token
from acme_manager.domain.audit.entries import AuditOrigin, format_actor_name
from acme_manager.domain.audit.sanitize import sanitize_audit_text
from acme_manager.domain.audit.subjects import AuditSubject, get_subject_ref
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.deployments.downloads import MAX_PLACE_CHARACTERS, UNNAMED_PLACE_PREFIX, build_key_copy
from acme_manager.domain.private_ca.crl_location import CRL_PATH
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.activity.fetches import MANUAL_DOWNLOAD_PROGRAM, product_from_user_agent
from acme_manager.server.services.audit.change import AuditedChange
from acme_manager.server.services.audit.subjects import AuditSubjects
from acme_manager.server.services.wiring import Services

BEARER_CHALLENGE = 'Bearer realm="acme-manager"'
API_KEY_CHALLENGE = 'ApiKey realm="acme-manager", header="X-API-Key"'
# Fetching a CRL over TLS would need a CRL first (RFC 5280 section 8).
PATHS_WITHOUT_TLS = (
    ACME_CHALLENGE_PATH,
    CRL_PATH,
)
INTERNAL_HEADER_PREFIX = "X-Acme-Manager-"
HOP_HEADER = INTERNAL_HEADER_PREFIX + "Hop"  # the node that has forwarded a request
CLIENT_HOST_HEADER = INTERNAL_HEADER_PREFIX + "Client-Host"  # the original `Host` of a forwarded request
# Extensions in the ASGI scope of a request:
NEEDS_TLS_EXTENSION = "acme_manager.needs_tls"  # the request came without TLS, but TLS is required
OVER_CAPACITY_EXTENSION = "acme_manager.no_room"  # the connection exceeds the node's limit
_CREDENTIAL_PLACEHOLDER = "[a credential]"
# The suffix is added by Apache and Caddy; nginx and HAProxy use `W/`.
_ETAG_COMPRESSION_SUFFIX = re.compile("-(gzip|br|zstd|deflate)$")
_HTTP_1_0 = "1.0"  # nginx's default towards upstream servers; hardly any client uses it
_PROXY_HEADER_NAME = re.compile(r"Via|Forwarded|X-Forwarded-.+|X-Real-IP", re.IGNORECASE)
_MIN_CREDENTIAL_LENGTH = 8  # in characters


class AuditSkip(enum.Enum):
    """Why a request gets no audit entry of its own."""

    UNCHANGED = enum.auto()
    RECORDED = enum.auto()


class ApiRequest(TrioRequest):
    """A request, with the details that are collected while it is served."""

    # No blueprint has its own hooks, and Quart would search for them four times per request.
    blueprint = None
    blueprints: ClassVar[list[str]] = []

    request_id: str = ""
    received_at = 0.0  # Trio time
    owner: str = ""  # the token's username, once it is authenticated
    actor: str = ""  # the caller in the audit log, once known: `token <id>`, `API key`, `oidc <subject>`
    is_from_admin: bool = False  # selects the wording of advice, and grants nothing
    purpose: str = ""  # of the caller's token or API key
    token: Token | None = None  # the caller's token, as it was when the caller was authenticated
    refused_token_id: str = ""  # the ID of an invalid token, from a bearer value or an ACME account
    token_check_error: Unavailable | None = None  # why this node can't tell whether the bearer token is valid
    is_token_renewal_due: bool = False
    is_served_as_leader: bool = False  # True once this node runs the request as a write
    audited_change: AuditedChange | None = None  # set once this node runs the request as a write
    audit_action: str | AuditSkip = ""  # overrides the route's action
    _audit_subject: AuditSubject | None = None  # as named by the route; takes precedence over the URL and the body
    _found_audit_subject: tuple[AuditSubject, AuditSubject] | None = None  # a name, and its object at the last lookup
    audit_detail: str = ""  # a description of the changes
    audit_fields: Mapping[str, str] = {}  # further fields of the entry, such as `serial` and `names`
    refused_body: bytes = b""  # drained after a refusal
    refused_parameters: Mapping[str, str] = {}  # see refusals.py
    continues_after_response: bool = False  # if True, the audit entry has status 202
    # If True, the response waits for a durable audit entry only if the request has written to storage. A request that
    # only starts an order sets this, because the order's record names the requester.
    changes_only_memory: bool = False
    is_open_to_anonymous: bool = False  # if True, the audit log counts similar requests
    failure: str = ""  # why the request was refused or failed
    certificate_names: Mapping[str, str] = {}  # identifies the certificate in problem documents
    credentials: tuple[str, ...] | None = None  # the credentials in the request, collected on first use
    ignored_fields: str = ""  # the unknown keys of the body
    long_poll_seconds: float = 0.0  # excluded from the response time
    is_event_stream: bool = False
    forwarded_to: str = ""  # the node that the request was forwarded to
    attempts_with_possible_effect: int = 0  # runs as the leader, and forwardings that a leader may have accepted
    error_without_effect: BaseException | None = None  # why no leader has run the request, if that is certain
    slot_owner: str = (
        ""  # the owner whose concurrency limit the request counts against (http_server/listener/capacity.py)
    )
    challenge: str = BEARER_CHALLENGE  # how to authenticate for this route (RFC 9110 section 11.6.1)

    @property
    def actor_display_name(self) -> str:
        """The sender's name for people. `actor` alone is the same for all administrators with an API key."""
        return format_actor_name(self.actor, self.purpose)

    @property
    def administrator_origin(self) -> CredentialOrigin:
        """The origin of a credential that is created on a route for administrators."""
        return CredentialOrigin.for_administrator(self.actor, self.purpose)

    def has_scope_extension(self, extension: str) -> bool:
        """Return whether the listener has set this extension in the request's ASGI scope."""
        return extension in self.scope.get("extensions", ())

    @property
    def is_proxied(self) -> bool:
        """Whether the headers or the HTTP version show that the request came through a proxy."""
        return self.http_version == _HTTP_1_0 or any(map(_PROXY_HEADER_NAME.fullmatch, self.headers.keys()))

    def may_have_proxy_path_prefix(self, external_url: str) -> bool:
        """Return whether a proxy may have stripped a prefix from the request's path.

        `external_url` is the server's URL for browsers, if configured.
        """
        if not self.is_proxied:
            return False
        return not external_url or bool(urlsplit(external_url).path)

    @property
    def forwarded_scheme(self) -> str:
        """The client's scheme according to `X-Forwarded-Proto`. Each proxy may append a value; anyone can forge it."""
        return self.headers.get("X-Forwarded-Proto", "").partition(",")[0].strip().lower()

    @property
    def if_match_versions(self) -> Container[str] | None:
        """The versions in `If-Match`, of which the stored version must be one; None if the header is missing.

        A compressing proxy adds a suffix to ETags, and clients send the suffix back. It is removed, because this
        server's ETags identify the stored record, not the bytes of a response.
        """
        tags = self.if_match
        if "If-Match" not in self.headers or tags.star_tag:
            return tags if tags.star_tag else None
        return {_ETAG_COMPRESSION_SUFFIX.sub("", tag) for tag in tags.as_set(include_weak=True)}

    async def read_body_bytes(self, *, cache: bool = True) -> bytes:
        """Return the body. Raises HTTPException if the body is too large or does not arrive in time."""
        return cast("bytes", await self.get_data(cache=cache, as_text=False))

    @property
    def audit_subject(self) -> AuditSubject | None:
        """The subject that the route has named, if any."""
        return self._audit_subject

    def set_audit_subject(self, subject: AuditSubject | None) -> None:
        """Say what the request is about. The entry's object, names, owner and visibility follow from the subject."""
        self._audit_subject = subject

    def resolve_audit_subject(self, subject: AuditSubject, subjects: AuditSubjects) -> AuditSubject:
        """Return the object that a name stands for, or stood for before the request has removed the object.

        The provisional entry resolves the name before the request's first write.
        """
        found = subjects.find(subject)
        if found is not None:
            self._found_audit_subject = subject, found
        name, last_found = self._found_audit_subject or (subject, subject)
        return last_found if get_subject_ref(name) == get_subject_ref(subject) else subject

    def set_failure(self, error: BaseException, message: str) -> None:
        """Set the error for the audit log. After a write has begun, a timeout or outage leaves the outcome unknown."""
        has_begun_write = self.audited_change is not None and self.audited_change.may_have_had_effect
        is_interrupted = isinstance(error, trio.TooSlowError | StorageUnavailable) and not self.continues_after_response
        self.failure = f"outcome unknown: {message}" if has_begun_write and is_interrupted else message

    def set_audit_detail(self, detail: str) -> None:
        """Set the description of the request's changes for the audit log."""
        self.audit_detail = detail

    def skip_audit_as_unchanged(self) -> None:
        """Write no audit entry, because the request changes nothing, like a preview or a repeated request."""
        self.audit_action = AuditSkip.UNCHANGED

    def skip_audit_as_recorded(self) -> None:
        """Write no further audit entry, because the request's changes have their own entries.

        Call this method only after the changes have succeeded, so that a failure is still audited.
        """
        self.audit_action = AuditSkip.RECORDED

    def audit_pending_approval(self, pending: ApprovalPending, *, always: bool = False) -> None:
        """Make the audit log record an approval request instead of a refusal.

        Clients retry until they have the approval, so a retry is only recorded with `always`.
        """
        self.audit_action = "approval.request" if pending.new_names or always else AuditSkip.UNCHANGED
        self.audit_detail = " ".join(pending.new_names or [pending.name])
        self.audit_as_accepted()

    def audit_as_accepted(self) -> None:
        """Make the audit log record that the request continues, although its response is an error."""
        self.continues_after_response = True
        self.failure = ""


def current_request() -> ApiRequest:
    """Return the request that this task is serving."""
    # Unwrap the proxy, which costs time on each use. The method is documented, and exists in every Quart version.
    return cast("LocalProxy[ApiRequest]", proxy)._get_current_object()  # noqa: SLF001


def current_services() -> Services:
    """Return the services of the application that is serving the request."""
    app = cast("LocalProxy[Quart]", current_app)._get_current_object()  # noqa: SLF001 as in `current_request`
    return cast("Services", app.extensions["acme_manager"])


def is_browser_request() -> bool:
    """Return whether `Accept` asks for HTML. Programs ask for JSON or `*/*`, or omit the header."""
    accept = current_request().headers.get("Accept", "")
    return "text/html" in accept and "application/json" not in accept


def redirect_to_page(page: str) -> Response:
    """Redirect a browser to a page. The URL is relative, so that it works under any path prefix."""
    return Response(b"", 303, headers={"Location": page, "Vary": "Accept"})


def redact_request_credentials(text: str, request: ApiRequest, tokens: Tokens) -> str:
    """Replace each credential that occurs anywhere in the request with a placeholder in `text`."""
    if request.credentials is None:
        candidates = {
            *_iter_header_credentials(request),
            *filter(tokens.scanner.is_credential, _iter_url_and_name_values(request)),
        }
        request.credentials = tuple(
            sorted(
                (credential for credential in candidates if len(credential) >= _MIN_CREDENTIAL_LENGTH),
                key=len,
                reverse=True,
            )
        )
    for credential in request.credentials:
        text = text.replace(credential, _CREDENTIAL_PLACEHOLDER)
    return text


def _iter_header_credentials(request: ApiRequest) -> Iterator[str]:
    yield request.headers.get("X-API-Key", "")
    bearer = request.headers.get("Authorization", "").rpartition(" ")[2]
    yield bearer
    try:
        yield decode_bearer_token(bearer)[1]
    except NotAuthenticated:
        return


def _iter_url_and_name_values(request: ApiRequest) -> Iterator[str]:
    query_values = (value for _, value in request.args.items(multi=True))
    subject_name = get_subject_ref(request.audit_subject).name if request.audit_subject else ""
    texts = (*request.path.split("/"), *query_values, subject_name, *request.certificate_names.values())
    return (text for text in texts if len(text) >= _MIN_CREDENTIAL_LENGTH)


def build_audit_sender_fields(request: ApiRequest, cluster: Cluster) -> dict[str, Any]:
    """Return the fields of an audit entry that identify a request's sender."""
    source, forwarded_for = get_source_addresses(request, cluster)
    if sanitize_audit_text(forwarded_for) != forwarded_for:  # a client's text must not cut off its proxy's addition
        forwarded_for = forwarded_for.rpartition(",")[2].strip()
    return {
        "actor": request.actor,
        "purpose": request.purpose,
        "source": source,
        "forwarded_for": forwarded_for,
        "request_id": request.request_id,
    }


def build_audit_origin(request: ApiRequest, services: Services) -> AuditOrigin:
    """Return a request's sender without any secret, as the origin of the changes that the request causes."""
    fields = {
        name: sanitize_audit_text(redact_request_credentials(text, request, services.access.tokens))
        for name, text in build_audit_sender_fields(request, services.cluster).items()
    }
    return AuditOrigin(**fields)


def describe_operation_creator() -> str:
    """Return the sender's name for a bulk operation. It includes a token's name, as the token may be revoked first."""
    request = current_request()
    token_name = current_services().audit_subjects.identify_token(request.actor.removeprefix("token ")).name
    if not token_name:
        return request.actor_display_name
    if token_name.endswith(f"/{request.purpose}"):  # the token has no description
        return format_actor_name(request.actor, token_name)
    return f"{token_name}, {request.actor_display_name}"


def get_source_addresses(request: ApiRequest, cluster: Cluster) -> tuple[str, str]:
    """Return a request's source address, and the addresses in its forwarding headers, which anyone can forge.

    If another cluster node forwarded the request, the source is the address that this node reports.
    """
    client = request.scope.get("client")
    peer = str(client[0]) if client else ""
    header_values = request.headers.getlist("X-Forwarded-For") or request.headers.getlist("X-Real-Ip")
    forwarded_for = [address.strip() for line in header_values for address in line.split(",")]
    if forwarded_for and _is_cluster_node(request.headers.get(HOP_HEADER, ""), peer, cluster):
        peer = forwarded_for.pop()
    return peer, ", ".join(forwarded_for)


def get_throttling_source() -> tuple[str, str]:
    """Return the request's source address and last forwarded address, by which wrong credentials are counted."""
    peer, forwarded_for = get_source_addresses(current_request(), current_services().cluster)
    return peer, str(normalize_client_address(forwarded_for.rpartition(",")[2].strip()))[:64]


def describe_client_address() -> str:
    """Return the sender's address for people, including the forwarded address that tells proxied hosts apart."""
    address, forwarded_for = get_throttling_source()
    return f"{forwarded_for} via {address}" if forwarded_for else address


def record_certificate_fetch(
    version: Certificate,
    by: str,
    *,
    is_copy: bool = False,
    is_for_own_csr: bool = False,
    place: str = "",
    endpoint_key: str = "",
) -> None:
    """Record that the sender of the current request has fetched a version. Only a person names a `place`.

    A download with `is_copy` gets reminders. With `is_for_own_csr`, only a person's download does: a script that
    fetches a certificate without its key may just monitor the certificate.
    """
    request = current_request()
    services = current_services()
    user_agent = request.headers.get("User-Agent", "")
    # The header alone doesn't identify a browser: PowerShell scripts also claim to be Mozilla.
    is_web_ui = request.path.startswith("/ui/") and (is_copy or user_agent.startswith("Mozilla/"))
    token = services.state.tokens.get(by.removeprefix("token "))
    may_be_person = token is None or token.rules.may_be_person
    if may_be_person and (place or is_web_ui or user_agent.endswith(" (interactive)")):
        is_copy = is_copy or is_for_own_csr
        user_agent = MANUAL_DOWNLOAD_PROGRAM
        person = request.purpose or by.removeprefix("oidc ")
        place = place or f"{UNNAMED_PLACE_PREFIX}{person}"[:MAX_PLACE_CHARACTERS].strip()
    elif product_from_user_agent(user_agent) == MANUAL_DOWNLOAD_PROGRAM:  # only the server assigns this name
        user_agent = ""
    now = to_unix_milliseconds(services.clock.now())
    services.activity.fetches.record_fetch(
        version.id,
        by=by,
        address=describe_client_address(),
        user_agent=user_agent,
        key_copy=build_key_copy(version, now, place, endpoint_key) if is_copy else None,
        key_purpose=request.purpose if by == API_KEY_ACTOR else "",
    )


def _is_cluster_node(node_name: str, peer_address: str, cluster: Cluster) -> bool:
    return bool(node_name and peer_address) and any(
        member["name"] == node_name
        and normalize_client_address(member["address"]) == normalize_client_address(peer_address)
        for member in cluster.describe_members()
        if "address" in member
    )


def require_capacity_for_download() -> None:
    """Raise NodeBusy if the node has no connection to spare for a download without a login."""
    if current_request().has_scope_extension(OVER_CAPACITY_EXTENSION):
        raise NodeBusy("this node has too many open connections: retry in a few seconds, or use another node")
