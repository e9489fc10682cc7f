"""`/ui/fleet`: an image with one cell for each certificate, ordered by expiry from the left.

No page shows the image. Its URLs and its fields in the JSON of the Overview page are kept for compatibility.
"""

from __future__ import annotations

import math
import struct
import zlib
from datetime import UTC, datetime
from typing import Annotated

import msgspec
from quart import Blueprint, Response

from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.alerts.forecast import NEVER
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.times import SECONDS_PER_DAY, format_rfc3339
from acme_manager.server.http_server.requests.query import DEFAULT_IF_INVALID, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.monitoring.catalogue.row import CatalogueRow
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.page import redirect_to

routes = Blueprint("ui_heatmap", __name__, url_prefix="/ui")

MAX_HEATMAP_DAYS_AHEAD = 90
_MAX_CELLS_WITH_GAPS = 2000  # with more certificates, each cell is a single pixel
_HEATMAP_ASPECT_RATIO = 16  # width to height
# The colors are legible in the light and the dark theme.
_SEVERITY_COLORS = {
    Severity.BAD: 0xD1343A,
    Severity.WARN: 0xE0A030,
    Severity.BUSY: 0x8F63D8,
    Severity.QUIET: 0x8A93A0,
    Severity.GOOD: 0x3FA66A,
}
_PALETTE_SEVERITIES = list(_SEVERITY_COLORS)


class HeatmapQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/fleet` and `/ui/fleet-part`."""

    ahead: Annotated[int, DEFAULT_IF_INVALID] = 0
    first: Annotated[int, DEFAULT_IF_INVALID] = 0
    last: Annotated[int, DEFAULT_IF_INVALID] = 0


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
    unix_now = current_services().clock.now().timestamp()
    rows = await current_services().monitoring.catalogue.certificates.list_rows_by_expiry(viewer.read_access)
    days_ahead = min(MAX_HEATMAP_DAYS_AHEAD, parse_query(HeatmapQuery).ahead)
    checkpoints = PeriodicYielder()
    cells = bytearray()
    for row in rows:
        cells.append(
            _PALETTE_SEVERITIES.index(
                _project_severity(row, unix_now + days_ahead * SECONDS_PER_DAY) if days_ahead else row.severity
            )
        )
        await checkpoints.yield_if_due()
    return Response(encode_heatmap_png(cells, HeatmapLayout(len(rows))), content_type="image/png")


@routes.get("/fleet-part")
async def redirect_to_heatmap_selection() -> Response:
    """Redirect to the certificate in one cell, or to the table filtered to the cells from `first` to `last`."""
    viewer = await get_current_viewer()
    rows = await current_services().monitoring.catalogue.certificates.list_rows_by_expiry(viewer.read_access)
    query = parse_query(HeatmapQuery)
    first, last = sorted((query.first, query.last))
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
    if row.severity.needs_attention:
        return Severity.BAD if row.expires <= timestamp else row.severity
    renewal_interval = max(SECONDS_PER_DAY, (row.due - row.issued))
    if timestamp >= row.due and (timestamp - row.due) % renewal_interval < SECONDS_PER_DAY:
        return Severity.BUSY
    return Severity.GOOD if row.is_verified else Severity.QUIET
