"""Serves the manual's website, which came with this installation, at `/ui/manual/`.

No login is required: the people who need the manual most may be unable to log in.
"""

from __future__ import annotations

import base64
import gzip
import hashlib
import re
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.common.build import find_manual_site_folder
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.web.rendering.page import redirect_to

routes = Blueprint("ui_manual", __name__, url_prefix="/ui/manual")

_CONTENT_TYPES = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".json": "application/json",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".xml": "application/xml",
}
_FILE_NAME = re.compile(r"(?:[\w-]+/)*[\w-][\w.-]*", re.ASCII)  # relative, and without `..` or hidden files
_NAME_WITH_DIGEST = re.compile(r".+\.[0-9a-f]{8}\.min\.\w+")
_INLINE_SCRIPT = re.compile(rb"<script>(.*?)</script>", re.DOTALL)
# The search dialog adds its styles at run time, and the theme's icons are `data:` URLs.
_CSP_TEMPLATE = (
    "default-src 'none'; script-src {scripts}; style-src 'self' 'unsafe-inline'; img-src 'self' data:; "
    "connect-src 'self'; form-action 'none'; frame-ancestors 'none'; base-uri 'none'"
)
_MAX_CACHED_FILES = 128
_NOT_BUILT_MESSAGE = (
    "This installation lacks the manual's website. In a checkout, run scripts/docs and reload this page. "
    "Otherwise, install ACME Manager again from a package, or with pip's build isolation.\n"
)
_NOT_FOUND_MESSAGE = "The manual has no such page. Its contents and search are at /ui/manual/ on this server.\n"


class _CachedManualFile(msgspec.Struct, frozen=True):
    """A file of the website, ready to be sent."""

    content: bytes
    compressed: bytes
    digest: str
    headers: Mapping[str, str]


@routes.get("")
async def redirect_to_manual_folder() -> Response:
    """Redirect to the first page, from the address without a final slash."""
    return redirect_to("manual/index.html")


@routes.get("/")
async def redirect_to_manual_index() -> Response:
    """Redirect to the first page."""
    return redirect_to("index.html")


@routes.get("/<path:name>")
async def serve_manual_file(name: str) -> Response:
    """Return a file of the website. All of its links are relative, so it works below any path prefix."""
    site = find_manual_site_folder()
    manual_file = await trio.to_thread.run_sync(_find_manual_file, site, name) if site else None
    if manual_file is None:  # as text, because the links on the UI's error page only work directly below /ui/
        return Response(
            _NOT_FOUND_MESSAGE if site else _NOT_BUILT_MESSAGE, 404, content_type="text/plain; charset=utf-8"
        )
    request = current_request()
    if request.if_none_match.contains_weak(manual_file.digest):
        return Response(b"", 304, headers=dict(manual_file.headers))
    if request.accept_encodings["gzip"]:
        return Response(manual_file.compressed, headers={**manual_file.headers, "Content-Encoding": "gzip"})
    return Response(manual_file.content, headers=dict(manual_file.headers))


def _find_manual_file(site: Path, name: str) -> _CachedManualFile | None:
    path = site / name
    if not _FILE_NAME.fullmatch(name) or path.suffix not in _CONTENT_TYPES:
        return None
    try:
        return _load_manual_file(path, path.stat().st_ctime_ns)
    except OSError:
        return None


@lru_cache(maxsize=_MAX_CACHED_FILES)
def _load_manual_file(path: Path, _changed_at: int) -> _CachedManualFile:
    """Read a file. The time of its last change is part of the cache key, as an upgrade or a build replaces files."""
    content = path.read_bytes()
    digest = hashlib.sha256(content).hexdigest()[:16]
    immutable = _NAME_WITH_DIGEST.fullmatch(path.name)
    headers = {
        "Content-Type": _CONTENT_TYPES[path.suffix],
        "Content-Security-Policy": _build_content_security_policy(content if path.suffix == ".html" else b""),
        "Cache-Control": "public, max-age=31536000, immutable" if immutable else "no-cache",
        "ETag": f'W/"{digest}"',
        "Vary": "Accept-Encoding",
    }
    return _CachedManualFile(content, gzip.compress(content, mtime=0), digest, headers)


def _build_content_security_policy(html: bytes) -> str:
    """Return a Content-Security-Policy that allows no scripts except the website's files and those in this page."""
    scripts = ["'self'"]
    for script in _INLINE_SCRIPT.findall(html):
        digest = base64.b64encode(hashlib.sha256(script).digest()).decode()
        scripts.append(f"'sha256-{digest}'")
    return _CSP_TEMPLATE.format(scripts=" ".join(scripts))
