"""Normalizes the server's URL as users write it.

The agent and `acme-manager` share this module, so it imports only the standard library.
"""

from __future__ import annotations

import re
from urllib.parse import urlsplit

API_PATH = "/api/v1"
_DEFAULT_PORTS = {"http": 80, "https": 443}


def normalize_server_url(url: str) -> str:
    """Return a URL without its default port and without `/api/v1` or `/ui` at the end. Raises ValueError."""
    parts = urlsplit(url if "://" in url else f"https://{url}")
    host = parts.hostname or ""
    if not host.isascii():
        host = host.encode("idna").decode()
    has_extra_parts = "@" in parts.netloc or parts.query or parts.fragment
    if parts.scheme not in _DEFAULT_PORTS or not host or has_extra_parts or re.search("[^!-~]", host + parts.path):
        raise ValueError("not a server URL")
    address = f"[{host}]" if ":" in host else host
    if parts.port not in {None, _DEFAULT_PORTS[parts.scheme]}:
        address = f"{address}:{parts.port}"
    path = parts.path.rstrip("/").removesuffix(API_PATH).removesuffix("/ui")
    return f"{parts.scheme}://{address}{path}"
