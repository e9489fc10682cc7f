"""The server serves the manual's website, and every link from the program into the manual has a target."""

from __future__ import annotations

import gzip
import re

import pytest

from acme_manager.common import build
from acme_manager.common.errors import StorageUnavailable
from acme_manager.server.web.rendering.menu import HELP_PAGES
from scripts.support import website
from tests.unit.server.api.harness import open_api
from tests.unit.server.web.browser import Browser, administrator

pytestmark = pytest.mark.exhaustive

LINK = re.compile(r"manual/([\w/-]+\.html)(?:#([\w-]+))?")


@pytest.fixture(scope="module")
def site():
    return website.build() / "site"


def test_every_page_and_anchor_that_the_program_links_to_exists(site):
    sources = [
        path for path in website.ROOT.glob("acme_manager/**/*") if path.suffix in {".py", ".html", ".sh", ".toml"}
    ]
    links = {link for path in sources for link in LINK.findall(path.read_text())}
    assert len(links) > 40
    assert {page for page, _ in links if not (site / page).is_file()} == set()
    anchors = {(page, anchor) for page, anchor in links if anchor}
    assert {(page, anchor) for page, anchor in anchors if f'id="{anchor}"' not in (site / page).read_text()} == set()


def test_all_code_blocks_are_rendered_and_nothing_is_loaded_from_other_hosts(site):
    for page in site.rglob("*.html"):
        html = page.read_text()
        assert not re.search(r"(?m)(<p>|^ *)```", html), page
        assert not re.search(r'<(link|script|img)\b[^>]*(href|src)="(\w+:)?/', html), page


def test_help_has_no_pages_for_contributors(site):
    assert not (site / "internals").exists()
    assert not (site.parent / "docs/internals").exists()


def test_links_are_adapted_to_the_website():
    places = {"docs/a/b.md": "a/b.md", "CHANGELOG.md": "changelog.md"}
    text = "[log](../../CHANGELOG.md#fixes) [`LICENSE`](../../LICENSE) [gone](gone.md) `[code](../../LICENSE)`"
    expected = "[log](../changelog.md#fixes) `LICENSE` [gone](gone.md) `[code](../../LICENSE)`"
    assert website.prepare_page(text, "docs/a/b.md", places) == expected
    assert website.prepare_page("[b](docs/a/b.md)", "CHANGELOG.md", places) == "[b](a/b.md)"


async def test_help_opens_the_matching_page_without_a_login(site):
    async with open_api() as api:
        admin = await administrator(api)
        for browser, name, target in (
            (admin, "", HELP_PAGES["./"]),
            (admin, "tokens", "manual/access/roles.html"),
            (admin, "token-create", "manual/access/roles.html"),
            (Browser(api), "login", "manual/index.html"),
        ):
            (link,) = (link for link in (await browser.get(name)).root.all("a") if link.text == "Help")
            assert link["href"] == target
            response = await api.client.get(f"/ui/{target}")
            assert (response.status_code, response.content_type) == (200, "text/html; charset=utf-8")


async def test_folder_redirects_relatively_to_the_first_page():
    async with open_api() as api:
        for query, target in (
            ("", "manual/index.html"),
            ("/", "index.html"),
        ):
            response = await api.client.get(f"/ui/manual{query}")
            assert (response.status_code, response.headers["Location"]) == (303, target)


async def test_files_are_compressed_cached_and_restricted_to_their_own_scripts(site):
    async with open_api() as api:
        page = await api.client.get("/ui/manual/index.html", headers={"Accept-Encoding": "gzip"})
        assert gzip.decompress(await page.get_data()) == (site / "index.html").read_bytes()
        assert page.headers["Cache-Control"] == "no-cache"
        assert re.search(r"script-src 'self'( 'sha256-\S+')+;", page.headers["Content-Security-Policy"])
        unchanged = await api.client.get("/ui/manual/index.html", headers={"If-None-Match": page.headers["ETag"]})
        assert unchanged.status_code == 304
        (bundle,) = site.glob("assets/javascripts/bundle.*.js")
        script = await api.client.get(f"/ui/manual/{bundle.relative_to(site)}")
        assert script.content_type == "text/javascript; charset=utf-8"
        assert "immutable" in script.headers["Cache-Control"]


async def test_only_files_of_the_website_are_served(tmp_path, monkeypatch):
    monkeypatch.setattr(build, "_MANUAL_SITE_FOLDERS", (tmp_path / "site",))
    (tmp_path / "outside.html").write_text("outside")
    async with open_api() as api:
        missing = await api.client.get("/ui/manual/index.html")
        assert missing.status_code == 404
        assert "run scripts/docs" in await missing.get_data(as_text=True)
        (tmp_path / "site/folder.html").mkdir(parents=True)
        for name in ("index.html", ".hidden.html", "notes.txt"):
            (tmp_path / "site" / name).write_text("inside")
        assert (await api.client.get("/ui/manual/index.html")).status_code == 200
        outside = ("../outside.html", "%2e%2e%2foutside.html", f"{tmp_path}/outside.html")
        for name in (*outside, ".hidden.html", "notes.txt", "folder.html", "index.html%00", "x" * 300 + ".html"):
            assert (await api.client.get(f"/ui/manual/{name}")).status_code == 404, name


async def test_the_manual_does_not_wait_for_the_storage(site, monkeypatch):
    async def unavailable(*_):
        raise StorageUnavailable("the storage is down")

    async with open_api() as api:
        monkeypatch.setattr(type(api.services.startup_gate), "wait_for_state", unavailable)
        assert (await api.client.get("/ui/login")).status_code >= 500
        assert (await api.client.get("/ui/manual/index.html")).status_code == 200
