"""The client for an OpenID Connect provider: authorization URL, code exchange and logout URL."""

from __future__ import annotations

import base64
import re
import ssl
from collections.abc import Mapping
from typing import Any, Generic, TypeVar
from urllib.parse import quote_plus, urlencode, urlsplit, urlunsplit

import attrs
import httpx
import msgspec
import structlog
import trio
from joserfc.jwk import KeySet

from acme_manager import __version__
from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.errors import IdentityProviderUnavailable, LoginFailed
from acme_manager.common.net.errors import (
    choose_untrusted_certificate_advice,
    describe_connection_error,
    describe_html_page,
    find_certificate_verification_error,
    iter_error_chain,
)
from acme_manager.common.net.tls import create_client_tls_context
from acme_manager.common.net.tls_files import load_ca_file
from acme_manager.common.net.transport import ProxyAwareHttpTransport, read_response_body
from acme_manager.common.ports.clock import Clock
from acme_manager.domain.access.session import OidcIdentity
from acme_manager.domain.text.encoding import parse_json_object_or_none
from acme_manager.server.oidc.attempt import explain_oauth_error
from acme_manager.server.oidc.id_token import (
    CLIENT_SECRET_BASIC,
    CLIENT_SECRET_POST,
    OidcProviderMetadata,
    UnknownSigningKey,
    build_identity_from_claims,
    get_nested_claim,
    parse_discovery_document,
    parse_signing_keys,
    validate_id_token_claims,
    verify_and_decode_jwt,
)

_log = structlog.get_logger(__name__)

_CACHE_TTL_SECONDS = 3600.0  # for metadata and keys
_DEFAULT_SCOPES = attrs.fields(OidcConfig).scopes.default

T = TypeVar("T")


class OidcClient:
    """The client for one OpenID Connect provider.

    Metadata and keys are cached for an hour, and metadata for longer while it can't be refreshed. All methods raise
    ProviderUnavailable if the provider sends no usable response.
    """

    def __init__(
        self,
        config: OidcConfig,
        environ: Mapping[str, str],
        clock: Clock,
        http_transport: httpx.AsyncBaseTransport | None = None,
    ) -> None:
        self.config = config
        self._transport = OidcHttpTransport(config, environ, http_transport)
        self._clock = clock
        self._metadata: _TtlCacheEntry[OidcProviderMetadata] | None = None
        self._keys: _TtlCacheEntry[KeySet] | None = None

    async def build_authorization_url(self, state: str, nonce: str, code_challenge: str, redirect_uri: str) -> str:
        """Return the URL at which the user logs in (Core 1.0 section 3.1.2.1)."""
        metadata = await self._get_cached_metadata()
        return _add_query_parameters(
            metadata.authorization_endpoint,
            response_type="code",
            client_id=self.config.client_id,
            redirect_uri=redirect_uri,
            scope=" ".join(self._select_scopes(metadata)),
            state=state,
            nonce=nonce,
            code_challenge=code_challenge,
            code_challenge_method="S256",
        )

    async def exchange_code_for_identity(
        self, code: str, verifier: str, redirect_uri: str, nonce: str
    ) -> tuple[OidcIdentity, str]:
        """Redeem an authorization code, and return the user's identity and the ID token, which the logout needs.

        Raises LoginFailed if the provider rejects the code, or if its response fails validation.
        """
        metadata = await self._get_cached_metadata()
        tokens = await self._redeem_code_for_tokens(metadata, code, verifier, redirect_uri)
        if not isinstance(tokens.get("id_token"), str):
            raise LoginFailed(
                "the identity provider sent no ID token: allow this client to use OpenID Connect (the scope 'openid') "
                "at the provider"
            )
        claims = await self._verify_id_token_signature(metadata, tokens["id_token"])
        issuer = self.config.issuer_url
        client_id = self.config.client_id
        validate_id_token_claims(claims, issuer=issuer, client_id=client_id, nonce=nonce, at=self._clock.now())
        required_claims = {self.config.username_claim, self.config.groups_claim}
        missing = [name for name in required_claims if get_nested_claim(claims, name) is None]
        if missing and metadata.userinfo_endpoint:
            userinfo = await self._fetch_userinfo_claims(
                metadata.userinfo_endpoint, tokens.get("access_token"), claims["sub"]
            )
            userinfo_values = {name: get_nested_claim(userinfo, name) for name in missing}
            supplied = {name: value for name, value in userinfo_values.items() if value is not None}
            claims = {**userinfo, **claims, **supplied}
        return build_identity_from_claims(claims, self.config), tokens["id_token"]

    async def build_logout_url(self, return_to: str, id_token: str = "") -> str | None:
        """Return the URL to log out at the provider too (RP-Initiated Logout 1.0), or None if it has none.

        Okta and Oracle refuse it without the ID token of the login.
        """
        endpoint = (await self._get_cached_metadata()).end_session_endpoint
        if not endpoint:
            return None
        hint = {"id_token_hint": id_token} if id_token else {}
        return _add_query_parameters(
            endpoint, client_id=self.config.client_id, post_logout_redirect_uri=return_to, **hint
        )

    def _select_scopes(self, metadata: OidcProviderMetadata) -> tuple[str, ...]:
        """Return the scopes to request: default ones only if the provider has them, as some refuse unknown scopes."""
        scopes = self.config.scopes
        if scopes != _DEFAULT_SCOPES or metadata.scopes is None:
            return scopes
        return tuple(scope for scope in scopes if scope == "openid" or scope in metadata.scopes)

    async def _redeem_code_for_tokens(
        self, metadata: OidcProviderMetadata, code: str, verifier: str, redirect_uri: str
    ) -> Mapping[str, Any]:
        """Return the token response.

        Both client authentication methods are tried, because many providers accept only one and don't say which.
        """
        client_id = self.config.client_id
        secret = self.config.client_secret
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "redirect_uri": redirect_uri,
            "code_verifier": verifier,
        }
        form_with_credentials = form | {"client_id": client_id} | ({"client_secret": secret} if secret else {})
        requests_by_method = {
            CLIENT_SECRET_BASIC: (form, _build_basic_auth_header(client_id, secret)),
            CLIENT_SECRET_POST: (form_with_credentials, ""),
        }
        rejections = list[OidcHttpResponse]()
        for method in metadata.authentication if secret else (CLIENT_SECRET_POST,):
            response = await self._transport.post_form(metadata.token_endpoint, *requests_by_method[method])
            if response.status < 300:
                return response.document
            rejections.append(response)
            if response.status != 401 and response.document.get("error") != "invalid_client":
                break
        error, description = (rejections[0].document.get(name) for name in ("error", "error_description"))
        raise LoginFailed(
            explain_oauth_error(error or rejections[0].status_description, description, code, verifier, secret)
        )

    async def _verify_id_token_signature(self, metadata: OidcProviderMetadata, token: str) -> Mapping[str, Any]:
        try:
            return verify_and_decode_jwt(token, await self._get_cached_signing_keys(metadata))
        except (UnknownSigningKey, LoginFailed):
            self._keys = None  # they may have been rotated; without key IDs, that shows only as a bad signature
        try:
            return verify_and_decode_jwt(token, await self._get_cached_signing_keys(metadata))
        except UnknownSigningKey:
            raise LoginFailed(
                "the ID token is signed with a key that the identity provider does not publish at its jwks_uri: check "
                "the provider's signing keys"
            ) from None

    async def _fetch_userinfo_claims(self, url: str, access_token: object, subject: str) -> Mapping[str, Any]:
        """Fetch more claims (Core 1.0 section 5.3), which must be about the same person as the ID token (5.3.4)."""
        if not (isinstance(access_token, str) and access_token.isascii() and access_token.isprintable()):
            raise LoginFailed(
                "the identity provider sent no usable access token for its userinfo endpoint: configure the provider "
                "to put the user name and groups into the ID token"
            )
        response = await self._transport.get_json(url, access_token)
        if response.status >= 300:
            raise LoginFailed(
                f"the identity provider's userinfo endpoint returned status {response.status}: allow this client to "
                "use the endpoint, or put the user name and groups into the ID token"
            )
        if response.document.get("sub") != subject:
            raise LoginFailed(
                "the identity provider's userinfo is about a different user than the ID token (claim 'sub'): log in "
                "again. If this recurs, check the claim 'sub' in the provider's configuration"
            )
        return response.document

    async def _get_cached_metadata(self) -> OidcProviderMetadata:
        cached = self._metadata
        if cached is not None and cached.is_fresh():
            return cached.value
        try:
            url = f"{self.config.issuer_url.rstrip('/')}/.well-known/openid-configuration"  # section 4
            metadata = parse_discovery_document(
                _require_successful_document(await self._transport.get_json(url), url), self.config.issuer_url
            )
        except IdentityProviderUnavailable as error:
            if cached is None:
                raise
            _log.warning(
                "the identity provider's discovery document could not be refreshed; logins use the cached copy. If "
                "this repeats, check that this server can reach ui.oidc.issuer_url",
                error=str(error),
            )
            metadata = cached.value
        self._metadata = _TtlCacheEntry(metadata)
        return metadata

    async def _get_cached_signing_keys(self, metadata: OidcProviderMetadata) -> KeySet:
        cached = self._keys
        if cached is None or not cached.is_fresh():
            cached = _TtlCacheEntry(
                parse_signing_keys(
                    _require_successful_document(await self._transport.get_json(metadata.jwks_uri), metadata.jwks_uri)
                )
            )
            self._keys = cached
        return cached.value


class _TtlCacheEntry(msgspec.Struct, Generic[T], frozen=True):
    value: T
    fetched_at: float = msgspec.field(default_factory=trio.current_time)

    def is_fresh(self) -> bool:
        return trio.current_time() < self.fetched_at + _CACHE_TTL_SECONDS


def _require_successful_document(response: OidcHttpResponse, url: str) -> Mapping[str, Any]:
    if response.status >= 300:
        raise IdentityProviderUnavailable(
            f"the identity provider returned {response.status_description} for GET {url}: check ui.oidc.issuer_url"
        )
    return response.document


def _add_query_parameters(url: str, **query: str) -> str:
    """Add parameters to a URL, keeping its existing parameters."""
    parts = urlsplit(url)
    return urlunsplit(parts._replace(query="&".join(filter(None, (parts.query, urlencode(query))))))


def _build_basic_auth_header(client_id: str, secret: str) -> str:
    """Return the Authorization header. ID and secret are form-encoded first (RFC 6749 section 2.3.1)."""
    pair = f"{quote_plus(client_id)}:{quote_plus(secret)}"
    return f"Basic {base64.b64encode(pair.encode()).decode()}"


_MAX_RESPONSE_BYTES = 256 * 1024
_REQUEST_TIMEOUT_SECONDS = 10.0
_HEADERS = {
    "User-Agent": f"acme-manager/{__version__}",
    "Accept": "application/json",
    "Accept-Encoding": "identity",  # prevents decompression bombs
}
_COMPACT_JWT = re.compile(rb"\s*[\w-]+(\.[\w-]*){2,4}\s*")  # RFC 7515 and 7516, compact serialization


@attrs.frozen
class OidcHttpResponse:
    """The provider's response. The document may contain secrets, so the repr omits it."""

    status: int
    document: Mapping[str, Any] = attrs.field(repr=False)  # empty for an error response that is not JSON
    html_page_description: str = attrs.field(repr=False)  # of a web page sent instead of JSON, usually by a proxy

    @property
    def status_description(self) -> str:
        """The status, and the description of any web page. A caller that sent secrets must mask them."""
        return (
            f"status {self.status} and {self.html_page_description}"
            if self.html_page_description
            else f"status {self.status}"
        )


@attrs.frozen(eq=False, repr=False)
class OidcHttpTransport:
    """Sends HTTP requests to one provider. Logins are rare, so connections are not reused.

    Tests replace the network through `http_transport`.
    """

    config: OidcConfig
    environ: Mapping[str, str] = attrs.field(repr=False)
    http_transport: httpx.AsyncBaseTransport | None = None

    async def get_json(self, url: str, bearer: str = "") -> OidcHttpResponse:
        """Fetch a document, with an access token if one is given. Raises ProviderUnavailable."""
        return await self._send_json_request("GET", url, {"Authorization": f"Bearer {bearer}"} if bearer else {}, None)

    async def post_form(self, url: str, form: Mapping[str, str], authorization: str = "") -> OidcHttpResponse:
        """Send a form. Raises ProviderUnavailable."""
        return await self._send_json_request(
            "POST", url, {"Authorization": authorization} if authorization else {}, form
        )

    async def _create_transport(self) -> ProxyAwareHttpTransport:
        """Return a transport that uses the proxies in `environ`, which includes `.env`. Raises UnusableTlsFile."""
        tls = await trio.to_thread.run_sync(create_provider_tls_context, self.config, abandon_on_cancel=True)
        return ProxyAwareHttpTransport(tls, self.environ, max_connections=1, idle_timeout=0)

    async def _send_json_request(
        self, method: str, url: str, headers: Mapping[str, str], form: Mapping[str, str] | None
    ) -> OidcHttpResponse:
        error_prefix = f"the identity provider ({method} {url})"
        try:
            with trio.fail_after(_REQUEST_TIMEOUT_SECONDS):
                transport = self.http_transport or await self._create_transport()
                async with httpx.AsyncClient(
                    transport=transport, timeout=_REQUEST_TIMEOUT_SECONDS, follow_redirects=False
                ) as client:
                    request = client.build_request(method, url, headers={**_HEADERS, **headers}, data=form)
                    response = await client.send(request, stream=True)
                    status = response.status_code
                    body = await read_response_body(response, _MAX_RESPONSE_BYTES)
        except (httpx.HTTPError, httpx.InvalidURL, OSError, trio.TooSlowError) as error:
            raise IdentityProviderUnavailable(f"{error_prefix} {_describe_connection_error(error)}") from error
        if body is None:
            raise IdentityProviderUnavailable(
                f"{error_prefix} responded with more than {_MAX_RESPONSE_BYTES} bytes: check ui.oidc.issuer_url"
            )
        if status >= 500 or 300 <= status < 400:
            raise IdentityProviderUnavailable(
                f"{error_prefix} responded with status {status}: try again later, or check the provider and "
                "ui.oidc.issuer_url"
            )
        document = parse_json_object_or_none(body)
        if document is None and status < 300 and _COMPACT_JWT.fullmatch(body):
            message = (
                "responded with a signed or encrypted token: configure the provider to send userinfo to this client "
                "as plain JSON"
            )
            raise IdentityProviderUnavailable(f"{error_prefix} {message}")
        if document is None and status < 300:
            raise IdentityProviderUnavailable(
                f"{error_prefix} did not respond with a JSON object: check ui.oidc.issuer_url"
            )
        page = describe_html_page(response.headers.get("content-type", ""), body.decode(errors="replace"))
        return OidcHttpResponse(status, document or {}, page)


def create_provider_tls_context(config: OidcConfig) -> ssl.SSLContext:
    """Return a context that trusts the system's roots and those in `ca_file`. Raises UnusableTlsFile."""
    context = create_client_tls_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if config.ca_file is not None:
        load_ca_file(context, config.ca_file)
    return context


def _describe_connection_error(error: Exception) -> str:
    error_chain = list(iter_error_chain(error))
    untrusted = find_certificate_verification_error(error)
    if untrusted is not None:
        private_ca_advice = (
            "; if a private CA or a proxy issued the certificate, set ui.oidc.ca_file to a file with that CA's root "
            "certificate"
        )
        return (
            "has a TLS certificate that is not trusted "
            f"({untrusted.verify_message}){choose_untrusted_certificate_advice(untrusted, private_ca_advice)}"
        )
    if isinstance(error, httpx.TimeoutException | trio.TooSlowError):
        return (
            f"did not respond within {_REQUEST_TIMEOUT_SECONDS:.0f} s: try again later, or check the network path "
            "from this server"
        )
    os_error = next((cause for cause in error_chain if isinstance(cause, OSError)), None)
    detail = (
        describe_connection_error(os_error) if os_error is not None else next(filter(None, map(str, error_chain)), "")
    )
    return f"can't be reached: {detail or type(error).__name__}"
