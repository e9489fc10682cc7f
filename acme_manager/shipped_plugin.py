"""The DNS plugins that ship with us (plugins/): what each reads, and what they have in common.

Each is a process that lives for a moment, so this has nothing but Python's own library.
"""

from __future__ import annotations

import http.client
import ipaddress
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

Answer = tuple[int, Mapping[str, str], Any]
_PROXIES = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy")
WEB = ("SSL_CERT_FILE", "SSL_CERT_DIR", *_PROXIES)
"""The variables that all share; the first two specify CAs to trust instead of the system's."""
ANSWER_LIMIT = 1 << 26  # bytes
secrets: list[str] = []  # never shown, not even if a server repeats them


class Shipped(NamedTuple):
    """What the server knows of a plugin. Every variable with one of the prefixes is meant for it."""

    name: str
    summary: str
    prefixes: tuple[str, ...]  # the first is used for POLLING_INTERVAL and PROPAGATION_TIMEOUT
    optional: tuple[str, ...]
    required: Mapping[str, str] = {}  # variable to a description of its value
    one_of: Mapping[str, str] = {}  # the same, but one is enough; also listed in `optional`
    also: tuple[str, ...] = ()  # lego's other names for it
    recorded: bool = False  # tested against a mock server that answers as documented, not against a real one
    patience: float = 120.0  # seconds; the default of PROPAGATION_TIMEOUT
    limit: float = 90.0  # seconds allowed per run; the plugin limits each of its requests
    keeps: int = 0  # how many values of a name; 0: unlimited, or unknown

    @property
    def variables(self) -> tuple[str, ...]:
        """All variables that it may get, without the `_FILE` forms."""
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
        patience=60.0,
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
        patience=60.0,
        limit=240.0,
    ),
    Shipped(
        name="httpreq",
        summary="your own server that accepts POST /present and /cleanup",
        prefixes=("HTTPREQ_",),
        required={"HTTPREQ_ENDPOINT": "the URL of the server that writes the records"},
        optional=("HTTPREQ_MODE", "HTTPREQ_USERNAME", "HTTPREQ_PASSWORD", "HTTPREQ_HTTP_TIMEOUT", *WEB),
        patience=60.0,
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
    """Nothing was done. The message tells people why; `cause` is credentials, zone, unavailable or input."""

    def __init__(self, error: str, cause: str = "input", retry_after: int | None = None) -> None:
        super().__init__(error)
        self.error, self.cause, self.retry_after = error, cause, retry_after


class NoRedirects(urllib.request.HTTPRedirectHandler):
    """Credentials are sent only to the configured address."""

    def redirect_request(self, *_: Any) -> None:
        """Follow none."""


def setting(*names: str, default: str = "") -> str:
    """Return the first of these variables that is set; NAME_FILE can specify a file with the value instead."""
    for name in names:
        value, path = os.environ.get(name, "").strip(), os.environ.get(f"{name}_FILE", "").strip()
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
    """Return such a value for a header. Invisible characters and curly quotes come from editors and mails."""
    value = setting(*names).strip(" \ufeff\u200b\u2060\u2018\u2019\u201c\u201d\u201e")
    if value:
        secrets.append(value)
    if not value.isascii() or not value.isprintable():
        raise Refused(
            f"{names[0]} contains characters that are not allowed in HTTP headers: copy the value again as plain text"
        )
    return value


def mask_all(public: Collection[str]) -> None:
    """Never show the values of all other variables, nor the files that they specify, nor either as part of a URL."""
    found = set()
    for name, value in os.environ.items():
        if name in public:
            continue
        found.add(value)
        if name.endswith(("_FILE", "_PATH")):
            with suppress(OSError, ValueError), open(value, encoding="utf-8-sig") as file:
                found.add(file.read(65536).strip())
    found |= {quoted for value in found for quoted in (urllib.parse.quote(value, ""), urllib.parse.quote_plus(value))}
    secrets.extend(sorted((value for value in found if len(value) >= 4), key=len, reverse=True))


def needed(name: str, value: str, what: str) -> str:
    """Return a variable's value, which must not be empty."""
    if not value:
        raise Refused(f"{name} is not set; it must be {what}")
    return value


def address(name: str, what: str, default: str = "") -> str:
    """Return a URL without its final slash."""
    url = needed(name, setting(name, default=default), what).rstrip("/")
    try:
        parts = urllib.parse.urlsplit(url)
        good = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0 and "@" not in parts.netloc
        good = good and not (parts.query or parts.fragment)
    except ValueError:
        good = False
    if not good or not (url.isascii() and url.isprintable()):
        raise Refused(f"{name} must be {what}, such as https://host:8443, without a user name and password")
    return url


def number(name: str, default: float, least: float = 0.001, most: float = 86400) -> float:
    """Return a number, mostly of seconds."""
    text = setting(name, default=f"{default:g}")
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not least <= value <= most:
        raise Refused(f"{name}: '{text}' is not a number of seconds from {least:g} to {most:g}")
    return value


def description(plugin: str) -> dict[str, Any]:
    """Return what the `describe` of a plugin in SHIPPED prints."""
    known = next(one for one in SHIPPED if one.name == plugin)
    *_, timeout, interval = known.variables
    return {
        "version": 1,
        "name": plugin,
        "summary": known.summary,
        "required": [*known.required],
        "optional": known.variables[len(known.required) :],
        "timing": {"timeout": number(timeout, known.patience), "interval": number(interval, 2)},
    }


def proxy_handlers(url: urllib.parse.SplitResult) -> list[urllib.request.BaseHandler]:
    """Return what makes urllib send a request directly, if it should: it doesn't know all that NO_PROXY may contain."""
    host, listed = url.hostname or "", (os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")).lower()
    entries = listed.replace(",", " ").split()
    try:
        address = ipaddress.ip_address(host)
        direct = address.is_loopback or any(
            address in ipaddress.ip_network(one, False) for one in entries if "/" in one
        )
    except ValueError:  # a name, or a wrong network
        direct = host == "localhost" or any(host.endswith(one[1:]) for one in entries if one.startswith("*."))
    if direct or urllib.request.proxy_bypass(url.netloc):
        return [urllib.request.ProxyHandler({})]
    proxy = urllib.request.getproxies().get(url.scheme, "")
    try:
        parts = urllib.parse.urlsplit(proxy if "://" in proxy else f"http://{proxy}")
        good = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        good = False
    if proxy and not good:
        raise Refused(f"{url.scheme.upper()}_PROXY must be a URL like http://proxy.example:3128")
    return []


def hurried(connect: Callable[..., socket.socket]) -> Callable[..., socket.socket]:
    """Return a function that soon tries the next address at first: many hosts have IPv6 that leads nowhere."""

    def connect_soon(place: tuple[str, int], timeout: float | None, *more: Any, **options: Any) -> socket.socket:
        try:
            found = connect(place, 1, *more, **options)
        except socket.gaierror:
            raise
        except OSError:
            return connect(place, timeout, *more, **options)
        found.settimeout(timeout)
        return found

    return connect_soon


def call(method: str, url: str, headers: Mapping[str, str], body: Any = None, timeout: float = 30) -> Answer:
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
    request = urllib.request.Request(url, data, headers, method=method)  # noqa: S310 checked by `address`
    try:
        try:
            answer = urllib.request.build_opener(*handlers).open(request, timeout=timeout)
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            status, headers, text = answer.code, answer.headers, answer.read(ANSWER_LIMIT)
    except (OSError, http.client.HTTPException) as error:
        reason = getattr(error, "reason", error)
        if isinstance(reason, ssl.SSLCertVerificationError):
            why = f"{reason.verify_message}; set SSL_CERT_FILE to a file with the certificate of its CA"
            raise Refused(f"the TLS certificate of {parts.netloc} can't be trusted: {why}") from None
        why = getattr(reason, "strerror", None) or str(reason) or type(reason).__name__
        if len(handlers) == 1 and urllib.request.getproxies().get(parts.scheme, "").startswith("https:"):
            why += f"; {parts.scheme.upper()}_PROXY is an https:// URL, but this plugin supports only http:// proxies"
        raise Refused(f"{parts.netloc} can't be reached: {why}", "unavailable") from None
    if 300 <= status < 400:
        raise Refused(f"{parts.netloc} redirects (HTTP status {status}); configure the address that it redirects to")
    try:
        return status, headers, json.loads(text)
    except ValueError:
        return status, headers, None


def failure(who: str, status: int, headers: Mapping[str, str], said: object = "") -> Refused:
    """Return the error for an unexpected status, with what the server said about it."""
    causes = {401: "credentials", 403: "credentials", 404: "zone", 408: "unavailable", 429: "unavailable"}
    wait, words = headers.get("Retry-After", ""), " ".join(str(said or "").split())[:300]
    return Refused(
        f"{who} responded with HTTP status {status}{': ' if words else ''}{words}",
        causes.get(status, "unavailable" if status >= 500 else "input"),
        int(wait) if wait.isascii() and wait.isdecimal() else None,
    )


def main(describe: Callable[[], dict[str, Any]], change: Callable[[str, str, str, str], None], *more: str) -> int:
    """Run `describe`, or `present`, `cleanup` or an action in `more` with `NAME VALUE [ZONE]`.

    Exit 0: done; 1: refused; 2: wrong usage.
    """
    actions = ("present", "cleanup", *more)
    action, *rest = sys.argv[1:] or [""]
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # some libraries print
    socket.create_connection = hurried(socket.create_connection)  # for urllib
    try:
        if action == "describe" and not rest:
            print(json.dumps(describe()), file=answers, flush=True)
        elif action in actions and len(rest) in (2, 3):
            name, value, zone = (*rest, "")[:3]
            change(action, f"{name.lower().rstrip('.')}.", value, zone.lower())
        else:
            usage = " | ".join(["describe", *(f"{one} NAME VALUE [ZONE]" for one in actions)])
            print(f"usage: {os.path.basename(sys.argv[0])} {usage}", file=sys.stderr)
            return 2
        return 0
    except Refused as refused:
        why = refused
    except (AttributeError, IndexError, KeyError, TypeError, ValueError) as defect:  # unexpected format of a response
        why = Refused(
            f"the DNS provider's response has an unexpected format ({type(defect).__name__}): check the configured API "
            "URL",
            "unavailable",
        )
    for value in secrets:
        why.error = why.error.replace(value, "****")
    document = {"error": why.error, "cause": why.cause, "retry_after": why.retry_after}
    print(json.dumps({key: value for key, value in document.items() if value is not None}), file=answers, flush=True)
    return 1
