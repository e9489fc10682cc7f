"""Opens verified connections to a server, directly or through an HTTP proxy.

This module uses `http.client`, because importing httpx would double the time of a short command.
"""

from __future__ import annotations

import base64
import http.client
import os
import shlex
import ssl
import sys
from contextlib import suppress
from urllib.parse import SplitResult, unquote, urlsplit

from acme_manager.admin_cli.api.contexts import DEFAULT_SERVER_PORT, PIN_PREFIX, PLAIN_HTTP_VARIABLE, Context
from acme_manager.admin_cli.local_io.files import read_pem_blocks
from acme_manager.admin_cli.messages.errors import InvalidInput, NoAccess
from acme_manager.common.portable.no_proxy import is_local_host, should_bypass_proxy

_CONNECT_TIMEOUT_SECONDS = 10.0
_PIN_ADVICE = (
    "No credentials were sent. If an administrator has changed the server's key, run 'acme-manager login {url}' and "
    "compare the new pin with tls_key in the server's log, or update ACME_MANAGER_PINNED_KEY."
)


class UntrustedServer(NoAccess):
    """The server's certificate is not from a trusted CA, or the server's key is not the pinned key."""


class Connection:
    """An open connection to one node, which is verified with HTTPS, on this machine, or allowed by the user."""

    def __init__(self, url: str, context: Context, *, verify: bool = True) -> None:
        """Connect to a node. Raises CliError."""
        self.url = url
        self.has_responded = False
        parts = urlsplit(url)
        is_https = parts.scheme == "https"
        if context.pinned_keys and not is_https:
            raise InvalidInput(f"the pinned key can't be verified at {url}", "Use a URL with https://.")
        host = parts.hostname or ""
        if not (is_https or is_local_host(host) or context.allow_plain_http):
            raise _build_plain_http_error(url, context)
        port = parts.port or (443 if is_https else 80)
        proxy = _select_proxy(parts)
        address = (proxy.hostname or "", proxy.port or 80) if proxy else (host, port)
        self._target_prefix = parts.path
        self._proxy_headers: dict[str, str] = {}
        self._http: http.client.HTTPConnection
        if is_https:
            tls = _create_tls_context(context, verify_ca=verify and not context.pinned_keys)
            self._http = http.client.HTTPSConnection(*address, timeout=_CONNECT_TIMEOUT_SECONDS, context=tls)
            if proxy:
                self._http.set_tunnel(host, port, _build_proxy_headers(proxy))
        else:
            self._http = http.client.HTTPConnection(*address, timeout=_CONNECT_TIMEOUT_SECONDS)
            if proxy:
                self._target_prefix = url
                self._proxy_headers = _build_proxy_headers(proxy)
        self._http.auto_open = False  # http.client would reconnect without checking the pin
        self._connect(proxy)
        if verify and context.pinned_keys:
            self._verify_pin(context.pinned_keys)

    def _connect(self, proxy: SplitResult | None) -> None:
        try:
            self._http.connect()
        except ssl.SSLCertVerificationError as error:
            raise UntrustedServer(
                f"the certificate of {self.url} is not trusted: {error.verify_message}",
                f"Run 'acme-manager login {self.url}' to pin the server's key, or set ACME_MANAGER_CA_FILE or "
                "ACME_MANAGER_PINNED_KEY.",
            ) from None
        except (OSError, http.client.HTTPException, UnicodeError) as error:
            self.close()
            route = f" through the proxy {proxy.hostname}" if proxy else ""
            advice = "Check the URL and its port, and that the server is running."
            if urlsplit(self.url).port is None:
                advice += f" The URL has no port: without a reverse proxy, add :{DEFAULT_SERVER_PORT} to the host."
            if isinstance(error, ssl.SSLError):
                advice = "Use http:// if the server has no TLS. If it requires a client certificate, log in with one."
            raise NoAccess(f"can't connect to {self.url}{route}: {describe_network_error(error)}", advice) from None

    def _verify_pin(self, pinned_keys: tuple[str, ...]) -> None:
        pin = self.get_server_pin()
        if pin not in pinned_keys:
            self.close()
            raise UntrustedServer(
                f"the key of {self.url} is {pin}, which is not the pinned key", _PIN_ADVICE.format(url=self.url)
            )

    def get_server_pin(self) -> str:
        """Return the pin of the public key that the server presented."""
        assert isinstance(self._http.sock, ssl.SSLSocket)
        return compute_public_key_pin(self._http.sock.getpeercert(binary_form=True) or b"")

    def is_reusable(self) -> bool:
        """Return whether the connection is still open. An idle connection is readable once the server has closed it."""
        import select

        return self._http.sock is not None and not select.select([self._http.sock], [], [], 0)[0]

    def send(
        self, method: str, target: str, headers: dict[str, str], body: bytes | None, timeout_seconds: float
    ) -> http.client.HTTPResponse:
        """Send a request for a path below the server's URL. Raises OSError and HTTPException."""
        self._http.sock.settimeout(timeout_seconds)
        encoded_headers = {name: value.encode() for name, value in {**headers, **self._proxy_headers}.items()}
        self._http.request(method, self._target_prefix + target, body, encoded_headers)
        response = self._http.getresponse()
        self.has_responded = True
        return response

    def close(self) -> None:
        """Close the connection."""
        self._http.close()


def _build_plain_http_error(url: str, context: Context) -> NoAccess:
    if context.name:
        command = shlex.join(
            ["acme-manager", "login", ",".join(context.urls), "--context", context.name, "--allow-plain-http"]
        )
        permission = f"run: {command}"
    else:
        permission = f"set {PLAIN_HTTP_VARIABLE}=true."
    return NoAccess(
        f"{url} has no TLS, so others on the network could read your credentials and keys",
        "Nothing was sent. Use an https:// URL: 'acme-manager-server init --tls' enables TLS on the server. If a VPN "
        f"encrypts the connection, {permission}",
    )


def describe_network_error(error: Exception) -> str:
    """Return the reason for a failed connection or request, without error numbers."""
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ssl.SSLError) and error.reason:
        return f"TLS failed ({error.reason.replace('_', ' ').lower()})"
    if isinstance(error, http.client.IncompleteRead):
        return "the connection was closed in the middle of the response"
    if isinstance(error, http.client.BadStatusLine) and not isinstance(error, ConnectionError):
        return "the response is not HTTP"
    return str(getattr(error, "strerror", None) or error)


def _load_ca_file(tls: ssl.SSLContext, file_name: str) -> None:
    """Trust the CAs in a file. A file that OpenSSL accepts keeps OpenSSL's trust settings. Raises InvalidInput."""
    try:
        try:
            tls.load_verify_locations(file_name)
        except ssl.SSLError:
            tls.load_verify_locations(cadata="\n".join(read_pem_blocks(file_name, "CERTIFICATE")))
    except OSError as error:
        raise InvalidInput(f"can't use the CA file {file_name}: {error.strerror}") from None


def _create_tls_context(context: Context, *, verify_ca: bool) -> ssl.SSLContext:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA may be the trust anchor
    if not verify_ca:
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
    elif context.ca_file:
        _load_ca_file(tls, context.ca_file)
    else:
        tls.load_default_certs()
    if context.client_cert_file:
        try:
            tls.load_cert_chain(context.client_cert_file, context.client_key_file or None, password="")
        except OSError as error:
            raise InvalidInput(
                f"can't use the client certificate {context.client_cert_file}: {describe_network_error(error)}",
                "The certificate and its unencrypted private key must be readable files in PEM format.",
            ) from None
    return tls


def compute_public_key_pin(certificate: bytes) -> str:
    """Return the pin of the public key in a DER certificate, as curl and the agent write it."""
    import hashlib

    from acme_manager.common.portable.der_lengths import extract_public_key

    try:
        public_key = extract_public_key(certificate)
    except ValueError:
        raise UntrustedServer(
            "the server's certificate is not valid DER", "Replace the server's certificate."
        ) from None
    return PIN_PREFIX + base64.b64encode(hashlib.sha256(public_key).digest()).decode()


def _select_proxy(server: SplitResult) -> SplitResult | None:
    """Return the proxy for a server from `https_proxy` and related variables, or from the system's settings."""
    has_system_settings = sys.platform in {"darwin", "win32"}
    if not has_system_settings and not any(name.lower().endswith("_proxy") for name in os.environ):
        return None
    if should_bypass_proxy(server, os.environ):
        return None
    import urllib.request

    proxies = urllib.request.getproxies()
    proxy_url = proxies.get(server.scheme) or proxies.get("all")
    if not proxy_url or (has_system_settings and urllib.request.proxy_bypass(server.netloc)):
        return None
    with suppress(ValueError):
        proxy = urlsplit(proxy_url if "://" in proxy_url else f"http://{proxy_url}")
        if proxy.scheme == "http" and proxy.hostname and proxy.port != 0:
            return proxy
    raise InvalidInput(
        f"the proxy in {server.scheme}_proxy or all_proxy is not a valid http:// URL",
        f"Specify an HTTP proxy, such as http://proxy.example.com:3128, or list {server.hostname} in no_proxy.",
    )


def _build_proxy_headers(proxy: SplitResult) -> dict[str, str]:
    if proxy.username is None:
        return {}
    credentials = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
    return {"Proxy-Authorization": f"Basic {base64.b64encode(credentials.encode()).decode()}"}
