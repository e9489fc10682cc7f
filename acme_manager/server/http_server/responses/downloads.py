"""Builds responses that are files: tables as CSV, and certificates."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain
from urllib.parse import quote

from quart import Response

from acme_manager.domain.certificates.certificate import StoredCertificate
from acme_manager.domain.certificates.chain import build_download_file_name
from acme_manager.domain.text.csv_text import encode_csv_rows, escape_csv_cell, escape_spreadsheet_cell
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.http_server.responses.json import build_chunked_response


def get_csv_byte_order_mark() -> str:
    """Return a byte order mark for browsers, else an empty string. Without one, Excel garbles letters like ü."""
    return "\ufeff" if "text/html" in current_request().headers.get("Accept", "") else ""


def make_csv_download(name: str, columns: Sequence[str], rows: Iterable[Sequence[object]]) -> Response:
    """Return a table as a CSV download that is safe to open in a spreadsheet."""
    byte_order_mark = get_csv_byte_order_mark()
    format_cell = escape_spreadsheet_cell if byte_order_mark else escape_csv_cell
    lines = (encode_csv_rows([[format_cell(str(value)) for value in row]]) for row in chain((columns,), rows))
    headers = {"Content-Disposition": f'attachment; filename="{name}.csv"'}
    return build_chunked_response(chain((byte_order_mark.encode(),), lines), headers, "text/csv; charset=utf-8")


def make_certificate_download(stored: StoredCertificate, content: bytes, extension: str, content_type: str) -> Response:
    """Return a download that is named after a certificate."""
    name = build_download_file_name(stored.certificate, extension)
    ascii_name = "".join(character if character.isascii() else "_" for character in name)
    disposition = f'attachment; filename="{ascii_name}"'
    if ascii_name != name:  # the ASCII name is the fallback for clients without RFC 6266
        disposition += f"; filename*=UTF-8''{quote(name)}"
    return Response(
        content, headers={"Content-Disposition": disposition, "Cache-Control": "no-store"}, content_type=content_type
    )
