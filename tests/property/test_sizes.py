"""Requests may be as large as the limits of their fields allow, and no larger."""

from __future__ import annotations

import attrs
from hypothesis import example, given
from hypothesis import strategies as st

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.limits import sizes
from acme_manager.domain.limits.sizes import (
    limited_list_field,
    limited_text_field,
    truncate_keeping_final_link,
    truncate_text,
    validate_field_sizes,
)


@attrs.frozen
class Request:
    note: str = limited_text_field(20)
    names: str = limited_text_field(20, 3)
    parts: tuple[str, ...] = limited_list_field(20, 3)
    usual: str = ""
    number: int = 0


def test_largest_certificate_fits_request_and_storage_limits() -> None:
    csr = sizes.MAX_NAMES_BYTES * (4 / 3) ** 2  # base64 of PEM
    assert csr + 8 * sizes.KIB < sizes.MAX_CSR_BYTES
    assert (
        sizes.MAX_CSR_BYTES + 3 * sizes.MAX_NAMES_BYTES + sizes.MAX_LABELS_BYTES
        < sizes.MAX_SECRET_BYTES
        < sizes.MAX_BODY_BYTES
    )
    assert max(sizes.MAX_LIST_BYTES, sizes.MAX_SELECTION_BYTES) < sizes.MAX_SECRET_BYTES
    assert sizes.MAX_CERTIFICATE_KEY_BYTES < sizes.MAX_MAP_KEY_BYTES


@example("a" * 20)
@example("\u00fc" * 11)
@given(st.text("aü, \ud800", max_size=24))
def test_field_limits_bytes_and_elements_but_accepts_stored_values(sent: str) -> None:
    size, parts = len(sent.encode(errors="replace")), tuple(sent.split(","))
    is_too_large = {
        "note": size > 20,
        "names": size > 20 or len([part for part in parts if part.strip()]) > 3,
        "parts": size - len(parts) + 1 > 20 or len(parts) > 3,
    }
    request, rejected_fields = Request(sent, sent, parts, sent), list[str]()
    try:
        validate_field_sizes(request)
    except InvalidRequest as error:
        rejected_fields = [validation_error.where for validation_error in error.validation_errors]
    assert rejected_fields == [name for name, too_much in is_too_large.items() if too_much]
    validate_field_sizes(request, stored=request)


@given(st.text(max_size=9), st.text("a ", max_size=9), st.integers(1, 9))
def test_a_text_is_cut_only_if_it_is_too_long_and_a_link_at_its_end_never(before: str, after: str, limit: int) -> None:
    cut = truncate_text(before, limit)
    assert cut == before if len(before) <= limit else (len(cut), cut[:-1], cut[-1]) == (limit, before[: limit - 1], "…")
    assert truncate_keeping_final_link(before, limit) == cut
    assert len(truncate_keeping_final_link(f"{before} https://{'x' * 5000}", limit)) == limit, (
        "what is no link of any CA"
    )
    link = f"https://{'x' * len(after)}"
    full_text = f"{before}{after} {link}"
    assert truncate_keeping_final_link(full_text, limit) == (
        full_text if len(full_text) <= limit else f"{truncate_text(before + after, limit)} {link}"
    )
