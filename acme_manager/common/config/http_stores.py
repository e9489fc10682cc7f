"""`issuer.<name>.http_challenge_config`: where to put http-01 responses that another web server serves.

`http_challenge` selects the store. If it selects none, the keys do, for certificates that choose a store themselves.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.address import parse_server_address
from acme_manager.common.config.readers import CertificateFile, Reader
from acme_manager.common.config.schema import read_nested_section, register_required_keys
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN

MEMCACHED_PORT = 11211
AWS_REGION = "us-east-1"

Server = tuple[str, int]


@attrs.frozen(kw_only=True)
class WebrootConfig:
    """`http_challenge: webroot`."""

    # Document roots; responses go to .well-known/acme-challenge below each.
    roots: Annotated[tuple[Path, ...], _read_document_roots]


@attrs.frozen(kw_only=True)
class MemcachedConfig:
    """`http_challenge: memcached`."""

    servers: Annotated[tuple[Server, ...], _read_memcached_servers]  # each gets every response


@attrs.frozen(kw_only=True)
class S3Config:
    """`http_challenge: s3`. The credentials are in AWS's variables."""

    bucket: Annotated[
        str,
        _make_pattern_reader(r"[a-z0-9][a-z0-9.-]{1,61}[a-z0-9]", "a bucket name: 3 to 63 of a-z, 0-9, '-' and '.'"),
    ]
    endpoint: Annotated[str, _read_s3_endpoint] = ""  # URL without a path; empty: AWS's for the region
    # Empty: AWS_REGION or AWS_DEFAULT_REGION, else us-east-1.
    region: Annotated[str, _make_pattern_reader(r"[a-z0-9-]{1,64}", "a region, like eu-central-1")] = ""
    prefix: Annotated[str, _read_s3_prefix] = (
        ""  # prefix of all keys: the path that the web server uses as its document root
    )
    # The bucket is in the path, not in the host name; None: only with an endpoint.
    path_style: Annotated[bool | None, readers.read_boolean] = None
    # A canned ACL, like public-read; empty: none, since most buckets no longer accept one.
    acl: Annotated[str, _make_pattern_reader(r"[a-z-]{1,64}", "a canned ACL, like public-read")] = ""
    ca_bundle: CertificateFile = None  # PEM; trusted instead of the system's roots


HttpStoreConfig = WebrootConfig | MemcachedConfig | S3Config

BUILTIN_RESPONDERS = (STORED_BUILTIN, "tls-alpn-01")
"""The values of `http_challenge` for which the nodes answer challenges themselves."""

STORES: Mapping[str, type[HttpStoreConfig]] = {"webroot": WebrootConfig, "memcached": MemcachedConfig, "s3": S3Config}
REQUIRED_KEY_BY_STORE = {"webroot": "roots", "memcached": "servers", "s3": "bucket"}
"""The key that each store requires."""


def select_http_store(http_challenge: object, raw: Any) -> tuple[str, Any] | None:
    """Return the selected store and its keys; None for a text without a store, which the Go original ignored.

    With a store, a text is the value of its required key. Raises ValueError.
    """
    name = str(http_challenge)
    if isinstance(raw, str):
        return (name, {REQUIRED_KEY_BY_STORE[name]: raw}) if name in STORES else None
    if name not in STORES and isinstance(raw, dict):
        name = next((store for store, key in REQUIRED_KEY_BY_STORE.items() if key in raw), "")
    if name not in STORES:
        keys = ", ".join(f"'{key}' ({store})" for store, key in REQUIRED_KEY_BY_STORE.items())
        raise ValueError(f"must be a mapping with one of {keys}")
    return name, raw


def parse_memcached_server(text: str) -> Server:
    """Parse `host`, `host:port` or `[v6]:port`. Raises ValueError."""
    return parse_server_address("" if text.count(":") > 1 and "[" not in text else text, MEMCACHED_PORT)


def _read_one_or_many(value: Any, description: str) -> list[str]:
    entries = value if isinstance(value, list) else str(readers.read_string(value)).split(",")
    if not entries:
        raise ValueError(f"must be {description}, or a list of them")
    return [readers.read_nonempty_string(entry) for entry in entries]


def _read_document_roots(value: Any) -> tuple[Path, ...]:
    roots = _read_one_or_many(value, "the document root of a web server")
    if any("\n" in root for root in roots):
        raise ValueError("must be paths without line breaks")
    return tuple(map(readers.read_absolute_path, roots))


def _read_memcached_servers(value: Any) -> tuple[Server, ...]:
    return tuple(map(parse_memcached_server, _read_one_or_many(value, "a memcached server")))


def _read_s3_endpoint(value: Any) -> str:
    url = str(readers.read_http_url(value))
    parts = urlsplit(url)
    if parts.path or parts.query or parts.fragment:
        raise ValueError(
            "must be a URL without a path, like https://s3.example.com: 'bucket' and 'prefix' are separate keys"
        )
    return url


def _make_pattern_reader(pattern: str, description: str) -> Reader:
    def read_matching_string(value: Any) -> str:
        if not re.fullmatch(pattern, readers.read_string(value)):
            raise ValueError(f"must be {description}")
        return str(value)

    return read_matching_string


def _read_s3_prefix(value: Any) -> str:
    prefix = readers.read_string(value).strip("/")
    if any(part in {"", ".", ".."} for part in prefix.split("/")) or not prefix.isprintable():
        raise ValueError("must be a path in the bucket, like www or sites/www")
    return prefix


def read_http_store_config(challenge_and_config: tuple[object, Any]) -> HttpStoreConfig | None:
    """Parse `http_challenge_config` as the section of the store that `http_challenge` selects."""
    selected = select_http_store(*challenge_and_config)
    return None if selected is None else read_nested_section(selected[1], STORES[selected[0]])


register_required_keys(
    {
        "roots": "the document roots to write challenge responses to, like [/var/www/html]",
        "servers": f"the memcached servers, like [127.0.0.1:{MEMCACHED_PORT}]",
        "bucket": "the bucket's name",
    }
)
