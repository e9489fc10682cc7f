"""`/ui/inventory`: CAs, keys and lifetimes in use, and weaknesses. Every figure links to the table.

`/ui/fleet` is the whole fleet in one picture, with a cell for each certificate. What expires first is on the left.

A picture of pixels stays light with a hundred thousand cells, and needs no script. The browser enlarges them to fit.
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

AHEAD = 90  # days that the picture can look ahead
_DAY = 86400.0
_FEW = 2000  # certificates that can be told apart
_SHAPE = 16  # times as wide as high
_COLOURS = {
    Tone.BAD: 0xD1343A,
    Tone.WARN: 0xE0A030,
    Tone.BUSY: 0x8F63D8,
    Tone.QUIET: 0x8A93A0,
    Tone.GOOD: 0x3FA66A,
}  # on light and dark
_TONES = list(_COLOURS)


class Fleet(msgspec.Struct, frozen=True):
    """The shape of the picture for so many certificates. Cells go from top to bottom, then from left to right."""

    total: int

    @property
    def rows(self) -> int:
        """How many cells are above each other."""
        return max(1, round(math.sqrt(self.total / _SHAPE)))

    @property
    def columns(self) -> int:
        """How many are beside each other."""
        return math.ceil(self.total / self.rows)


@routes.get("/fleet")
async def fleet() -> Response:
    """Return the picture, as it is or as it is planned to be in `ahead` days."""
    viewer, now = await find_viewer(), services().clock.now().timestamp()
    rows, ahead = await services().catalogue.by_expiry(viewer.read_access), min(AHEAD, queried_number("ahead"))
    turns, cells = Checkpoints(), bytearray()
    for row in rows:
        cells.append(_TONES.index(_planned(row, now + ahead * _DAY) if ahead else row.tone))
        await turns.take()
    return Response(png(cells, Fleet(len(rows))), content_type="image/png")


@routes.get("/fleet-part")
async def part() -> Response:
    """Lead to the certificate in a cell, or to the table with those from the `first` to the `last` cell."""
    viewer = await find_viewer()
    rows = await services().catalogue.by_expiry(viewer.read_access)
    first, last = sorted((queried_number("first"), queried_number("last")))
    found = rows[first : last + 1]
    if len(found) == 1:
        return go_to(of_certificate(found[0].certificate))
    ends = [rfc3339(datetime.fromtimestamp(one.expires, UTC)) for one in found[:1] + found[-1:] if one.expires < NEVER]
    return go_to("certificates", sort="expires", expires="/".join(ends))


def png(cells: bytes | bytearray, shape: Fleet) -> bytes:
    """Return a picture (PNG, ISO/IEC 15948) of cells, each the number of a colour: with gaps, if there are few."""
    empty, (size, gap) = bytes([len(_TONES)]), (8, 1) if shape.total < _FEW else (1, 0)  # in pixels
    cells, width = cells.ljust(shape.rows * shape.columns, empty), shape.columns * size
    lines = []
    for row in range(shape.rows):
        line = b"".join(bytes([cell]) * (size - gap) + empty * gap for cell in cells[row :: shape.rows])
        lines += [b"\0" + line] * (size - gap) + [b"\0" + empty * width] * gap
    colours = b"".join(colour.to_bytes(3, "big") for colour in (*_COLOURS.values(), 0))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))
        for name, data in (
            (b"IHDR", struct.pack(">IIBBBBB", width, shape.rows * size, 8, 3, 0, 0, 0)),
            (b"PLTE", colours),
            (b"tRNS", b"\xff" * len(_TONES) + b"\0"),
            (b"IDAT", zlib.compress(b"".join(lines))),
            (b"IEND", b""),
        )
    )


def _planned(row: CatalogueRow, at: float) -> Tone:
    """Return what a certificate is at a later time, if all goes on as it is: busy on the day of a renewal."""
    if row.tone.wrong:
        return Tone.BAD if row.expires <= at else row.tone
    renewals = max(_DAY, (row.due - row.issued))  # from one to the next
    if at >= row.due and (at - row.due) % renewals < _DAY:
        return Tone.BUSY
    return Tone.GOOD if row.seen else Tone.QUIET


_CAPITALS = {one: one.capitalize() for one in LIFETIMES}


class CountGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Counts by one property.

    `filter` is the table's filter for it (certificates.py), `nothing` the label of an empty value.
    """

    title: str
    filter: str
    counts: Mapping[str, int]
    nothing: str = "None"
    words: Mapping[str, str] = {}  # labels for values that are not self-explanatory

    @property
    def lines(self) -> list[tuple[str, int, Mapping[str, str]]]:
        """For each value its label, the count, and the table's filter."""
        return [
            (self.words.get(value, value) or self.nothing, number, {self.filter: value or NOTHING})
            for value, number in self.counts.items()
        ]


def groups_of(found: CryptoInventory, viewer: Viewer) -> Sequence[CountGroup]:
    """Return everything but labels, as shown on the page."""
    issued_by = found.issued_by if found.issued_by != found.issuers else {}  # fallbacks have stood in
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
    return [one for one in groups if one.counts]


@routes.get("/inventory")
async def inventory() -> Response:
    """Show the counts, with weaknesses at the top."""
    viewer = await find_viewer()
    found = await services().catalogue.inventory(viewer.read_access)
    groups = groups_of(found, viewer)
    discovered = await _discovered_weaknesses(viewer)
    return await page_or_json(
        "inventory.html",
        viewer,
        msgspec.structs.asdict(found) | {"discovered_weaknesses": discovered},
        found=found,
        discovered=[(code, WEAKNESSES[code].sentence, count) for code, count in discovered.items()],
        fleet=Fleet(found.total),
        counted=[one for one in groups if len(one.counts) > 1],
        same=[(one.title, *one.lines[0]) for one in groups if len(one.counts) == 1],
    )


@routes.get("/inventory-csv")
async def export() -> Response:
    """Return the figures as CSV, one per line: what is counted by, the value, and the count."""
    viewer = await find_viewer()
    found = await services().catalogue.inventory(viewer.read_access)
    discovered = [("discovered weakness", *entry) for entry in (await _discovered_weaknesses(viewer)).items()]
    return csv_file("inventory", ("by", "value", "certificates"), [*_figures(found, viewer), *discovered])


async def _discovered_weaknesses(viewer: Viewer) -> Mapping[str, int]:
    """Count the weaknesses of the discovered certificates that the viewer may see. The public sees none."""
    if viewer.public:
        return {}
    return await count_weaknesses(await services().sightings.find(viewer.read_access))


def _figures(found: CryptoInventory, viewer: Viewer) -> Iterator[tuple[str, str, int]]:
    yield "all", "", found.total
    yield "reported", "yes", found.reported
    for weak in found.weaknesses:
        yield "weakness", weak.code, weak.count
    for group in groups_of(found, viewer):
        for value, number in group.counts.items():
            yield group.filter, value, number
    for name, values in found.labels.items():
        for value, number in values.items():
            yield f"label {name}", value, number
