"""Checks the security headers and the markup of a page."""

from __future__ import annotations

import re

from acme_manager.server.asgi import SECURITY_HEADERS
from tests.unit.server.web.browser import Element, Page

MANUAL_PAGE = re.compile(r"manual/([\w-]+/)*[\w-]+\.html(#[\w-]+)?")
OURS = re.compile(
    r"(\./|[a-z][a-z0-9-]*|static/[a-z.]+|\.\./swagger/index\.html|\.\./install/acme-manager\.pyz|"
    r"\.\./api/v1/issuers/[\w-]+/(root\.crt|crl\.pem))?"
    r"(\?[^#\s]*)?(#[\w-]+)?"
)
LINKS = ("href", "src", "action", "formaction", "data-check", "data-events", "poster", "srcset", "data", "ping")


def check_headers(page: Page) -> None:
    wrong = {
        name: page.headers.get(name) for name, value in SECURITY_HEADERS.items() if page.headers.get(name) != value
    }
    assert not wrong
    assert len(page.headers.getlist("Content-Security-Policy")) == 1


def check_markup(page: Page) -> None:
    """Assert that a page can run or fetch nothing but the UI's own scripts and style sheet."""
    elements = page.root.all()
    assert {script["src"].partition("?")[0] for script in page.root.all("script")} <= {"static/app.js"}
    assert not any(script.text for script in page.root.all("script"))
    assert not {element.tag for element in elements} & {"style", "iframe", "object", "embed", "base", "frame", "applet"}
    for element in elements:
        assert not [name for name in element.attributes if name.startswith("on") or name in {"style", "srcdoc"}], (
            element
        )
        for name in LINKS:
            if name in element.attributes:
                check_link(element, element[name])
    for element in page.root.all("meta"):
        assert element.attributes.get("http-equiv") in {None, "refresh"}
        assert "url" not in element.attributes.get("content", "")
    ids = [element["id"] for element in elements if "id" in element.attributes]
    assert len(ids) == len(set(ids)), "an id that is there twice"


def check_link(one: Element, to: str) -> None:
    """Assert that a link stays within the UI, except for the API documentation and a CA's renewal explanation."""
    if one.attributes.get("target") == "_blank":
        assert to.startswith(("https://", "http://")), to
        assert {"noopener", "noreferrer"} <= set(one["rel"].split())
        return
    assert OURS.fullmatch(to) or MANUAL_PAGE.fullmatch(to), to
