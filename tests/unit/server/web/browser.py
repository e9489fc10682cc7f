"""An in-process browser without JavaScript that keeps cookies, and fills in and submits the forms of pages."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator, Mapping
from functools import cached_property
from html.parser import HTMLParser
from typing import Any
from urllib.parse import urlencode

import attrs
from quart import Response
from werkzeug.datastructures import FileStorage, Headers
from werkzeug.test import encode_multipart

from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import Api

API_KEY = "admin"
_VOID = frozenset({"area", "base", "br", "col", "embed", "hr", "img", "input", "link", "meta", "source", "track"})
_INLINE = frozenset({"a", "code", "em", "strong", "time"})
Values = Mapping[str, "str | tuple[str, ...]"]


@attrs.define(eq=False)
class Element:
    """An HTML element. `text` is its visible text, with whitespace collapsed."""

    tag: str
    attributes: dict[str, str] = attrs.field(factory=dict)
    parts: list[Element | str] = attrs.field(factory=list)

    def __getitem__(self, attribute: str) -> str:
        return self.attributes[attribute]

    @property
    def text(self) -> str:
        return " ".join("".join(self._texts()).split())

    def all(self, tag: str = "", **wanted: str) -> list[Element]:
        """Return the descendants with the tag and attributes, in document order.

        `class_` matches any of the classes.
        """
        return [element for element in self._inside() if _has_attributes(element, tag, wanted)]

    def one(self, tag: str = "", **wanted: str) -> Element:
        """Return the matching descendant, and fail unless there is exactly one."""
        matches = self.all(tag, **wanted)
        assert len(matches) == 1, f"{len(matches)} elements <{tag}> with {wanted}"
        return matches[0]

    def _inside(self) -> Iterator[Element]:
        pending = self.parts[::-1]
        while pending:
            part = pending.pop()
            if isinstance(part, Element):
                yield part
                pending += part.parts[::-1]

    def _texts(self) -> Iterator[str]:
        for part in self.parts:
            if isinstance(part, str):
                yield part
            elif part.tag in _INLINE:
                yield from part._texts()
            else:
                yield from (" ", *part._texts(), " ")


@attrs.frozen(kw_only=True)
class Page:
    """An HTTP response. `root` is the document, and `said` has the texts of its notices and errors."""

    status: int
    headers: Headers
    body: str

    @cached_property
    def root(self) -> Element:
        return parse_html(self.body)

    @property
    def text(self) -> str:
        return self.root.one("body").text

    @property
    def said(self) -> str:
        return " ".join(note.text for note in self.root.all(class_="note") if "hidden" not in note.attributes)

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def goes_to(self) -> str:
        """The redirect target, relative to the UI's base path."""
        assert self.status == 303, (self.status, self.body)
        return self.headers["Location"]

    def id(self, name: str) -> Element:
        return self.root.one(id=name)

    def wrong(self) -> dict[str, str]:
        """Return the validation errors by field."""
        errors = {}
        for field in self.root.all():
            field_id = field.attributes.get("id", "")
            if field_id.startswith("field-"):
                for error in field.all(class_="field-error"):
                    errors[field_id.removeprefix("field-")] = error.text
        return errors

    def form(self, action: str) -> Form:
        """Return the only form with this action."""
        return Form.read(self.root.one("form", action=action))

    def has_form(self, action: str) -> bool:
        return bool(self.root.all("form", action=action))


@attrs.frozen
class Form:
    """A form and its values. Unchecked checkboxes have no value."""

    action: str
    method: str
    values: dict[str, str | tuple[str, ...]]

    @classmethod
    def read(cls, element: Element) -> Form:
        found: dict[str, list[str]] = {}
        for field in element.all():
            if field.attributes.get("name") and (value := _get_field_value(field)) is not None:
                found.setdefault(field["name"], []).append(value)
        values = {name: values[0] if len(values) == 1 else tuple(values) for name, values in found.items()}
        return cls(element["action"], element.attributes.get("method", "get"), values)

    def with_(self, values: Values) -> dict[str, str | tuple[str, ...]]:
        """Return the values with some of them changed. An empty tuple removes the field, like an unchecked checkbox."""
        return {**self.values, **values}


@attrs.define
class Browser:
    """A user's browser, connected to an in-memory API."""

    api: Api
    _client: Any = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._client = self.api.client

    async def log_in(self, secret: str = API_KEY) -> Browser:
        """Log in with the API key as an administrator, or with a token."""
        page = await self.get("login")
        assert (await self.submit(page.form("login"), secret=secret)).goes_to == "./"
        return self

    def cookie(self, name: str) -> str:
        """Return the value of a cookie."""
        return next(str(cookie.value) for cookie in self._client.cookie_jar if cookie.name == name)

    def keep(self, name: str, value: str) -> None:
        """Store a cookie, as a page's script would."""
        self._client.set_cookie("localhost", name, value)

    async def get(self, address: str = "", **headers: str) -> Page:
        """Request a page by its relative URL."""
        return await self._answer(await self._client.get(f"/ui/{address.removeprefix('./')}", headers=headers))

    async def json(self, address: str = "") -> Page:
        """Request a page as JSON."""
        return await self.get(address, Accept="application/json")

    async def file(self, address: str) -> bytes:
        """Download a binary file."""
        content = await (await self._client.get(f"/ui/{address}")).get_data(as_text=False)
        assert isinstance(content, bytes)
        return content

    async def submit(self, form: Form, **changed: str | tuple[str, ...]) -> Page:
        """Submit a form, overriding some of its fields."""
        values = form.with_(changed)
        if form.method == "get":
            return await self.get(f"{form.action}?{urlencode(values, doseq=True)}")
        return await self.post(form.action, values)

    async def upload(self, form: Form, files: Mapping[str, bytes], **changed: str) -> Page:
        """Submit a multipart form, with these files in its field `files`."""
        uploads = [FileStorage(io.BytesIO(content), name) for name, content in files.items()]
        boundary, body = encode_multipart({**form.with_(changed), "files": uploads})
        headers = {"Content-Type": f'multipart/form-data; boundary="{boundary}"'}
        return await self._answer(await self._client.post(f"/ui/{form.action}", data=body, headers=headers))

    async def post(self, address: str, values: Values) -> Page:
        """Post arbitrary values, regardless of the forms that the UI offers."""
        return await self._answer(await self._post(address, values))

    async def raw(self, address: str, values: Values) -> bytes:
        """Post arbitrary values, and return the binary file in the response."""
        content = await (await self._post(address, values)).get_data(as_text=False)
        assert isinstance(content, bytes)
        return content

    async def open_confirmation(self, page: Page, action: str) -> Form:
        """Follow the page's only link to a confirmation page, and return the form there."""
        (link,) = {link["href"] for link in page.root.all("a") if link["href"].partition("?")[0] == action}
        return (await self.get(link)).form(action)

    async def follow(self, page: Page) -> Page:
        """Follow a redirect."""
        return await self.get(page.goes_to)

    async def _post(self, address: str, values: Values) -> Response:
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        response: Response = await self._client.post(
            f"/ui/{address}", data=urlencode(values, doseq=True), headers=headers
        )
        return response

    async def _answer(self, response: Response) -> Page:
        body = await response.get_data(as_text=False)
        return Page(status=response.status_code, headers=response.headers, body=body.decode(errors="replace"))


async def administrator(api: Api) -> Browser:
    """Return a browser that is logged in with the API key."""
    return await Browser(api).log_in()


async def owner(api: Api, *scopes: Scope, username: str = "alice", **facts: Any) -> Browser:
    """Return a browser that is logged in with a token that has these scopes (default: all)."""
    bearer = api.token(*scopes, username=username, **facts)["Authorization"].removeprefix("Bearer ")
    return await Browser(api).log_in(bearer)


def _has_attributes(one: Element, tag: str, wanted: Mapping[str, str]) -> bool:
    if tag and one.tag != tag:
        return False
    for name, value in wanted.items():
        if name == "class_":
            if value not in one.attributes.get("class", "").split():
                return False
        elif one.attributes.get(name.replace("_", "-")) != value:
            return False
    return True


def _get_field_value(field: Element) -> str | None:
    """Return the value that a field submits, or None if it submits nothing."""
    match field.tag:
        case "input":
            kind, value = field.attributes.get("type", "text"), field.attributes.get("value", "")
            if kind in {"checkbox", "radio"} and "checked" not in field.attributes:
                return None
            return None if kind in {"submit", "file", "button"} else value
        case "textarea":
            return "".join(field._texts())
        case "select":
            options = field.all("option")
            chosen = [option for option in options if "selected" in option.attributes] or options[:1]
            return chosen[0].attributes.get("value", chosen[0].text) if chosen else None
        case _:
            return None


class _Parser(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.root = Element("")
        self._open = [self.root]

    def handle_starttag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        if tag == "wbr":  # not visible to users
            return
        element = Element(tag, {name: value or "" for name, value in attributes})
        self._open[-1].parts.append(element)
        if tag not in _VOID:
            self._open.append(element)

    def handle_startendtag(self, tag: str, attributes: list[tuple[str, str | None]]) -> None:
        self.handle_starttag(tag, attributes)
        self.handle_endtag(tag)

    def handle_endtag(self, tag: str) -> None:
        for depth in range(len(self._open) - 1, 0, -1):
            if self._open[depth].tag == tag:
                del self._open[depth:]
                return

    def handle_data(self, data: str) -> None:
        self._open[-1].parts.append(data)


def parse_html(text: str) -> Element:
    parser = _Parser()
    parser.feed(text)
    parser.close()
    return parser.root
