"""One stop of the tour: a user, a page, and the steps that the user takes there."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import attrs
from playwright.sync_api import Browser, Page, ViewportSize

from tests.browser.browser_user import PHONE, BrowserUser

WIDE: ViewportSize = {"width": 1440, "height": 900}
Step = Callable[[Page], object]
_BUSY = "[aria-busy=true]"


class Scene:
    """A page as one user sees it after some steps. `status` is the HTTP error that the last step is meant to cause."""

    def __init__(self, name: str, person: BrowserUser, address: str, *steps: Step, status: int = 0) -> None:
        self.name = name
        self.person = person
        self._address = address
        self._steps = steps
        self._status = status

    @contextmanager
    def open(self) -> Iterator[None]:
        """Open the page on a desktop and take the steps. Afterwards, end the page's live updates."""
        page = self.person.page
        if page.viewport_size != WIDE:
            page.set_viewport_size(WIDE)
        with self.person.foreseeing(self._status):
            self.person.go(self._address)
            for step in self._steps:
                step(page)
                page.wait_for_load_state()
            # The first locator on a page makes Playwright load a large script.
            if self._steps or page.evaluate("(selector) => document.querySelector(selector) !== null", _BUSY):
                page.locator(_BUSY).first.wait_for(state="detached")
            yield
            if self._steps or self._status:
                self.person.leave_page()  # the page may still send requests, or be the response to a form
            else:
                page.evaluate("dispatchEvent(new Event('pagehide'))")  # closes the event stream without a navigation


@attrs.define
class Visitors:
    """Creates the users of one site. `stack` closes their browser windows."""

    _browser: Browser
    _stack: ExitStack
    _people: list[BrowserUser] = attrs.field(factory=list, init=False)

    def add(self, url: str, secret: str = "") -> BrowserUser:
        """Return a new user of the server at `url`, who is logged in if there is a `secret`."""
        context = self._browser.new_context(viewport=WIDE, locale="en-GB", timezone_id="UTC", reduced_motion="reduce")
        self._stack.callback(context.close)
        person = BrowserUser.at(context, url)
        self._people.append(person)
        if secret:
            person.log_in(secret)
            person.leave_page()
        return person

    def faults(self) -> list[str]:
        """Return the errors that the browser has reported for any user."""
        return [fault for person in self._people for fault in person.faults]


def show_variants(person: BrowserUser) -> Iterator[str]:
    """Show the open page on a desktop and on a phone, in light and dark mode. Yield the name of each variant."""
    for device, viewport in (("desktop", WIDE), ("phone", PHONE)):
        person.page.set_viewport_size(viewport)
        for color_scheme in ("dark", "light"):
            person.page.emulate_media(color_scheme=color_scheme)
            yield f"{device}-{color_scheme}"


def fill(field: str, value: str) -> Step:
    """Type into the field with this `name` attribute."""
    return lambda page: page.locator(f"main [name={field}]:visible").fill(value)


def check(selector: str) -> Step:
    """Select the first checkbox or radio button that matches a CSS selector."""
    return lambda page: page.locator(selector).first.check()


def click(selector: str) -> Step:
    """Click the first element that matches a CSS selector."""
    return lambda page: page.locator(selector).first.click()


def follow(link_name: str) -> Step:
    """Click the first link of the page's content whose name contains a text."""

    def step(page: Page) -> None:
        with page.expect_navigation():
            page.locator("main").get_by_role("link", name=link_name).first.click()

    return step


def submit(button_name: str) -> Step:
    """Submit a form without the browser's own validation, so that the server's messages appear."""

    def step(page: Page) -> None:
        page.evaluate("for (const form of document.forms) form.noValidate = true")
        with page.expect_navigation():
            page.get_by_role("button", name=button_name).first.click()

    return step


def wait_for(text: str) -> Step:
    """Wait until a text is visible, which a live update may bring."""
    return lambda page: page.get_by_text(text).locator("visible=true").first.wait_for()


def expand(page: Page) -> None:
    """Open all collapsed sections, except for menus."""
    page.evaluate("for (const section of document.querySelectorAll('main details:not(.menu)')) section.open = true")
