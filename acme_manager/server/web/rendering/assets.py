"""The UI's style sheet, script and icons. The style sheet and the script are each joined from several source files."""

from __future__ import annotations

import functools
import gzip
import hashlib
import re
from collections.abc import Iterable, Mapping
from importlib import resources

import msgspec
from markupsafe import Markup
from quart import Blueprint, Response, abort

from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request

routes = Blueprint("ui_assets", __name__, url_prefix="/ui/static")

_STATIC_FOLDER = resources.files("acme_manager.server.web") / "static"
# In cascade order. The files in css/pages follow.
_STYLE_SHEETS = ("tokens", "base", "layout", "buttons", "forms", "tables", "feedback", "figures", "shell")
# The scripts share one scope, and `start` runs last.
_SCRIPTS = (
    "interaction",
    "times",
    "clipboard",
    "selection",
    "menus",
    "toasts",
    "global-search",
    "live-regions",
    "live-updates",
    "forms",
    "start",
)
_ICON_SYMBOL = re.compile(r'<symbol id="([a-z0-9-]+)"[^>]*>(.*?)</symbol>')
_CACHE_FOREVER = "public, max-age=31536000, immutable"  # the URL changes with the content
_CACHE_NEVER = "no-store"  # for a page from a node of another version, which expects other content


class AssetQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of a static file. `v` is the digest of the version that the page expects."""

    v: str | None = None


class StaticAsset:
    """A file that is served from memory."""

    def __init__(self, text: str, content_type: str) -> None:
        self.content = text.encode()
        self.compressed = gzip.compress(self.content, mtime=0)
        self.content_type = content_type
        self.digest = hashlib.sha256(self.content).hexdigest()[:16]


@functools.cache
def load_static_assets() -> Mapping[str, StaticAsset]:
    """Return the files below `/ui/static`, by name."""
    page_styles = sorted(f"css/pages/{entry.name}" for entry in (_STATIC_FOLDER / "css/pages").iterdir())
    style_sheet = _join_files([*(f"css/{name}.css" for name in _STYLE_SHEETS), *page_styles])
    script = _join_files(f"js/{name}.js" for name in _SCRIPTS)
    return {
        "app.css": StaticAsset(style_sheet, "text/css; charset=utf-8"),
        "app.js": StaticAsset(f'"use strict";\n(() => {{\n{script}}})();\n', "text/javascript; charset=utf-8"),
        "icon.svg": StaticAsset(_read_file("icon.svg"), "image/svg+xml"),
    }


def get_asset_url(name: str) -> str:
    """Return the URL of a static file, relative to any page."""
    return f"static/{name}?v={load_static_assets()[name].digest}"


def render_icon(name: str) -> Markup:
    """Return a decorative icon from `static/icons.svg`. Raises KeyError for an unknown name.

    The icon is inlined, because some browsers block `<use>` of another file under our Content Security Policy.
    """
    return _load_icons()[name]


def render_copy_button(text: str, label: str = "Copy") -> Markup:
    """Return a button that copies a text to the clipboard. It stays hidden without JavaScript."""
    return Markup(
        '<button type="button" class="copy" data-copy="{text}" title="{label}" hidden>'
        '{icons}<span class="visually-hidden">{label}</span></button>'
    ).format(text=text, label=label, icons=render_icon("copy") + render_icon("check"))


@routes.get("/<name>")
async def serve_static_asset(name: str) -> Response:
    """Return a static file. No login is required, as the login page needs these files."""
    asset = load_static_assets().get(name) or abort(404)
    is_current_version = parse_query(AssetQuery).v in {None, asset.digest}
    headers = {
        "Cache-Control": _CACHE_FOREVER if is_current_version else _CACHE_NEVER,
        "X-Content-Type-Options": "nosniff",
        "Vary": "Accept-Encoding",
    }
    if "gzip" in current_request().headers.get("Accept-Encoding", ""):
        headers["Content-Encoding"] = "gzip"
        return Response(asset.compressed, headers=headers, content_type=asset.content_type)
    return Response(asset.content, headers=headers, content_type=asset.content_type)


@functools.cache
def _load_icons() -> Mapping[str, Markup]:
    template = '<svg class="icon" viewBox="0 0 24 24" aria-hidden="true">{}</svg>'
    symbols = _ICON_SYMBOL.findall(_read_file("icons.svg"))
    return {name: Markup(template.format(shapes)) for name, shapes in symbols}  # noqa: S704 our own file


def _read_file(path: str) -> str:
    return (_STATIC_FOLDER / path).read_text(encoding="utf-8")


def _join_files(paths: Iterable[str]) -> str:
    return "\n".join(map(_read_file, paths))
