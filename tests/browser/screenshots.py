"""`scripts/screenshots`: takes the manual's screenshots of the demo server (demo.py).

`scripts/screenshots FOLDER` captures the main pages, also in dark mode and on a phone.
"""

from __future__ import annotations

import io
import logging
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, cast
from urllib.parse import urlencode

import structlog
from PIL import Image
from playwright.sync_api import Browser, ViewportSize, sync_playwright

from tests.bench.figures import say
from tests.browser.backstage import backstage
from tests.browser.demo import SHOP, open_demo
from tests.browser.person import PHONE, Person, start_chromium
from tests.browser.stage import Stage
from tests.parts.node import API_KEY

_MANUAL_FOLDER = Path(__file__).parents[2] / "docs" / "images"
_DESKTOP: ViewportSize = {"width": 1440, "height": 900}
_MAX_HEIGHT_PIXELS = 1600
_SMOOTH_TEXT_FLAGS = ("--font-render-hinting=none", "--disable-lcd-text")
_SHOP_QUERY = urlencode(SHOP)
_PAGES: Mapping[str, str] = {
    # The bulk operation comes first, while it is still running.
    "operation": "operation?id=1",
    "operations": "operations",
    "operation-abort": "operation-abort?id=1",
    "home": "",
    "certificates": "certificates",
    "certificate": f"certificate?{_SHOP_QUERY}",
    "certificate-deployments": f"certificate?{_SHOP_QUERY}&tab=deployments",
    "certificate-history": f"certificate?{_SHOP_QUERY}&tab=history",
    "certificate-installation": f"certificate?{_SHOP_QUERY}&tab=installation",
    "certificate-request": "certificate-request?owner=web&issuer=public&domain=blog.example.test",
    "certificate-update": f"certificate-update?{_SHOP_QUERY}",
    "certificate-revoke": f"certificate-revoke?{_SHOP_QUERY}",
    "certificate-delete": f"certificate-delete?{_SHOP_QUERY}",
    "hosts": "hosts",
    "host": "host?owner=web&host=lb-1.example.test",
    "host-add": "host-add",
    "approvals": "approvals",
    "inventory": "inventory",
    "issuers": "issuers",
    "issuer": "issuer?name=public",
    "dns": "dns",
    "ratelimits": "ratelimits",
    "cluster": "cluster",
    "operation-new": "operation-new?owners=web&kind=replace",
    "tokens": "tokens",
    "token-create": "token-create",
    "audit": "audit",
    "audit-verify": "audit-verify",
    "findings": "findings",
    "findings-add": "findings-add",
    "readiness": "readiness",
    "teams": "teams",
    "team": "team",
    "notifications": "notifications",
    "receiver-edit": "receiver-edit",
    "acme-clients": "acme-clients",
    "find": "find?q=example",
}
_FORM_RESULTS: Mapping[str, tuple[str, str]] = {  # the form's URL, and the button that submits it
    "operation-preview": ("operation-new?owners=web&kind=replace", "Preview"),
    "install": (f"token-create?certificate={SHOP['owner']}/{SHOP['issuer']}/{SHOP['domain']}", "Create token"),
}


def main(arguments: list[str]) -> int:
    """Take the screenshots, and return the exit code: 1 if a page had errors."""
    folder = Path(arguments[0]) if arguments else _MANUAL_FOLDER
    folder.mkdir(parents=True, exist_ok=True)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory(prefix="screenshots-") as name, sync_playwright() as playwright:
        say("starting the demo cluster …")
        with backstage(lambda: open_demo(Path(name))) as opened:
            browser = start_chromium(playwright, Path(name), *_SMOOTH_TEXT_FLAGS)
            faults = _capture_all(browser, opened.value, folder)
            browser.close()
    say("\n".join(faults))
    return 1 if faults else 0


def _capture_all(browser: Browser, stage: Stage, folder: Path) -> list[str]:
    """Save the screenshots, and return the errors that the browser reported."""
    desktop = _new_person(browser, stage)
    desktop.log_in(API_KEY)
    if folder == _MANUAL_FOLDER:
        for name, address in _PAGES.items():
            if (folder / f"{name}.png").exists():  # the manual shows this page
                desktop.go(address)
                _capture(desktop, folder / f"{name}.png")
        return desktop.faults

    dark = _new_person(browser, stage, color_scheme="dark")
    phone = _new_person(browser, stage, viewport=PHONE, device_scale_factor=2)
    dark.log_in(API_KEY)
    phone.log_in(API_KEY)
    for name, address in _PAGES.items():
        for person, suffix in ((desktop, ""), (dark, "-dark"), (phone, "-phone")):
            person.go(address)
            _capture(person, folder / f"{name}{suffix}.png")
    for name, (address, button) in _FORM_RESULTS.items():
        desktop.go(address)
        desktop.page.get_by_role("button", name=button).click()
        _capture(desktop, folder / f"{name}.png")
    owner = _new_person(browser, stage)
    owner.go("login")
    _capture(owner, folder / "login.png")
    owner.log_in(stage.node.token)
    _capture(owner, folder / "home-empty.png")
    return desktop.faults + dark.faults + phone.faults + owner.faults


def _new_person(browser: Browser, stage: Stage, **options: Any) -> Person:
    defaults = {"viewport": _DESKTOP, "locale": "en-GB", "timezone_id": "UTC", "reduced_motion": "reduce"}
    return Person.at(browser.new_context(**{**defaults, **options}), stage.url)


def _capture(person: Person, path: Path) -> None:
    """Save a screenshot of the open page."""
    page = person.page
    page.wait_for_load_state()
    page.locator("[aria-busy=true]").wait_for(state="detached")
    # A taller window, unlike a full-page screenshot, extends the sidebar to the bottom of the image.
    window: ViewportSize = page.evaluate("({width: innerWidth, height: innerHeight})")
    height = min(_MAX_HEIGHT_PIXELS, page.evaluate("document.documentElement.scrollHeight"))
    page.set_viewport_size({"width": window["width"], "height": height})
    screenshot = Image.open(io.BytesIO(page.screenshot())).convert("RGB")
    page.set_viewport_size(window)
    _reduce_palette(screenshot).save(path, optimize=True)
    say(f"{path.name}: {path.stat().st_size / 1000:.0f} kB")


def _reduce_palette(picture: Image.Image) -> Image.Image:
    """Reduce the palette, for a third of the size.

    Backgrounds and text stay exact, and small marks keep their colour.
    """
    counted = sorted(picture.getcolors(picture.width * picture.height) or (), reverse=True)
    common = [channel for _, colour in counted[:128] for channel in cast("tuple[int, int, int]", colour)]
    covering = picture.quantize(128, Image.Quantize.MAXCOVERAGE).getpalette() or []
    palette = Image.new("P", (1, 1))
    palette.putpalette(common + covering)
    return picture.quantize(palette=palette, dither=Image.Dither.NONE)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
