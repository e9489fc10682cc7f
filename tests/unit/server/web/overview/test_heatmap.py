from __future__ import annotations

import struct
import zlib
from datetime import timedelta

import pytest

from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.server.web.overview.heatmap import HeatmapLayout, encode_heatmap_png
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, administrator, owner

pytestmark = pytest.mark.exhaustive

BAD, WARN, BUSY, GOOD = range(4)


def cells(picture: bytes, total: int) -> list[int]:
    """Return the colour at the centre of each cell."""
    assert picture.startswith(b"\x89PNG")
    width, height = struct.unpack(">II", picture[16:24])
    start = picture.index(b"IDAT")
    data = zlib.decompress(picture[start + 4 : start + 4 + struct.unpack(">I", picture[start - 4 : start])[0]])
    lines = [data[row * (width + 1) + 1 : (row + 1) * (width + 1)] for row in range(height)]
    shape = HeatmapLayout(total)
    size = height // shape.rows
    half = size // 2
    return [lines[index % shape.rows * size + half][index // shape.rows * size + half] for index in range(total)]


@pytest.mark.parametrize("total", [1, 2, 30, 1999, 2000, 100_000])
def test_every_certificate_has_a_cell_and_image_stays_small(total: int) -> None:
    colours = [number * 7 % 4 for number in range(total)]
    picture = encode_heatmap_png(bytes(colours), HeatmapLayout(total))
    assert cells(picture, total) == colours
    assert len(encode_heatmap_png(bytes([GOOD]) * total, HeatmapLayout(total))) < 2000


async def test_page_shows_next_expiries_and_planned_renewals() -> None:
    async with open_api() as api:
        for age, name in ((60, "c.example"), (50, "a.example"), (40, "b.example")):
            due = format_go_time(NOW + timedelta(days=65 - age))
            api.harness.state.publish_certificate(certificate(name, issuer="test", age=age, renewal_date=due))
        api.harness.state.publish_renewal_state(
            "alice/test/a.example", RenewalState(leaf="of a.example", failures=2, error="no", cause="dns")
        )
        admin = await administrator(api)

        async def shown(query: str = "") -> list[int]:
            return cells(await admin.file(f"fleet{query}"), 3)

        assert await shown() == [GOOD, WARN, GOOD]
        assert await shown("?ahead=5") == [BUSY, WARN, GOOD]
        assert await shown("?ahead=41") == [GOOD, BAD, GOOD]
        page = await admin.follow(await admin.get("fleet-part?first=1&last=1"))
        assert "a.example" in page.root.one("h1").text
        page = await admin.follow(await admin.get("fleet-part?first=2&last=1"))
        assert "c.example" not in page.id("certificate-list").text
        assert "a.example" in page.id("certificate-list").text
        assert "b.example" in page.id("certificate-list").text
        nobody = await owner(api, username="bob")
        assert "No certificates yet" in (await nobody.follow(await nobody.get("fleet-part?first=5&last=9"))).text
        for address in ("fleet", "fleet-part"):
            assert (await Browser(api).get(address)).goes_to.startswith("login")
