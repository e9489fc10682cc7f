"""`/ui/manual`: the manual that came with this installation, so that each page can lead to the right place in it.

Everybody can read it: who needs it most may not get in.
"""

from __future__ import annotations

import re
from functools import lru_cache

import trio
from markdown_it import MarkdownIt
from markdown_it.token import Token
from markupsafe import Markup
from quart import Blueprint, Response

from acme_manager.api.request import current_request
from acme_manager.build import manual
from acme_manager.errors import NotAuthenticated, NotFound, StorageUnavailable
from acme_manager.web.page import page
from acme_manager.web.viewer import find_viewer

routes = Blueprint("ui_manual", __name__, url_prefix="/ui")

_NAME = re.compile(r"[a-z0-9-]{1,60}")
_PAGE = re.compile(r"([a-z0-9-]+)\.md(#.*)?")
_TYPES = {".png": "image/png", ".svg": "image/svg+xml"}
_PICTURE = re.compile(r"[a-z0-9-]+\.(png|svg)")
_LINES = '<pre tabindex="0" role="group" aria-label="Lines to copy">'  # for those who scroll without a mouse
_markdown = MarkdownIt("commonmark", {"html": False}).enable("table")


@routes.get("/manual")
async def show() -> Response:
    """Show a page of the manual."""
    name = current_request().args.get("page", "index")
    try:
        viewer = await find_viewer()
    except (NotAuthenticated, StorageUnavailable):
        viewer = None
    if not _NAME.fullmatch(name) or not manual(f"{name}.md").is_file():
        raise NotFound("the installed manual has no page with this name: see /ui/manual for the contents")
    title, text = await trio.to_thread.run_sync(rendered, name)
    return await page("manual.html", viewer, title=title, text=text)


@routes.get("/images/<name>")
async def picture(name: str) -> Response:
    """Return a picture of the manual. Those of the web UI itself are only in packages."""
    file = manual(f"images/{name}")
    if not _PICTURE.fullmatch(name) or not file.is_file():
        raise NotFound("the installed manual has no image with this name: see /ui/manual for the contents")
    return Response(await trio.Path(file).read_bytes(), content_type=_TYPES[file.suffix])


@lru_cache(maxsize=64)
def rendered(name: str) -> tuple[str, Markup]:
    """Return the title and the text of a page."""
    tokens = _markdown.parse(manual(f"{name}.md").read_text(encoding="utf-8"))
    title = ""
    for before, token in zip([Token("", "", 0), *tokens], tokens, strict=False):
        token.attrs.pop("style", None)  # of aligned columns, which our pages may not have
        if before.type == "heading_open":
            title = title or _text(token)
            before.attrs["id"] = re.sub(r"[^\w\- ]", "", _text(token).lower()).replace(" ", "-")  # as on GitHub
        children = token.children or ()
        for one in children:
            if one.type == "link_open":
                one.attrs = _target(str(one.attrs["href"]))
        token.children = [one for one in children if one.type != "image" or manual(str(one.attrs["src"])).is_file()]
    text = _markdown.renderer.render(tokens, _markdown.options, {})
    text = text.replace("<pre>", _LINES).replace("<th></th>", "<td></td>")  # a header must say something
    return title, Markup(text)  # noqa: S704 the renderer escapes HTML


def _text(heading: Token) -> str:
    return "".join(one.content for one in heading.children or ())


def _target(link: str) -> dict[str, str | int | float]:
    """Return the attributes of a link. One to what is not installed leads nowhere."""
    if link.startswith(("https://", "#")):
        return {"href": link}
    found = _PAGE.fullmatch(link)
    there = found is not None and manual(f"{found[1]}.md").is_file()
    return {"href": f"manual?page={found[1]}{found[2] or ''}"} if found and there else {}
