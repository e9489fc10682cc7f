"""Static assets (style sheet, script, icon): size, caching, and that no other files are served."""

from __future__ import annotations

import gzip
import re
from pathlib import Path

from acme_manager.server import web
from acme_manager.server.web.rendering.assets import load_static_assets
from tests.unit.server.api.harness import open_api
from tests.unit.server.web.browser import Browser


async def test_asset_urls_have_content_hash_and_are_cached_forever() -> None:
    async with open_api() as api:
        page = await Browser(api).get("login")
        links = [script["href"] for script in page.root.all("link")] + [
            script["src"] for script in page.root.all("script")
        ]
        assert len(links) == len(set(links)) == 3
        for link in links:
            assert re.fullmatch(r"static/[a-z]+\.(css|js|svg)\?v=[0-9a-f]{16}", link)
            plain = await api.client.get(f"/ui/{link}", headers={"Accept-Encoding": "identity"})
            packed = await api.client.get(f"/ui/{link}", headers={"Accept-Encoding": "br, gzip"})
            assert packed.headers["Content-Encoding"] == "gzip"
            assert "Content-Encoding" not in plain.headers
            assert gzip.decompress(await packed.get_data(as_text=False)) == await plain.get_data(as_text=False)
            for response in (plain, packed):
                assert "immutable" in response.headers["Cache-Control"]
                assert response.headers["Vary"] == "Accept-Encoding"
                assert response.headers["X-Content-Type-Options"] == "nosniff"
                assert response.headers["Content-Type"].startswith(("text/css", "text/javascript", "image/svg+xml"))
                assert response.headers.getlist("Set-Cookie") == []


async def test_asset_requested_with_another_version_is_not_cached() -> None:
    async with open_api() as api:
        response = await api.client.get("/ui/static/app.css?v=0123456789abcdef")
        assert (response.status_code, response.headers["Cache-Control"]) == (200, "no-store")


def test_assets_load_no_external_resources() -> None:
    for name, asset in load_static_assets().items():
        text = asset.content.decode()
        assert not re.findall(r"https?://(?!www\.w3\.org/2000/svg)|url\(|@import|<script|\bimport\b", text), name
        assert not re.findall(r"\beval\b|innerHTML|insertAdjacentHTML|document\.write|new Function", text), name
        assert len(gzip.compress(text.encode())) < 30_000


def test_every_source_file_is_part_of_a_served_asset() -> None:
    static_folder = Path(web.__file__).parent / "static"
    for extension in ("css", "js"):
        served = load_static_assets()[f"app.{extension}"].content
        sources = list(static_folder.rglob(f"*.{extension}"))
        assert sources
        assert [source.name for source in sources if source.read_bytes() not in served] == []


NOT_THERE = (
    "app.py", "", ".", "..", "../page.py", "..%2fpage.py", "%2e%2e/page.py", "..\\page.py", "app.css/", "app.css%00",
    "/etc/passwd",
)  # fmt: skip


async def test_other_static_paths_are_not_found() -> None:
    async with open_api() as api:
        for path in NOT_THERE:
            response = await api.client.get(f"/ui/static/{path}")
            assert response.status_code == 404, path
            assert "import" not in await response.get_data(as_text=True)
