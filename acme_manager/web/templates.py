"""Renders Jinja templates and serves static assets. Undefined names are errors, and all values are escaped."""

from __future__ import annotations

import functools
import gzip
import hashlib
import re
from collections.abc import Mapping
from importlib import resources
from typing import Any

import trio
from jinja2 import Environment, PackageLoader, StrictUndefined
from jinja2.ext import Extension
from markupsafe import Markup
from quart import Blueprint, Response, abort

from acme_manager import __version__
from acme_manager.api.request import current_request
from acme_manager.domain.sizes import shortened
from acme_manager.util.concurrency import Checkpoints
from acme_manager.web import filters

# Control characters, and those that change the text's direction (Unicode TR 36, 3.2): they can disguise a name.
_UNSEEN = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u202a-\u202e\u2066-\u2069\ufeff]")

_MARKED_UP = r"""
    (?<!\w)'[^'\n]*`[^'\n]*'(?!\w)  # somebody else's text, which stays as it is
    | `[^`\n]+`  # code
    | \b\d{4}-\d\d-\d\d[ ]\d\d:\d\d[ ]UTC\b  # as in the reasons of plans (domain/renewal_plan.py)
"""
_IN_MESSAGES = re.compile(f"({_MARKED_UP})", re.VERBOSE)
_WITH_LINKS = re.compile(rf"({_MARKED_UP} | https://\S*[\w/=-])", re.VERBOSE)
_COMMAND = re.compile("`(acme-manager-\\w+|systemctl|journalctl|vault) ")  # commands that users run verbatim
_COPY = Markup(' <button type="button" class="copy" data-copy="{}" hidden>Copy</button>')
_LONGEST_LINK = 80

_INDENTATION = re.compile(r"^[ \t]+", re.MULTILINE)
SAID: Mapping[str, str] = {
    "requested": "The certificate has been requested. You can follow the progress below.",
    "dismissed": "The alert has been dismissed. You can request the certificate again at any time.",
    "dismissed-host": "Removed from the list. A host is listed again as soon as its agent sends another report.",
    "redelivering": "The agent will redeploy the certificates within a minute, and then report the result.",
    "host-removed": (
        "The host's token has been revoked. Its certificates stay valid: if their keys may have leaked, use Replace key"
        " on the page of each certificate."
    ),
    "retrying": "All certificates that failed with this error are being retried, within the CAs' rate limits.",
    "renewing": "The renewal has started. The current certificate stays in use until the new one is ready.",
    "changed": "The certificate has been updated.",
    "changing": "Your changes have been saved, and a new certificate has been ordered. The progress is shown below.",
    "replacing-key": "The key replacement has started. The old certificate is revoked once the new one is issued.",
    "locked-out": "The host is locked out: its tokens are revoked, and the revocation of its certificates has started.",
    "revoked": "The certificate has been revoked and deleted.",
    "earlier-revoked": "Earlier versions are revoked. Any that their CA has not revoked yet are listed below.",
    "restored": "The certificate has been restored.",
    "deleted": "The certificate has been deleted. It was not revoked, and stays valid until it expires.",
    "deleting": "The revocation has started. The certificate is deleted as soon as the CA confirms.",
    "token-renewable": "The token's holder can now renew it for up to a year, or up to the team's limit.",
    "token-changed": "The token has been updated. Its secret has not changed.",
    "token-limited": "The token can now read only the certificates that match its restrictions.",
    "serial-revoked": "The certificate has been revoked, and the CRL lists it.",
    "serial-already-revoked": "The certificate was already revoked, and the CRL lists it.",
    "root-added": "The new root has been created. Hosts get it at their agent's next run.",
    "root-retired": "The root has been retired. Hosts stop trusting it at their agent's next run.",
    "token-revoked": "The token has been revoked.",
    "found": "The certificates have been imported. Unmanaged certificates are listed first.",
    "left-alone": "The certificate is now ignored. It and its renewals raise no alerts until the date that you chose.",
    "team-changed": "The team has been saved. Saving a team does not revoke any existing tokens.",
    "contact-changed": "The contact email has been saved.",
    "team-removed": "The team has been deleted. Its tokens stay valid, without the team's limits.",
    "team-removed-with-tokens": "The team has been deleted, and its tokens have been revoked.",
    "approval-queued": "An approval request has been sent. You don't need to submit the form again.",
    "approval-requested": "An approval request has been sent. Submit the form again once it is approved.",
    "approved": "The request has been approved.",
    "approved-in-part": "Your approval has been recorded. The request also needs the approval of another team.",
    "denied": "The request has been denied. Repeated requests are rejected for 30 days, unless you approve it.",
    "withdrawn": "The request or approval has been withdrawn. Issued certificates stay valid, and are still renewed.",
    "client-approved": "The ACME client has been approved. From its next request, it has the token's permissions.",
    "client-refused": "The ACME client has been denied. Its requests now get an error that says so.",
    "clients-cleared": "The list has been cleared. ACME clients that still need a certificate will register again.",
    "started": "The bulk operation has been started.",
    "paused": "The bulk operation has been paused.",
    "resumed": "The bulk operation has been resumed.",
    "aborted": "The bulk operation has been aborted. Orders already in progress will still finish.",
    "forgotten": "The node has been removed from the cluster, and no longer counts towards the quorum.",
}
# Messages about work that continues in the background.
BEGUN = frozenset({"requested", "retrying", "renewing", "changing", "deleting", "replacing-key", "locked-out"})
routes = Blueprint("ui_assets", __name__, url_prefix="/ui/static")

_TYPES = {".css": "text/css; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".svg": "image/svg+xml"}
_FOREVER = "public, max-age=31536000, immutable"  # the URL changes with the content
_NOT_AT_ALL = "no-store"  # for a page from a node of another version, which expects other content


class _Asset:
    def __init__(self, content: bytes, type: str) -> None:
        self.content = content
        self.packed = gzip.compress(content, mtime=0)
        self.type = type
        self.digest = hashlib.sha256(content).hexdigest()[:16]


@functools.cache
def _assets() -> Mapping[str, _Asset]:
    assets = {}
    for entry in resources.files("acme_manager.web").joinpath("static").iterdir():
        content_type = _TYPES.get(entry.name[entry.name.rfind(".") :])
        if content_type is not None:
            assets[entry.name] = _Asset(entry.read_bytes(), content_type)
    return assets


def asset_url(name: str) -> str:
    """Return the URL of a file, relative to any page."""
    return f"static/{name}?v={_assets()[name].digest}"


@routes.get("/<name>")
async def asset(name: str) -> Response:
    """Return a file of the UI. No login is required, as the login page needs it."""
    static_asset = _assets().get(name) or abort(404)
    cache_control = (
        _FOREVER if current_request().args.get("v", static_asset.digest) == static_asset.digest else _NOT_AT_ALL
    )
    headers = {"Cache-Control": cache_control, "X-Content-Type-Options": "nosniff", "Vary": "Accept-Encoding"}
    if "gzip" in current_request().headers.get("Accept-Encoding", ""):
        return Response(
            static_asset.packed, headers=headers | {"Content-Encoding": "gzip"}, content_type=static_asset.type
        )
    return Response(static_asset.content, headers=headers, content_type=static_asset.type)


def _visible(value: object) -> object:
    """Replace misleading characters in a template's output with the Unicode replacement character."""
    return _UNSEEN.sub("\ufffd", value) if type(value) is str and not value.isprintable() else value


def _message(sentence: str, *, links: bool = False) -> Markup:
    """Mark up code and times in a message. Markup is returned unchanged.

    If links are allowed, URLs become links too, such as the URL at which a CA unpauses names.
    """
    if isinstance(sentence, Markup):
        return sentence
    parts = (_WITH_LINKS if links else _IN_MESSAGES).split(str(_visible(sentence)))
    return Markup().join(_marked_up(part) if index % 2 else part for index, part in enumerate(parts))


def _marked_up(part: str) -> str:
    if part.startswith("`"):
        code = Markup("<code>{}</code>").format(part.strip("`"))
        return code + _COPY.format(part.strip("`")) if _COMMAND.match(part) else code
    if part.startswith("https:"):
        link = Markup('<a href="{}" rel="noopener noreferrer" target="_blank">{}</a>')
        return link.format(part, shortened(part, _LONGEST_LINK))
    if part.startswith("'"):
        return part
    return filters.instant(part.removesuffix(" UTC"))


def _breakable(name: str) -> Markup:
    """Let a long domain break after its dots."""
    return Markup(".<wbr>").join(str(_visible(name)).split("."))


class _Unindented(Extension):
    """Removes the indentation of templates, which would make up a fifth of a page with a table."""

    def preprocess(self, source: str, name: str | None, filename: str | None = None) -> str:  # noqa: ARG002
        return _INDENTATION.sub("", source)


_USED = re.compile(r"{%-? *(?:extends|import|include) '([^']+)'")
_ready = set[str]()
_environment = Environment(
    loader=PackageLoader("acme_manager.web"),
    autoescape=True,
    finalize=_visible,
    undefined=StrictUndefined,
    trim_blocks=True,
    extensions=[_Unindented],
    auto_reload=False,
)
_environment.globals.update(asset=asset_url, version=__version__, **filters.GLOBALS)
_environment.filters.update(breakable=_breakable, message=_message, **filters.FILTERS)


async def render(template: str, context: dict[str, Any]) -> str:
    """Render a template, yielding to other tasks in between. On first use, it is compiled in a thread."""
    if template not in _ready:
        await trio.to_thread.run_sync(compile_with_parts, template)
    pieces = list[str]()
    checkpoints = Checkpoints()
    for piece in _environment.get_template(template).generate(context):
        pieces.append(piece)
        await checkpoints.take()
    return "".join(pieces)


def compile_with_parts(template: str) -> None:
    """Compile a template, and all templates that it extends, imports or includes."""
    _environment.get_template(template)
    loader = _environment.loader
    assert loader is not None
    for dependency in _USED.findall(loader.get_source(_environment, template)[0]):
        if dependency not in _ready:
            compile_with_parts(dependency)
    _ready.add(template)
