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

from acme_manager.api.request import current_services
from acme_manager.domain.forecast import NEVER
from acme_manager.domain.http_challenge import CHALLENGE_LABELS
from acme_manager.domain.severity import Severity
from acme_manager.domain.times import format_rfc3339
from acme_manager.domain.titles import build_certificate_page_url
from acme_manager.services.catalogue.row import EMPTY_FILTER_VALUE, LIFETIME_CLASSES, WEAKNESSES, CatalogueRow
from acme_manager.services.catalogue.views import CryptoInventory
from acme_manager.services.catalogue.weaknesses import count_weaknesses
from acme_manager.util.concurrency import PeriodicYielder
from acme_manager.web.page import get_query_number, make_csv_download, redirect_to, render_page_or_json
from acme_manager.web.viewer import Viewer, get_current_viewer

routes = Blueprint("ui_fleet", __name__, url_prefix="/ui")

MAX_HEATMAP_DAYS_AHEAD = 90
_SECONDS_PER_DAY = 86400.0
_MAX_CELLS_WITH_GAPS = 2000  # with more certificates, each cell is a single pixel
_HEATMAP_ASPECT_RATIO = 16  # width to height
_SEVERITY_COLORS = {
    Severity.BAD: 0xD1343A,
    Severity.WARN: 0xE0A030,
    Severity.BUSY: 0x8F63D8,
    Severity.QUIET: 0x8A93A0,
    Severity.GOOD: 0x3FA66A,
}  # legible in the light and the dark theme
_PALETTE_SEVERITIES = list(_SEVERITY_COLORS)


class HeatmapLayout(msgspec.Struct, frozen=True):
    """The grid of the heatmap for `total` certificates. Cells run from top to bottom, then from left to right."""

    total: int

    @property
    def rows(self) -> int:
        """The height of the grid, in cells."""
        return max(1, round(math.sqrt(self.total / _HEATMAP_ASPECT_RATIO)))

    @property
    def columns(self) -> int:
        """The width of the grid, in cells."""
        return math.ceil(self.total / self.rows)


@routes.get("/fleet")
async def serve_heatmap_image() -> Response:
    """Return the heatmap for now, or as projected for `ahead` days from now."""
    viewer = await get_current_viewer()
    now = current_services().clock.now().timestamp()
    rows = await current_services().catalogue.list_rows_by_expiry(viewer.read_access)
    days_ahead = min(MAX_HEATMAP_DAYS_AHEAD, get_query_number("ahead"))
    checkpoints = PeriodicYielder()
    cells = bytearray()
    for row in rows:
        cells.append(
            _PALETTE_SEVERITIES.index(
                _project_severity(row, now + days_ahead * _SECONDS_PER_DAY) if days_ahead else row.tone
            )
        )
        await checkpoints.yield_if_due()
    return Response(encode_heatmap_png(cells, HeatmapLayout(len(rows))), content_type="image/png")


@routes.get("/fleet-part")
async def redirect_to_heatmap_selection() -> Response:
    """Redirect to the certificate in one cell, or to the table filtered to the cells from `first` to `last`."""
    viewer = await get_current_viewer()
    rows = await current_services().catalogue.list_rows_by_expiry(viewer.read_access)
    first, last = sorted((get_query_number("first"), get_query_number("last")))
    selected = rows[first : last + 1]
    if len(selected) == 1:
        return redirect_to(build_certificate_page_url(selected[0].certificate))
    expiry_range = [
        format_rfc3339(datetime.fromtimestamp(row.expires, UTC))
        for row in selected[:1] + selected[-1:]
        if row.expires < NEVER
    ]
    return redirect_to("certificates", sort="expires", expires="/".join(expiry_range))


def encode_heatmap_png(cells: bytes | bytearray, layout: HeatmapLayout) -> bytes:
    """Encode cells, each a palette index, as PNG (ISO/IEC 15948). A small heatmap has gaps between its cells."""
    empty = bytes([len(_PALETTE_SEVERITIES)])
    # Both sizes are in pixels.
    if layout.total < _MAX_CELLS_WITH_GAPS:
        size = 8
        gap = 1
    else:
        size = 1
        gap = 0
    cells = cells.ljust(layout.rows * layout.columns, empty)
    width = layout.columns * size
    scanlines = []
    for row in range(layout.rows):
        line = b"".join(bytes([cell]) * (size - gap) + empty * gap for cell in cells[row :: layout.rows])
        scanlines += [b"\0" + line] * (size - gap) + [b"\0" + empty * width] * gap
    palette = b"".join(color.to_bytes(3, "big") for color in (*_SEVERITY_COLORS.values(), 0))
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        struct.pack(">I", len(data)) + name + data + struct.pack(">I", zlib.crc32(name + data))
        for name, data in (
            (b"IHDR", struct.pack(">IIBBBBB", width, layout.rows * size, 8, 3, 0, 0, 0)),
            (b"PLTE", palette),
            (b"tRNS", b"\xff" * len(_PALETTE_SEVERITIES) + b"\0"),
            (b"IDAT", zlib.compress(b"".join(scanlines))),
            (b"IEND", b""),
        )
    )


def _project_severity(row: CatalogueRow, timestamp: float) -> Severity:
    """Return a certificate's severity at a future time if nothing changes. It is BUSY on the day of a renewal."""
    if row.tone.needs_attention:
        return Severity.BAD if row.expires <= timestamp else row.tone
    renewal_interval = max(_SECONDS_PER_DAY, (row.due - row.issued))
    if timestamp >= row.due and (timestamp - row.due) % renewal_interval < _SECONDS_PER_DAY:
        return Severity.BUSY
    return Severity.GOOD if row.is_verified else Severity.QUIET


_LIFETIME_LABELS = {lifetime: lifetime.capitalize() for lifetime in LIFETIME_CLASSES}


class CertificateCountGroup(msgspec.Struct, frozen=True, kw_only=True):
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
            (self.words.get(value, value) or self.nothing, number, {self.filter: value or EMPTY_FILTER_VALUE})
            for value, number in self.counts.items()
        ]


def build_count_groups(inventory: CryptoInventory, viewer: Viewer) -> Sequence[CertificateCountGroup]:
    """Return the non-empty groups of counts on the page, except the counts by label."""
    issued_by = (
        inventory.issued_by if inventory.issued_by != inventory.issuers else {}
    )  # they differ only after a CA failover
    groups = (
        CertificateCountGroup(title="Issuers", filter="issuer", counts=inventory.issuers),
        CertificateCountGroup(title="Actually issued by", filter="issued_by", counts=issued_by),
        CertificateCountGroup(title="Key types", filter="key_type", counts=inventory.key_types),
        CertificateCountGroup(title="Lifetimes", filter="lifetime", counts=inventory.lifetimes, words=_LIFETIME_LABELS),
        CertificateCountGroup(
            title="Profiles", filter="profile", counts=inventory.profiles, nothing="Default of the CA"
        ),
        CertificateCountGroup(
            title="Challenges",
            filter="challenge",
            counts=inventory.challenges,
            nothing="Unknown",
            words=CHALLENGE_LABELS,
        ),
        CertificateCountGroup(
            title="Key created by",
            filter="key",
            counts=inventory.keys,
            words={"host": "The host (CSR)", "server": "This server"},
        ),
        CertificateCountGroup(
            title="Renewed by",
            filter="client",
            counts=inventory.clients if set(inventory.clients) - {""} else {},
            nothing="This server",
        ),
        CertificateCountGroup(title="Owners", filter="owner", counts=inventory.owners if viewer.sees_all else {}),
    )
    return [group for group in groups if group.counts]


@routes.get("/inventory")
async def show_insights_page() -> Response:
    """Show the counts, with weaknesses at the top."""
    viewer = await get_current_viewer()
    crypto_inventory = await current_services().catalogue.build_crypto_inventory(viewer.read_access)
    groups = build_count_groups(crypto_inventory, viewer)
    discovered = await _count_discovered_weaknesses(viewer)
    return await render_page_or_json(
        "inventory.html",
        viewer,
        msgspec.structs.asdict(crypto_inventory) | {"discovered_weaknesses": discovered},
        found=crypto_inventory,
        discovered=[(code, WEAKNESSES[code].description, count) for code, count in discovered.items()],
        fleet=HeatmapLayout(crypto_inventory.total),
        counted=[group for group in groups if len(group.counts) > 1],
        same=[(group.title, *group.lines[0]) for group in groups if len(group.counts) == 1],
    )


@routes.get("/inventory-csv")
async def export_insights_csv() -> Response:
    """Return the figures as CSV, with the property, value and count on each line."""
    viewer = await get_current_viewer()
    crypto_inventory = await current_services().catalogue.build_crypto_inventory(viewer.read_access)
    discovered = [("discovered weakness", *entry) for entry in (await _count_discovered_weaknesses(viewer)).items()]
    return make_csv_download(
        "inventory", ("by", "value", "certificates"), [*_iter_inventory_csv_rows(crypto_inventory, viewer), *discovered]
    )


async def _count_discovered_weaknesses(viewer: Viewer) -> Mapping[str, int]:
    """Count the weaknesses of the discovered certificates that the viewer may see. The public sees none."""
    if viewer.public:
        return {}
    return await count_weaknesses(await current_services().discovery.list_visible_certificates(viewer.read_access))


def _iter_inventory_csv_rows(inventory: CryptoInventory, viewer: Viewer) -> Iterator[tuple[str, str, int]]:
    yield "all", "", inventory.total
    yield "reported", "yes", inventory.reported
    for weakness in inventory.weaknesses:
        yield "weakness", weakness.code, weakness.count
    for group in build_count_groups(inventory, viewer):
        for value, number in group.counts.items():
            yield group.filter, value, number
    for name, values in inventory.labels.items():
        for value, number in values.items():
            yield f"label {name}", value, number
