"""`scripts/screenshots`: takes the manual's screenshots of the demo server (demo.py).

`scripts/screenshots FOLDER` captures every page, also in dark mode and on a phone.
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
from playwright.sync_api import Browser, sync_playwright

from tests.bench.figures import say
from tests.browser.backstage import backstage
from tests.browser.demo import SHOP, open_demo
from tests.browser.person import DESKTOP, PHONE, Person, start_chromium
from tests.browser.stage import Stage
from tests.parts.node import API_KEY

_FOLDER = Path(__file__).parents[2] / "docs" / "images"
_COLUMNS = ("domain", "condition", "owner", "issuer", "expires", "due", "labels")
_shop = urlencode(SHOP)
_PAGES: Mapping[str, str] = {
    "home": "",
    "operations": "operations",
    "operation": "operation?id=1",
    "operation-abort": "operation-abort?id=1",  # while the operation is running
    "certificates": f"certificates?{urlencode({'columns': _COLUMNS}, doseq=True)}",
    "certificate": f"certificate?{_shop}",
    "certificate-request": "certificate-request?owner=web&issuer=public&domain=blog.example.test",
    "certificate-update": f"certificate-update?{_shop}",
    "certificate-revoke": f"certificate-revoke?{_shop}",
    "certificate-delete": f"certificate-delete?{_shop}",
    "hosts": "hosts",
    "inventory": "inventory",
    "issuers": "issuers",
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
    "team": "team?owner=web",
    "notifications": "notifications",
    "host-add": "host-add",
    "acme-clients": "acme-clients",
}
_BEHIND_LINKS: Mapping[str, tuple[str, str]] = {  # the previous page, and the element to click there
    "operation-preview": ("operation-new?owners=web&kind=replace", "Preview"),
    "install": (f"token-create?certificate={SHOP['owner']}/{SHOP['issuer']}/{SHOP['domain']}", "Create token"),
}
_HEIGHT = "document.querySelector('dialog[open]') ? innerHeight : document.documentElement.scrollHeight"
_HIGHEST = 1600  # pixels; what is further down is more of the same


def main(arguments: list[str]) -> int:
    """Take the screenshots, and return the exit code: 1 if a page had errors."""
    folder = Path(arguments[0]) if arguments else _FOLDER
    folder.mkdir(parents=True, exist_ok=True)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    with tempfile.TemporaryDirectory(prefix="screenshots-") as name, sync_playwright() as playwright:
        say("starting three nodes with everything around them, and giving them a past …")
        with backstage(lambda: open_demo(Path(name))) as opened:
            browser = start_chromium(playwright, Path(name))
            faults = _take_all(browser, opened.value, folder)
            browser.close()
    say("\n".join(faults))
    return 1 if faults else 0


def _take_all(browser: Browser, stage: Stage, folder: Path) -> list[str]:
    view, dark = _at_desk(browser, stage), _at_desk(browser, stage, color_scheme="dark")
    phone = _at_desk(browser, stage, viewport=PHONE, device_scale_factor=2)
    _take(view, folder, "login", "login")
    for person in (view, dark, phone):
        person.log_in(API_KEY)
    for name, address in _PAGES.items():
        for person, look in ((view, ""), (dark, "-dark"), (phone, "-phone")):
            _take(person, folder, f"{name}{look}", address)
    for name, text in {"token-replace": "Edit", "token-revoke": "Revoke…"}.items():
        view.go("tokens?owner=web")
        view.page.locator("#token-list .menu > summary").first.click()
        view.page.get_by_role("link", name=text).click()
        _take(view, folder, name)
    for name, (address, text) in _BEHIND_LINKS.items():
        view.go(address)
        view.page.get_by_role("button", name=text).or_(view.page.get_by_role("link", name=text)).click()
        _take(view, folder, name)
    view.go()
    view.page.keyboard.press("/")
    view.page.keyboard.type("exmaple")
    view.page.locator("#hits .hit").first.wait_for()
    _take(view, folder, "find")
    owner = _at_desk(browser, stage)
    owner.log_in(stage.node.token)
    _take(owner, folder, "home-empty", "")
    return view.faults + dark.faults + phone.faults + owner.faults


def _at_desk(browser: Browser, stage: Stage, **options: Any) -> Person:
    usual = {"viewport": DESKTOP, "locale": "en-GB", "timezone_id": "UTC", "reduced_motion": "reduce"}
    return Person.at(browser.new_context(**{**usual, **options}), stage.url)


def _take(person: Person, folder: Path, name: str, address: str | None = None) -> None:
    """Take a screenshot of the page at a URL, or of the open page."""
    path, page = folder / f"{name}.png", person.page
    if folder == _FOLDER and not path.exists():  # the manual does not show it
        return
    if address is not None:
        person.go(address)
    page.wait_for_load_state()
    page.locator("[aria-busy=true]").wait_for(state="detached")
    width = page.evaluate("innerWidth")
    height = min(_HIGHEST, page.evaluate(_HEIGHT))
    shot = page.screenshot(full_page=True, clip={"x": 0, "y": 0, "width": width, "height": height})
    _with_few_colours(Image.open(io.BytesIO(shot)).convert("RGB")).save(path, optimize=True)
    say(f"{path.name}: {path.stat().st_size / 1000:.0f} kB")


def _with_few_colours(picture: Image.Image) -> Image.Image:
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
