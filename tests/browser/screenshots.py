"""`scripts/screenshots`: takes the manual's screenshots of the demo cluster (demo.py).

`scripts/screenshots FOLDER [PATTERN]` instead captures every scene of the tour, or the scenes whose names match a
regular expression, on a desktop and a phone, in light and dark mode.
"""

from __future__ import annotations

import io
import logging
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import cast
from urllib.parse import urlencode

import httpx
import structlog
from PIL import Image
from playwright.sync_api import Browser, Page, ViewportSize, sync_playwright

from tests.bench.figures import say
from tests.browser.browser_user import start_chromium
from tests.browser.demo import SHOP, open_demo, open_small_demo
from tests.browser.server_thread import server_thread
from tests.browser.tour import visit_scenes
from tests.browser.tour.harness import Scene, Visitors, show_variants
from tests.support.node import API_KEY, AS_ADMINISTRATOR

_MANUAL_FOLDER = Path(__file__).parents[2] / "docs" / "images"
_MAX_MANUAL_HEIGHT_PIXELS = 1600
_NORMAL_DAY_HEIGHT_PIXELS = 520
_MAX_TOUR_HEIGHT_PIXELS = 8000
_SMOOTH_TEXT_FLAGS = ("--font-render-hinting=none", "--disable-lcd-text")
_NORMAL_DAY_PAGES: Mapping[str, str] = {"normal-day": ""}
_MANUAL_PAGES: Mapping[str, str] = {
    "operation": "operation?id=1",  # first, while the bulk operation is still running
    "home": "",
    "certificates": "certificates",
    "certificate": f"certificate?{urlencode(SHOP)}",
    "certificate-request": "certificate-request?owner=web&issuer=public&domain=blog.example.test",
    "hosts": "hosts",
}


def main(arguments: list[str]) -> None:
    """Take the screenshots. Raises AssertionError if a page had errors."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory(prefix="screenshots-") as name, sync_playwright() as playwright:
        say("starting the demo cluster …")
        browser = start_chromium(playwright, Path(name), *_SMOOTH_TEXT_FLAGS)
        if arguments:
            _capture_tour(browser, Path(name), Path(arguments[0]), *arguments[1:])
        else:
            _capture_manual_pages(
                browser, partial(open_small_demo, Path(name)), _NORMAL_DAY_PAGES, _NORMAL_DAY_HEIGHT_PIXELS
            )
            _capture_manual_pages(browser, partial(open_demo, Path(name)), _MANUAL_PAGES, _MAX_MANUAL_HEIGHT_PIXELS)
        browser.close()


def _capture_manual_pages(browser: Browser, open_cluster, pages: Mapping[str, str], max_height: int) -> None:
    with server_thread(open_cluster) as demo, ExitStack() as stack:
        steps = {"steps": ["issuer", "dns", "certificate", "host", "notifications", "backup"]}
        httpx.post(f"{demo.value.url}/api/v1/get-started", json=steps, headers=AS_ADMINISTRATOR).raise_for_status()
        admin = Visitors(browser, stack).add(demo.value.url, API_KEY)
        for name, address in pages.items():
            path = _MANUAL_FOLDER / f"{name}.png"
            with Scene(name, admin, address).open():
                screenshot = _take_screenshot(admin.page, max_height)
            _reduce_palette(Image.open(io.BytesIO(screenshot)).convert("RGB")).save(path, optimize=True)
            say(f"{path.name}: {path.stat().st_size / 1000:.0f} kB")
        admin.check()


def _capture_tour(browser: Browser, work_folder: Path, output_folder: Path, pattern: str = "") -> None:
    output_folder.mkdir(parents=True, exist_ok=True)
    for name, person in visit_scenes(browser, work_folder, pattern):
        for variant in show_variants(person):
            screenshot = _take_screenshot(person.page, _MAX_TOUR_HEIGHT_PIXELS)
            (output_folder / f"{name}.{variant}.png").write_bytes(screenshot)
        say(name)


def _take_screenshot(page: Page, max_height: int) -> bytes:
    """Return the whole page as a PNG image."""
    # A taller window, unlike a full-page screenshot, extends the sidebar to the bottom of the image.
    window: ViewportSize = page.evaluate("({width: innerWidth, height: innerHeight})")
    height = min(max_height, page.evaluate("document.documentElement.scrollHeight"))
    page.set_viewport_size({"width": window["width"], "height": height})
    screenshot = page.screenshot()
    page.set_viewport_size(window)
    return screenshot


def _reduce_palette(picture: Image.Image) -> Image.Image:
    """Reduce the palette, for a third of the size.

    Backgrounds and text stay exact, and small marks keep their colour.
    """
    counted = sorted(picture.getcolors(picture.width * picture.height) or (), reverse=True)
    common = [channel for _, colour in counted[:128] for channel in cast("tuple[int, int, int]", colour)]
    covering = picture.quantize(128, Image.Quantize.MAXCOVERAGE).getpalette() or []
    palette = Image.new("P", (1, 1))
    palette.putpalette(common + covering)
    reduced = picture.quantize(palette=palette, dither=Image.Dither.NONE)
    # Pillow rounds each colour before the lookup, which can tint a whole background.
    exact_indexes = {colour: index for index, (_, colour) in enumerate(counted[:128])}
    pixels = zip(picture.get_flattened_data(), reduced.get_flattened_data(), strict=True)
    reduced.putdata([exact_indexes.get(colour, nearest_index) for colour, nearest_index in pixels])
    return reduced


if __name__ == "__main__":
    main(sys.argv[1:])
