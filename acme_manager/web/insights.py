"""The Insights page, `/ui/inventory`: the CAs, keys and lifetimes in use, and their weaknesses.

Every figure links to the certificate table. `/ui/fleet` is a heatmap of all certificates, one cell each, ordered by
expiry from the left. As a bitmap, it stays small with 100,000 cells and needs no script. The browser scales it to fit.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime

import msgspec
from quart import Blueprint, Response

from acme_manager.api.request import services
from acme_manager.domain.condition import Tone
from acme_manager.domain.forecast import NEVER
from acme_manager.domain.http_challenge import CHALLENGE_LABELS
from acme_manager.domain.times import rfc3339
from acme_manager.domain.titles import of_certificate
from acme_manager.services.catalogue.row import LIFETIMES, NOTHING, WEAKNESSES, CatalogueRow
from acme_manager.services.catalogue.views import CryptoInventory
from acme_manager.services.catalogue.weaknesses import count_weaknesses
from acme_manager.util.concurrency import Checkpoints
from acme_manager.web.page import csv_file, go_to, page_or_json, queried_number
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_fleet", __name__, url_prefix="/ui")

AHEAD = 90
_DAY = 86400.0
_FEW = 2000  # with more certificates, each cell is a single pixel
_SHAPE = 16  # width to height
_COLOURS = {
    Tone.BAD: 0xD1343A,
    Tone.WARN: 0xE0A030,
    Tone.BUSY: 0x8F63D8,
    Tone.QUIET: 0x8A93A0,
    Tone.GOOD: 0x3FA66A,
}  # legible in the light and the dark theme
_TONES = list(_COLOURS)


class Fleet(msgspec.Struct, frozen=True):
    """The grid of the heatmap for `total` certificates. Cells run from top to bottom, then from left to right."""

    total: int

    @property
    def rows(self) -> int:
        """The height of the grid, in cells."""
        return max(1, round(math.sqrt(self.total / _SHAPE)))

    @property
    def columns(self) -> int:
        """The width of the grid, in cells."""
        return math.ceil(self.total / self.rows)


@routes.get("/fleet")
async def fleet() -> Response:
    """Return the heatmap for now, or as projected for `ahead` days from now."""
    viewer = await find_viewer()
    now = services().clock.now().timestamp()
    rows = await services().catalogue.by_expiry(viewer.read_access)
    days_ahead = min(AHEAD, queried_number("ahead"))
    checkpoints = Checkpoints()
    cells = bytearray()
    for row in rows:
        cells.append(_TONES.index(_planned(row, now + days_ahead * _DAY) if days_ahead else row.tone))
        await checkpoints.take()
    return Response(png(cells, Fleet(len(rows))), content_type="image/png")


@routes.get("/fleet-part")
async def part() -> Response:
    """Redirect to the certificate in one cell, or to the table filtered to the cells from `first` to `last`."""
    viewer = await find_viewer()
    rows = await services().catalogue.by_expiry(viewer.read_access)
    first, last = sorted((queried_number("first"), queried_number("last")))
    selected = rows[first : last + 1]
    if len(selected) == 1:
        return go_to(of_certificate(selected[0].certificate))
    expiry_range = [
        rfc3339(datetime.fromtimestamp(row.expires, UTC)) for row in selected[:1] + selected[-1:] if row.expires < NEVER
    ]
    return go_to("certificates", sort="expires", expires="/".join(expiry_range))


def png(cells: bytes | bytearray, shape: Fleet) -> bytes:
    """Encode cells, each a palette index, as PNG (ISO/IEC 15948). A small heatmap has gaps between its cells."""
    empty = bytes([len(_TONES)])
    # Both sizes are in pixels.
    if shape.total < _FEW:
        size = 8
        gap = 1
    else:
        size = 1
        gap = 0
    cells = cells.ljust(shape.rows * shape.columns, empty)
    width = shape.columns * size
    scanlines = []
    for row in range(shape.rows):
        line = b"".join(bytes([cell]) * (size - gap) + empty * gap for cell in cells[row :: shape.rows])
        scanlines += [b"\0" + line] * (size - gap) + [b"\0" + empty * width] * gap
    palette = b"".join(color.to_bytes(3, "big") for color in (*_COLOURS.values(), 0))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))
        for name, data in (
            (b"IHDR", struct.pack(">IIBBBBB", width, shape.rows * size, 8, 3, 0, 0, 0)),
            (b"PLTE", palette),
            (b"tRNS", b"\xff" * len(_TONES) + b"\0"),
            (b"IDAT", zlib.compress(b"".join(scanlines))),
            (b"IEND", b""),
        )
    )


def _planned(row: CatalogueRow, at: float) -> Tone:
    """Return a certificate's severity at a future time if nothing changes. It is BUSY on the day of a renewal."""
    if row.tone.wrong:
        return Tone.BAD if row.expires <= at else row.tone
    renewal_interval = max(_DAY, (row.due - row.issued))
    if at >= row.due and (at - row.due) % renewal_interval < _DAY:
        return Tone.BUSY
    return Tone.GOOD if row.seen else Tone.QUIET


_CAPITALS = {lifetime: lifetime.capitalize() for lifetime in LIFETIMES}


class CountGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Certificate counts by one property, such as the issuer.

    `filter` names the matching filter of the table (certificates.py). `nothing` is the label of an empty value.
    """

    title: str
    filter: str
    counts: Mapping[str, int]
    nothing: str = "None"
    words: Mapping[str, str] = {}  # labels for values that are not self-explanatory

    @property
    def lines(self) -> list[tuple[str, int, Mapping[str, str]]]:
        """The label, count and table filter of each value."""
        return [
            (self.words.get(value, value) or self.nothing, number, {self.filter: value or NOTHING})
            for value, number in self.counts.items()
        ]


def groups_of(found: CryptoInventory, viewer: Viewer) -> Sequence[CountGroup]:
    """Return the non-empty groups of counts on the page, except the counts by label."""
    issued_by = found.issued_by if found.issued_by != found.issuers else {}  # they differ only after a CA failover
    groups = (
        CountGroup(title="Issuers", filter="issuer", counts=found.issuers),
        CountGroup(title="Actually issued by", filter="issued_by", counts=issued_by),
        CountGroup(title="Key types", filter="key_type", counts=found.key_types),
        CountGroup(title="Lifetimes", filter="lifetime", counts=found.lifetimes, words=_CAPITALS),
        CountGroup(title="Profiles", filter="profile", counts=found.profiles, nothing="Default of the CA"),
        CountGroup(
            title="Challenges",
            filter="challenge",
            counts=found.challenges,
            nothing="Unknown",
            words=CHALLENGE_LABELS,
        ),
        CountGroup(
            title="Key created by",
            filter="key",
            counts=found.keys,
            words={"host": "The host (CSR)", "server": "This server"},
        ),
        CountGroup(
            title="Renewed by",
            filter="client",
            counts=found.clients if set(found.clients) - {""} else {},
            nothing="This server",
        ),
        CountGroup(title="Owners", filter="owner", counts=found.owners if viewer.sees_all else {}),
    )
    return [group for group in groups if group.counts]


@routes.get("/inventory")
async def inventory() -> Response:
    """Show the counts, with weaknesses at the top."""
    viewer = await find_viewer()
    crypto_inventory = await services().catalogue.inventory(viewer.read_access)
    groups = groups_of(crypto_inventory, viewer)
    discovered = await _discovered_weaknesses(viewer)
    return await page_or_json(
        "inventory.html",
        viewer,
        msgspec.structs.asdict(crypto_inventory) | {"discovered_weaknesses": discovered},
        found=crypto_inventory,
        discovered=[(code, WEAKNESSES[code].sentence, count) for code, count in discovered.items()],
        fleet=Fleet(crypto_inventory.total),
        counted=[group for group in groups if len(group.counts) > 1],
        same=[(group.title, *group.lines[0]) for group in groups if len(group.counts) == 1],
    )


@routes.get("/inventory-csv")
async def export() -> Response:
    """Return the figures as CSV, with the property, value and count on each line."""
    viewer = await find_viewer()
    crypto_inventory = await services().catalogue.inventory(viewer.read_access)
    discovered = [("discovered weakness", *entry) for entry in (await _discovered_weaknesses(viewer)).items()]
    return csv_file("inventory", ("by", "value", "certificates"), [*_figures(crypto_inventory, viewer), *discovered])


async def _discovered_weaknesses(viewer: Viewer) -> Mapping[str, int]:
    """Count the weaknesses of the discovered certificates that the viewer may see. The public sees none."""
    if viewer.public:
        return {}
    return await count_weaknesses(await services().sightings.find(viewer.read_access))


def _figures(found: CryptoInventory, viewer: Viewer) -> Iterator[tuple[str, str, int]]:
    yield "all", "", found.total
    yield "reported", "yes", found.reported
    for weakness in found.weaknesses:
        yield "weakness", weakness.code, weakness.count
    for group in groups_of(found, viewer):
        for value, number in group.counts.items():
            yield group.filter, value, number
    for name, values in found.labels.items():
        for value, number in values.items():
            yield f"label {name}", value, number
