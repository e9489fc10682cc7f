"""One cluster and one Chromium for all browser tests. Each user has separate cookies."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from playwright.sync_api import Browser, StorageState, sync_playwright

from tests.browser.browser_user import DESKTOP, BrowserUser, start_chromium
from tests.browser.environment import Stage, open_stage
from tests.browser.pages import SampleData, create_sample_data
from tests.browser.server_thread import ServerThread, server_thread
from tests.support.node import API_KEY

NewPerson = Callable[..., BrowserUser]
# Without motion, spinners take no CPU time while a test waits, and no color is fading when its contrast is measured.
_CONTEXT_DEFAULTS = {"viewport": DESKTOP, "locale": "en-GB", "timezone_id": "UTC", "reduced_motion": "reduce"}
# Chromium saves a quarter of its CPU time if a page reuses the frame and the process of the previous page.
_DISABLED_FEATURES = (
    "RenderDocument",
    "BackForwardCache",
    "ProactivelySwapBrowsingInstance",
    "SpareRendererForSitePerProcess",
    # Our flag replaces Playwright's, so the list repeats the features that Playwright disables on Linux.
    "AimEnabled",
    "AvoidCorsURLLoaderRestartOnRedirect",
    "AvoidUnnecessaryBeforeUnloadCheckSync",
    "DestroyProfileOnBrowserClose",
    "HttpsFirstBalancedModeAutoEnable",
    "HttpsUpgrades",
    "LensOverlay",
    "MediaRouter",
    "NetworkTimeServiceQuerying",
    "OptimizationHints",
    "PaintHolding",
    "PreconnectToSearch",
    "SuppressFullscreenFromUnfocusedView",
    "ThirdPartyStoragePartitioning",
)
_PROCESS_REUSE_FLAGS = ("--disable-site-isolation-trials", f"--disable-features={','.join(_DISABLED_FEATURES)}")


@pytest.fixture(scope="package")
def behind(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerThread[Stage]]:
    """The cluster, and the Trio thread in which it runs."""
    with server_thread(lambda: open_stage(tmp_path_factory.mktemp("stage"))) as opened:
        yield opened


@pytest.fixture(scope="package")
def stage(behind: ServerThread[Stage]) -> Stage:
    """The cluster."""
    return behind.value


@pytest.fixture(scope="package")
def furniture(behind: ServerThread[Stage]) -> SampleData:
    """Sample data for the pages."""
    return behind.call(create_sample_data, behind.value)


@pytest.fixture(scope="package")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """Chromium."""
    with sync_playwright() as playwright:
        chromium = start_chromium(playwright, tmp_path_factory.mktemp("chromium"), *_PROCESS_REUSE_FLAGS)
        yield chromium
        chromium.close()


@pytest.fixture
def new_person(browser: Browser, request: pytest.FixtureRequest) -> Iterator[NewPerson]:
    """A factory for users at a node or at `url`. Further arguments go to Playwright's `new_context`."""
    people: list[BrowserUser] = []
    with ExitStack() as stack:

        def make(url: str = "", **options: Any) -> BrowserUser:
            context = browser.new_context(**_CONTEXT_DEFAULTS | options)
            stack.callback(context.close)
            people.append(BrowserUser.at(context, url or request.getfixturevalue("stage").url))
            return people[-1]

        yield make
    for person in people:
        person.check()


@pytest.fixture(scope="package")
def cookies() -> dict[tuple[str, str], StorageState]:
    """Cached session cookies by server and secret, so that later tests can skip the login."""
    return {}


@pytest.fixture
def logged_in(new_person: NewPerson, cookies: dict[tuple[str, str], StorageState]) -> Callable[[str, str], BrowserUser]:
    """A factory for users who are logged in at a server with a secret, and have no page open."""

    def make(url: str, secret: str) -> BrowserUser:
        if (url, secret) not in cookies:
            first = new_person(url)
            first.log_in(secret)
            cookies[url, secret] = first.page.context.storage_state()
        return new_person(url, storage_state=cookies[url, secret])

    return make


@pytest.fixture
def admin(logged_in: Callable[[str, str], BrowserUser], stage: Stage) -> BrowserUser:
    """An administrator."""
    return logged_in(stage.url, API_KEY)


@pytest.fixture
def alice(logged_in: Callable[[str, str], BrowserUser], stage: Stage) -> BrowserUser:
    """An owner with all scopes."""
    return logged_in(stage.url, stage.node.token)
