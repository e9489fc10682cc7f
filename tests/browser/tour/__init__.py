"""A tour of every page of the web UI, including empty states, form errors and each role's view.

`scripts/screenshots FOLDER` captures each stop, and `test_tour.py` checks its accessibility.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import Browser

from tests.browser.browser_user import BrowserUser
from tests.browser.demo import open_demo
from tests.browser.server_thread import server_thread
from tests.browser.tour import busy_cluster, new_server
from tests.browser.tour.harness import Scene, Visitors


def visit_scenes(
    browser: Browser, folder: Path, pattern: str = "", skipped: Collection[str] = ()
) -> Iterator[tuple[str, BrowserUser]]:
    """Open each scene whose name matches a regular expression, and is not `skipped`.

    Yields the name, and the user who sees the scene. Raises AssertionError at the end if the browser has reported an
    error.
    """
    sites: tuple[tuple[Callable, Callable[..., Iterator[Scene]]], ...] = (
        (open_demo, busy_cluster.scenes),
        (new_server.open_new_server, new_server.scenes),
    )
    faults = []
    for open_site, scenes in sites:
        site_folder = folder / open_site.__name__
        site_folder.mkdir()
        with ExitStack() as stack:
            site = stack.enter_context(server_thread(lambda: open_site(site_folder)))  # noqa: B023 called immediately
            visitors = Visitors(browser, stack)
            for scene in scenes(site, visitors):
                if re.search(pattern, scene.name) and scene.name not in skipped:
                    with scene.open():
                        yield scene.name, scene.person
            faults += visitors.faults()
    assert not faults, "\n".join(faults)
