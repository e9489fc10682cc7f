"""A browser user. Any error that Chromium reports on a page fails the test."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import attrs
from playwright.sync_api import (
    Browser,
    BrowserContext,
    ConsoleMessage,
    Download,
    Locator,
    Page,
    Playwright,
    Request,
    Response,
    ViewportSize,
    WebError,
    expect,
)

from tests.support.program import PATH, find_program

WAIT_TIMEOUT_SECONDS = 60_000  # milliseconds; long enough for a busy machine
DESKTOP: ViewportSize = {"width": 1280, "height": 900}
TABLET: ViewportSize = {"width": 1024, "height": 768}
PHONE: ViewportSize = {"width": 390, "height": 844}

expect.set_options(timeout=WAIT_TIMEOUT_SECONDS)

# It finds no host but this machine, and asks nothing by itself; small shared memory, as in containers, will do;
# it draws without imitating a graphics card, which takes most of the CPU time of a page; and it leaves scripts as they
# are, as pages are left before it pays to optimize them.
_FLAGS = (
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*",
    "--disable-background-networking",
    "--no-proxy-server",
    "--disable-dev-shm-usage",
    "--disable-gpu",
    "--disable-software-rasterizer",
    "--js-flags=--no-opt --no-maglev",
    # Fewer processes exchange fewer messages. The last flag replaces Playwright's, so it repeats Playwright's feature.
    "--in-process-gpu",
    "--enable-features=NetworkServiceInProcess2,CDPScreenshotNewSurface",
)
_ABORTED = "net::ERR_ABORTED"  # what a page has under way when it is left, be it the rest of itself, and a download

# Not while it is captured: if an update replaces an element just before Playwright clicks it, Playwright stops the
# event there, and clicks the new one.
_COUNTING = """
addEventListener("click", (event) => {
  if (event.detail) sessionStorage.clicks = 1 + Number(sessionStorage.clicks || 0);
});
"""
_COUNTED = "() => { const found = sessionStorage.clicks; delete sessionStorage.clicks; return Number(found || 0); }"


def start_chromium(playwright: Playwright, folder: Path, *extra_flags: str) -> Browser:
    """Start a headless Chromium. Raises NotInstalled."""
    path = find_program("chromium-headless-shell")
    environ: dict[str, str | float | bool] = {
        "PATH": PATH,
        "HOME": str(folder),
        "TMPDIR": str(folder),
        "LANG": "C.UTF-8",
    }
    if "FONTCONFIG_FILE" in os.environ:
        environ["FONTCONFIG_FILE"] = os.environ["FONTCONFIG_FILE"]
    # Root can't have Chromium's sandbox; it sees no pages but ours.
    return playwright.chromium.launch(
        executable_path=path,
        args=[*_FLAGS, *extra_flags],
        env=environ,
        chromium_sandbox=os.geteuid() != 0,
        timeout=WAIT_TIMEOUT_SECONDS,
    )


@attrs.define(eq=False, slots=False)  # Playwright hangs something on whose methods it calls
class BrowserUser:
    """A user with a browser page.

    `url` is the server without `/ui`. Statuses from 400 up are errors unless in `foreseen`.
    """

    page: Page
    url: str
    faults: list[str] = attrs.field(factory=list)
    foreseen: set[int] = attrs.field(factory=set)

    @classmethod
    def at(cls, context: BrowserContext, url: str) -> BrowserUser:
        """Open a page, and record all of its errors."""
        context.set_default_timeout(WAIT_TIMEOUT_SECONDS)
        context.add_init_script(_COUNTING)
        person = cls(context.new_page(), url)
        context.on("console", person._hear)
        context.on("weberror", person._see_error)
        context.on("request", person._see_request)
        context.on("requestfailed", person._see_failure)
        context.on("response", person._see_response)
        return person

    def go(self, address: str = "") -> None:
        """Open a UI page by its relative URL."""
        self.page.goto(f"{self.url}/ui/{address}")

    def leave_page(self) -> None:
        """End the live updates of the open page by opening a static file.

        For about:blank, Chromium would start a new renderer process, and another one for the next page.
        """
        self.go("static/icon.svg")

    def navigate(self, section: str, tab: str = "") -> None:
        """Click an entry of the sidebar, and then a tab of that section."""
        self.page.get_by_role("navigation", name="Main").get_by_role("link", name=section).click()
        if tab:
            self.page.get_by_role("navigation", name=f"{section} section").get_by_role("link", name=tab).click()

    def log_in(self, secret: str) -> None:
        """Log in on the login page with the API key or a token."""
        if not self.page.url.startswith(f"{self.url}/ui/login"):
            self.go("login")
        self.page.get_by_label("API key or token").fill(secret)
        self.page.get_by_role("button", name="Log in", exact=True).click()
        expect(self.page.locator("header.top")).to_be_visible()

    def fill_owner(self, owner: str) -> None:
        """Enter an owner. The field is folded away unless an earlier test has created a second owner."""
        sections = self.page.locator("details:has(#separate-access), #separate-access")
        field = self.page.get_by_label("Owner")
        field.wait_for(state="attached")
        sections.evaluate_all("(sections) => sections.forEach((section) => { section.open = true; })")
        field.fill(owner)

    def clicks(self) -> int:
        """Return the number of clicks since the last call."""
        return int(self.page.evaluate(_COUNTED))

    def download(self, link: Locator) -> Download:
        """Click an element, and return the downloaded file."""
        with self.page.expect_download() as started:
            link.click()
        return started.value

    def stay(self) -> None:
        """Mark the page, so that a later navigation or reload can be detected."""
        self.page.evaluate("window.stayed = true")

    def stayed(self) -> bool:
        """Return True if the marked page has not been left or reloaded."""
        return bool(self.page.evaluate("window.stayed === true"))

    @contextmanager
    def foreseeing(self, status: int) -> Iterator[None]:
        """Allow an error response from the server temporarily."""
        self.foreseen.add(status)
        yield
        self.foreseen.discard(status)

    def check(self) -> None:
        """Raise AssertionError for the errors recorded so far."""
        assert not self.faults, "\n".join(self.faults)

    def _hear(self, message: ConsoleMessage) -> None:
        # Error statuses are checked separately.
        if message.type in {"error", "warning"} and "the server responded with a status of" not in message.text:
            self.faults.append(f"console: {message.text} ({message.location})")

    def _see_error(self, error: WebError) -> None:
        self.faults.append(f"script: {error.error.message} {error.error.stack}")

    def _see_request(self, request: Request) -> None:
        if not (urlsplit(request.url).hostname or "").startswith("127."):
            self.faults.append(f"asks elsewhere: {request.url}")

    def _see_failure(self, request: Request) -> None:
        # A browser never navigates to two pages at once.
        unanswered = request.resource_type == "document" and request.timing["responseStart"] < 0
        if request.failure != _ABORTED or unanswered:
            self.faults.append(f"request failed: {request.method} {request.url}: {request.failure}")

    def _see_response(self, response: Response) -> None:
        if response.status >= 400 and response.status not in self.foreseen:
            self.faults.append(f"status {response.status}: {response.request.method} {response.url}")
