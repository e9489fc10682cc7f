"""Stores http-01 responses as objects in a bucket of S3 or a compatible service."""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import quote, urlsplit

import attrs
import httpx
import trio
from typing_extensions import override

from acme_manager.common.config.http_stores import AWS_REGION, S3Config
from acme_manager.common.errors import ChallengeFailed
from acme_manager.common.net.tls import get_shared_tls_context
from acme_manager.common.net.transport import ProxyAwareHttpTransport
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.files import read_single_value_file
from acme_manager.server.http01.external_store import WELL_KNOWN, Http01ResponseStore

_TIMEOUT_SECONDS = 10.0  # to connect, and for each read and write
_MAX_ERROR_LENGTH = 300
_LOCATION_FIELDS = ("bucket", "endpoint", "region", "prefix")
_ALGORITHM = "AWS4-HMAC-SHA256"
_BACKOFF_SECONDS = (0.5, 1.0, 2.0)  # AWS asks for retries after 500 and 503 (SlowDown)
_DOMAINS_BY_REGION_PREFIX = {  # AWS partitions
    "cn-": "amazonaws.com.cn",
    "eusc-": "amazonaws.eu",
    "us-iso-": "c2s.ic.gov",
    "us-isob-": "sc2s.sgov.gov",
    "us-isof-": "csp.hci.ic.gov",
    "eu-isoe-": "cloud.adc-e.uk",
}


@attrs.frozen(kw_only=True, eq=False, repr=False)
class S3ChallengeStore(Http01ResponseStore):
    """A store in one S3 bucket. `config` must come from `apply_s3_defaults`.

    Credentials are read for each request, so changes apply immediately.
    """

    config: S3Config
    environ: Mapping[str, str]
    clock: Clock

    @classmethod
    def from_location(cls, location: Mapping[str, str], environ: Mapping[str, str], clock: Clock) -> S3ChallengeStore:
        """Recreate the store from the result of `describe_location`. Raises ChallengeFailed."""
        try:
            fields = {name: location[name] for name in _LOCATION_FIELDS}
        except KeyError as error:
            raise ChallengeFailed(
                f"can't clean up an http-01 response in S3: the stored cleanup record lacks the field {error}. The "
                "leftover object is harmless; no action is needed"
            ) from None
        path_style = location.get("path_style") == "true"
        bundle = location.get("ca_bundle", "")
        config = S3Config(**fields, path_style=path_style, ca_bundle=Path(bundle) if bundle else None)
        return cls(config=config, environ=environ, clock=clock)

    @override
    def describe_location(self) -> Mapping[str, str]:
        path_style = "true" if self.config.path_style else "false"
        bundle = str(self.config.ca_bundle or "")
        return {
            **{name: getattr(self.config, name) for name in _LOCATION_FIELDS},
            "path_style": path_style,
            "ca_bundle": bundle,
        }

    @override
    async def put_response(self, token: str, key_authorization: str) -> None:
        headers = {"x-amz-acl": self.config.acl} if self.config.acl else {}
        # No cache on the way to the CA may keep the response.
        headers |= {
            "content-type": "text/plain",
            "cache-control": "no-store",
        }
        await self._send_with_retries("PUT", token, headers, key_authorization.encode())

    @override
    async def remove_response(self, token: str) -> None:
        await self._send_with_retries("DELETE", token, {}, b"")

    async def _send_with_retries(self, method: str, token: str, headers: Mapping[str, str], body: bytes) -> None:
        for backoff_seconds in (*_BACKOFF_SECONDS, None):
            response = await self._send_signed_request(method, token, headers, body)
            if response.is_success or (method == "DELETE" and response.status_code == httpx.codes.NOT_FOUND):
                return
            if backoff_seconds is None or not (
                response.is_server_error or response.status_code == httpx.codes.TOO_MANY_REQUESTS
            ):
                status = f"{response.status_code} {_extract_s3_error(response.text)}"
                raise ChallengeFailed(
                    f"{self._describe_request(method)} failed with status {status} (check the S3 endpoint, the "
                    "credentials and the bucket's permissions)"
                )
            await trio.sleep(backoff_seconds)

    async def _send_signed_request(
        self, method: str, token: str, headers: Mapping[str, str], body: bytes
    ) -> httpx.Response:
        config = self.config
        origin, path = build_challenge_object_url(config, token)
        signed_headers = sign_s3_request(
            method,
            urlsplit(origin).netloc,
            path,
            headers,
            body,
            region=config.region,
            credentials=read_s3_credentials(self.environ),
            at=self.clock.now(),
        )
        try:
            transport = ProxyAwareHttpTransport(
                get_shared_tls_context(config.ca_bundle), self.environ, max_connections=1, idle_timeout=0
            )
            async with httpx.AsyncClient(transport=transport, timeout=_TIMEOUT_SECONDS) as client:
                return await client.request(method, origin + path, headers=signed_headers, content=body)
        except (httpx.HTTPError, OSError) as error:
            raise ChallengeFailed(
                f"{self._describe_request(method)} failed: {str(error) or type(error).__name__}"
            ) from error

    def _describe_request(self, method: str) -> str:
        return f"bucket '{self.config.bucket}' at {self.config.endpoint}: {method}"


def apply_s3_defaults(config: S3Config, environ: Mapping[str, str]) -> S3Config:
    """Fill in missing settings from the AWS environment variables or from defaults."""
    region = config.region or environ.get("AWS_REGION") or environ.get("AWS_DEFAULT_REGION") or AWS_REGION
    path_style = bool(config.endpoint) if config.path_style is None else config.path_style
    domain = next(
        (domain for prefix, domain in _DOMAINS_BY_REGION_PREFIX.items() if region.startswith(prefix)), "amazonaws.com"
    )
    endpoint = config.endpoint or f"https://s3.{region}.{domain}"
    return attrs.evolve(config, region=region, path_style=path_style, endpoint=endpoint)


def build_challenge_object_url(config: S3Config, token: str) -> tuple[str, str]:
    """Return the URL of a token's object in two parts: scheme with authority, and path."""
    key = "/".join(part for part in (config.prefix, WELL_KNOWN, token) if part)
    scheme, authority = urlsplit(config.endpoint)[:2]
    if config.path_style:
        return f"{scheme}://{authority}", escape_s3_path(f"/{config.bucket}/{key}")
    return f"{scheme}://{config.bucket}.{authority}", escape_s3_path(f"/{key}")


def read_s3_credentials(environ: Mapping[str, str]) -> S3Credentials:
    """Read AWS's own variables, or the files specified by `AWS_…_FILE`. Raises ChallengeFailed."""
    access_key = _read_header_safe_variable(environ, "AWS_ACCESS_KEY_ID")
    secret_key = _read_variable_or_file(environ, "AWS_SECRET_ACCESS_KEY")
    if not access_key or not secret_key:
        message = (
            "the S3 bucket's credentials are missing: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (or their "
            "_FILE forms)"
        )
        raise ChallengeFailed(
            f"{message} in the .env file next to config.yml on all nodes; the .env file is reloaded within 30 s"
        )
    return S3Credentials(access_key, secret_key, _read_header_safe_variable(environ, "AWS_SESSION_TOKEN"))


def _read_header_safe_variable(environ: Mapping[str, str], name: str) -> str:
    """Return a value that is sent in a header, without the line breaks of a file. Raises ChallengeFailed."""
    value = "".join(_read_variable_or_file(environ, name).split())
    if not (value.isascii() and value.isprintable()):
        raise ChallengeFailed(f"{name} contains characters that are not allowed in an HTTP header; correct its value")
    return value


def _read_variable_or_file(environ: Mapping[str, str], name: str) -> str:
    path = environ.get(f"{name}_FILE", "")
    try:
        return (environ.get(name) or (read_single_value_file(path) if path else "")).strip()
    except ValueError as error:
        raise ChallengeFailed(
            f"the file in {name}_FILE can't be read: {error}; check the path in that variable"
        ) from None


def _extract_s3_error(xml_body: str) -> str:
    """Return S3's error code and message. They reveal nothing of the request except the access key ID."""
    parts = re.findall(r"<(?:Code|Message)>([^<]*)</", xml_body)
    return ": ".join(parts)[:_MAX_ERROR_LENGTH]


@attrs.frozen
class S3Credentials:
    """An access key for AWS or a compatible service."""

    access_key: str
    secret_key: str = attrs.field(repr=False)
    session_token: str = attrs.field(default="", repr=False)


def sign_s3_request(
    method: str,
    host: str,
    path: str,
    headers: Mapping[str, str],
    body: bytes,
    *,
    region: str,
    credentials: S3Credentials,
    at: datetime,
) -> dict[str, str]:
    """Return the given headers together with those of AWS Signature Version 4.

    `path` must be escaped with `escape_s3_path`, and has no query. `host` includes the port unless it is the default.
    """
    timestamp = at.astimezone(UTC).strftime("%Y%m%dT%H%M%SZ")
    digest = hashlib.sha256(body).hexdigest()
    token_header = {"x-amz-security-token": credentials.session_token} if credentials.session_token else {}
    all_headers = {
        **{name.lower(): value for name, value in headers.items()},
        **token_header,
        "host": host,
        "x-amz-content-sha256": digest,
        "x-amz-date": timestamp,
    }
    header_names = ";".join(sorted(all_headers))
    header_lines = [f"{name}:{' '.join(all_headers[name].split())}" for name in sorted(all_headers)]
    canonical_request = "\n".join([method, path, "", *header_lines, "", header_names, digest])
    scope = f"{timestamp[:8]}/{region}/s3/aws4_request"
    string_to_sign = "\n".join([_ALGORITHM, timestamp, scope, hashlib.sha256(canonical_request.encode()).hexdigest()])
    signing_key = b"AWS4" + credentials.secret_key.encode()
    for part in scope.split("/"):
        signing_key = hmac.digest(signing_key, part.encode(), "sha256")
    signature = hmac.digest(signing_key, string_to_sign.encode(), "sha256").hex()
    authorization = f"Credential={credentials.access_key}/{scope},SignedHeaders={header_names},Signature={signature}"
    return {**all_headers, "authorization": f"{_ALGORITHM} {authorization}"}


def escape_s3_path(path: str) -> str:
    """Escape a path as in S3's signatures: everything but unreserved characters and slashes, once."""
    return quote(path, safe="/-_.~")
