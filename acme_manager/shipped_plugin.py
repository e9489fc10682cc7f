"""Describes the shipped DNS plugins (plugins/), and provides the code that they share.

Each plugin runs as a short-lived process, so this module imports only the standard library and `no_proxy`.
"""

from __future__ import annotations

import http.client
import json
import math
import os
import socket
import ssl
import sys
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from acme_manager.common.portable.no_proxy import should_bypass_proxy

Answer = tuple[int, Mapping[str, str], Any]
_PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy")
WEB = ("SSL_CERT_FILE", "SSL_CERT_DIR", *_PROXY_VARIABLES)
"""The variables of all plugins that use HTTP. The first two specify CAs to trust instead of the system's CAs."""
ANSWER_LIMIT = 1 << 26  # bytes
secrets: list[str] = []  # masked in all output, even if a server echoes them


class Shipped(NamedTuple):
    """The server's description of a shipped plugin. Every variable with one of the prefixes belongs to the plugin."""

    name: str
    summary: str
    prefixes: tuple[str, ...]  # the first is used for POLLING_INTERVAL and PROPAGATION_TIMEOUT
    optional: tuple[str, ...]
    required: Mapping[str, str] = {}  # variable to a description of its value
    one_of: Mapping[str, str] = {}  # like `required`, but any one is enough; also listed in `optional`
    also: tuple[str, ...] = ()  # lego's aliases of the plugin's name
    recorded: bool = False  # tested against a mock server that answers as documented, not against a real one
    propagation_timeout: float = 120.0  # seconds; the default of PROPAGATION_TIMEOUT
    limit: float = 90.0  # seconds allowed per run; the plugin limits each of its requests
    keeps: int = 0  # maximum number of TXT values per name; 0: unlimited or unknown

    @property
    def variables(self) -> tuple[str, ...]:
        """All variables that the plugin may receive, without the `_FILE` forms."""
        timing = (f"{self.prefixes[0]}PROPAGATION_TIMEOUT", f"{self.prefixes[0]}POLLING_INTERVAL")
        return (*self.required, *self.optional, *timing)


SHIPPED = (
    Shipped(
        name="acmedns",
        also=("acme-dns",),
        summary="acme-dns, a name server for challenges that CNAME records point to",
        recorded=True,
        prefixes=("ACME_DNS_",),
        required={
            "ACME_DNS_API_BASE": "the URL of acme-dns",
            "ACME_DNS_STORAGE_PATH": "the file that stores the accounts",
        },
        optional=("ACME_DNS_ALLOWLIST", "LEGO_DISABLE_CNAME_SUPPORT", *WEB),
        propagation_timeout=60.0,
        keeps=2,
    ),
    Shipped(
        name="cloudflare",
        summary="Cloudflare, through version 4 of its API",
        recorded=True,
        prefixes=("CLOUDFLARE_", "CF_API_", "CF_DNS_", "CF_ZONE_"),
        one_of={
            "CLOUDFLARE_DNS_API_TOKEN": "an API token with the permissions Zone:Read and DNS:Edit",
            "CLOUDFLARE_API_KEY": "the key of the account in CLOUDFLARE_EMAIL",
            "CF_DNS_API_TOKEN": "another name for the token",
            "CF_API_KEY": "another name for the key",
        },
        optional=(
            *("CLOUDFLARE_DNS_API_TOKEN", "CF_DNS_API_TOKEN", "CLOUDFLARE_ZONE_API_TOKEN", "CF_ZONE_API_TOKEN"),
            *("CLOUDFLARE_EMAIL", "CF_API_EMAIL", "CLOUDFLARE_API_KEY", "CF_API_KEY", "CLOUDFLARE_BASE_URL"),
            *("CLOUDFLARE_TTL", "CLOUDFLARE_HTTP_TIMEOUT", *WEB),
        ),
    ),
    Shipped(
        name="exec",
        summary="your own program, with the arguments that lego's exec provider gives it",
        prefixes=("EXEC_",),
        required={"EXEC_PATH": "the program that writes the records"},
        optional=("EXEC_MODE",),
        propagation_timeout=60.0,
        limit=240.0,
    ),
    Shipped(
        name="httpreq",
        summary="your own server that accepts POST /present and /cleanup",
        prefixes=("HTTPREQ_",),
        required={"HTTPREQ_ENDPOINT": "the URL of the server that writes the records"},
        optional=("HTTPREQ_MODE", "HTTPREQ_USERNAME", "HTTPREQ_PASSWORD", "HTTPREQ_HTTP_TIMEOUT", *WEB),
        propagation_timeout=60.0,
    ),
    Shipped(
        name="pdns",
        summary="PowerDNS, through the HTTP API of its authoritative server",
        prefixes=("PDNS_",),
        required={"PDNS_API_URL": "the URL of the PowerDNS API", "PDNS_API_KEY": "the api-key of pdns.conf"},
        optional=("PDNS_SERVER_NAME", "PDNS_API_VERSION", "PDNS_TTL", "PDNS_HTTP_TIMEOUT", *WEB),
    ),
)


class Refused(Exception):
    """The action was not performed.

    The message gives the reason. `cause` is credentials, zone, unavailable or input.
    """

    def __init__(self, error: str, cause: str = "input", retry_after: int | None = None) -> None:
        super().__init__(error)
        self.error = error
        self.cause = cause
        self.retry_after = retry_after


class NoRedirects(urllib.request.HTTPRedirectHandler):
    """Refuses HTTP redirects, so that credentials are sent only to the configured address."""

    def redirect_request(self, *_: Any) -> None:
        """Decline to follow the redirect."""


def setting(*names: str, default: str = "") -> str:
    """Return the first of these variables that is set; NAME_FILE can specify a file with the value instead."""
    for name in names:
        value = os.environ.get(name, "").strip()
        path = os.environ.get(f"{name}_FILE", "").strip()
        if path and not value:
            try:
                with open(path, encoding="utf-8-sig") as file:
                    value = file.read(65536).strip()
            except (OSError, ValueError) as error:
                raise Refused(
                    f"{name}_FILE: '{path}' can't be read: {getattr(error, 'strerror', 'it is not a text file')}"
                ) from None
        if value:
            return value
    return default


def secret(*names: str) -> str:
    """Return a secret variable for use in an HTTP header, and register it for masking.

    Invisible characters and curly quotes, which editors and mail programs add, are stripped.
    """
    value = setting(*names).strip(" \ufeff\u200b\u2060\u2018\u2019\u201c\u201d\u201e")
    if value:
        secrets.append(value)
    if not value.isascii() or not value.isprintable():
        raise Refused(
            f"{names[0]} contains characters that are not allowed in HTTP headers: copy the value again as plain text"
        )
    return value


def mask_all(public: Collection[str]) -> None:
    """Register the values of all variables that are not in `public` for masking.

    The contents of the files that these variables specify are masked too, and so are the URL-encoded forms.
    """
    secret_values = set()
    for name, value in os.environ.items():
        if name in public:
            continue
        secret_values.add(value)
        if name.endswith(("_FILE", "_PATH")):
            with suppress(OSError, ValueError), open(value, encoding="utf-8-sig") as file:
                secret_values.add(file.read(65536).strip())
    secret_values |= {
        quoted for value in secret_values for quoted in (urllib.parse.quote(value, ""), urllib.parse.quote_plus(value))
    }
    secrets.extend(sorted((value for value in secret_values if len(value) >= 4), key=len, reverse=True))


def require_value(name: str, value: str, expected: str) -> str:
    """Return a variable's value. Raises Refused if the value is empty; `expected` describes a valid value."""
    if not value:
        raise Refused(f"{name} is not set; it must be {expected}")
    return value


def read_url_setting(name: str, expected: str, default: str = "") -> str:
    """Return the validated URL in a variable, without its final slash. `expected` describes a valid value."""
    url = require_value(name, setting(name, default=default), expected).rstrip("/")
    try:
        parts = urllib.parse.urlsplit(url)
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and "@" not in parts.netloc
        is_valid = is_valid and not (parts.query or parts.fragment)
    except ValueError:
        is_valid = False
    if not is_valid or not (url.isascii() and url.isprintable()):
        raise Refused(f"{name} must be {expected}, such as https://host:8443, without a user name and password")
    return url


def number(name: str, default: float, minimum: float = 0.001, maximum: float = 86400) -> float:
    """Return the number in a variable, usually seconds. Raises Refused unless it is between `minimum` and `maximum`."""
    text = setting(name, default=f"{default:g}")
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not minimum <= value <= maximum:
        raise Refused(f"{name}: '{text}' is not a number of seconds from {minimum:g} to {maximum:g}")
    return value


def description(plugin: str) -> dict[str, Any]:
    """Return the output of the `describe` action for a plugin in SHIPPED."""
    metadata = next(candidate for candidate in SHIPPED if candidate.name == plugin)
    *_, timeout, interval = metadata.variables
    return {
        "version": 1,
        "name": plugin,
        "summary": metadata.summary,
        "required": [*metadata.required],
        "optional": metadata.variables[len(metadata.required) :],
        "timing": {"timeout": number(timeout, metadata.propagation_timeout), "interval": number(interval, 2)},
    }


def proxy_handlers(url: urllib.parse.SplitResult) -> list[urllib.request.BaseHandler]:
    """Return the urllib handlers that bypass the proxy for a URL, if the URL is exempt from proxying.

    urllib alone doesn't understand all forms of NO_PROXY entries.
    """
    if should_bypass_proxy(url, os.environ):
        return [urllib.request.ProxyHandler({})]
    proxy = urllib.request.getproxies().get(url.scheme, "")
    try:
        parts = urllib.parse.urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        is_valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if proxy and not is_valid:
        raise Refused(f"{url.scheme.upper()}_PROXY must be a URL like http://proxy.example:3128")
    return []


def with_quick_first_attempt(connect: Callable[..., socket.socket]) -> Callable[..., socket.socket]:
    """Wrap a connect function so that its first attempt gives each address only one second.

    Many hosts have IPv6 without a working route. If the first attempt fails, the full timeout applies.
    """

    def connect_with_quick_first_attempt(
        endpoint: tuple[str, int], timeout: float | None, *args: Any, **options: Any
    ) -> socket.socket:
        try:
            connection = connect(endpoint, 1, *args, **options)
        except socket.gaierror:
            raise
        except OSError:
            return connect(endpoint, timeout, *args, **options)
        connection.settimeout(timeout)
        return connection

    return connect_with_quick_first_attempt


def send_json_request(
    method: str, url: str, headers: Mapping[str, str], body: Any = None, timeout: float = 30
) -> Answer:
    """Send one request; return the status, the headers and the response's JSON, which is None if it isn't JSON."""
    parts = urllib.parse.urlsplit(url)
    handlers = [NoRedirects(), *proxy_handlers(parts)]
    headers = {
        "Accept": "application/json",
        "Content-Type": "application/json",
        "User-Agent": "acme-manager/1",
        **headers,
    }
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, headers, method=method)  # noqa: S310 checked by `read_url_setting`
    try:
        try:
            response = urllib.request.build_opener(*handlers).open(request, timeout=timeout)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            status, headers, text = response.code, response.headers, response.read(ANSWER_LIMIT)
    except (OSError, http.client.HTTPException) as error:
        reason = getattr(error, "reason", error)
        if isinstance(reason, ssl.SSLCertVerificationError):
            detail = f"{reason.verify_message}; set SSL_CERT_FILE to a file with the certificate of its CA"
            raise Refused(f"the TLS certificate of {parts.netloc} can't be trusted: {detail}") from None
        detail = getattr(reason, "strerror", None) or str(reason) or type(reason).__name__
        if len(handlers) == 1 and urllib.request.getproxies().get(parts.scheme, "").startswith("https:"):
            detail += (
                f"; {parts.scheme.upper()}_PROXY is an https:// URL, but this plugin supports only http:// proxies"
            )
        raise Refused(f"{parts.netloc} can't be reached: {detail}", "unavailable") from None
    if 300 <= status < 400:
        raise Refused(f"{parts.netloc} redirects (HTTP status {status}); configure the address that it redirects to")
    try:
        return status, headers, json.loads(text)
    except ValueError:
        return status, headers, None


def build_status_error(server: str, status: int, headers: Mapping[str, str], message: object = "") -> Refused:
    """Return the error for an unexpected HTTP status. `message` is the error that the server sent."""
    causes = {401: "credentials", 403: "credentials", 404: "zone", 408: "unavailable", 429: "unavailable"}
    retry_after = headers.get("Retry-After", "")
    detail = " ".join(str(message or "").split())[:300]
    return Refused(
        f"{server} responded with HTTP status {status}{': ' if detail else ''}{detail}",
        causes.get(status, "unavailable" if status >= 500 else "input"),
        int(retry_after) if retry_after.isascii() and retry_after.isdecimal() else None,
    )


def main(describe: Callable[[], dict[str, Any]], change: Callable[[str, str, str, str], None], *more: str) -> int:
    """Run `describe`, or `present`, `cleanup` or an action in `more` with `NAME VALUE [ZONE]`.

    Exit 0: done; 1: refused; 2: wrong usage.
    """
    actions = ("present", "cleanup", *more)
    action, *arguments = sys.argv[1:] or [""]
    result_stream = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # some libraries print to standard output
    socket.create_connection = with_quick_first_attempt(socket.create_connection)  # for urllib
    try:
        if action == "describe" and not arguments:
            print(json.dumps(describe()), file=result_stream, flush=True)
        elif action in actions and len(arguments) in (2, 3):
            name, value, zone = (*arguments, "")[:3]
            change(action, f"{name.lower().rstrip('.')}.", value, zone.lower())
        else:
            usage = " | ".join(["describe", *(f"{action_name} NAME VALUE [ZONE]" for action_name in actions)])
            print(f"usage: {os.path.basename(sys.argv[0])} {usage}", file=sys.stderr)
            return 2
        return 0
    except Refused as refused:
        reported_error = refused
    except (
        AttributeError,
        IndexError,
        KeyError,
        TypeError,
        ValueError,
    ) as error:
        # A response has an unexpected format.
        reported_error = Refused(
            f"the DNS provider's response has an unexpected format ({type(error).__name__}): check the configured API "
            "URL",
            "unavailable",
        )
    for value in secrets:
        reported_error.error = reported_error.error.replace(value, "****")
    document = {"error": reported_error.error, "cause": reported_error.cause, "retry_after": reported_error.retry_after}
    print(
        json.dumps({key: value for key, value in document.items() if value is not None}), file=result_stream, flush=True
    )
    return 1


# Earlier names, which existing plugins import.
needed = require_value
address = read_url_setting
hurried = with_quick_first_attempt
call = send_json_request
failure = build_status_error
