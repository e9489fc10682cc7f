"""Bytes become text only in UTF-8, or in the encoding that a byte order mark states."""

from __future__ import annotations

import pytest

from acme_manager.admin_cli.local_io.files import read_csv_file
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.common.portable.text_files import TextEncodingError, decode_text

TEXT = "Host\nmünchen.example\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_byte_order_mark_is_honored_and_dropped(encoding):
    assert decode_text(f"\ufeff{TEXT}".encode(encoding)) == TEXT


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (TEXT.encode("cp1252"), "UTF-8 (line 2)"),
        ("Host\n".encode("utf-16-le"), "UTF-8 (line 1)"),
        (TEXT.encode("utf-16")[:-1], "UTF-16 (line 2)"),
    ],
)
def test_other_bytes_get_an_error_that_names_the_encoding_to_use(tmp_path, content, reason):
    with pytest.raises(TextEncodingError) as caught:
        decode_text(content)
    assert str(caught.value) == f"not valid {reason}: save the file as UTF-8"
    (tmp_path / "list.csv").write_bytes(content)
    with pytest.raises(InvalidInput, match="save the file as UTF-8"):
        read_csv_file(str(tmp_path / "list.csv"))
