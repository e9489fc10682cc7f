from __future__ import annotations

import pytest

from acme_manager.domain.text.encoding import decode_base64_or_empty, encode_base64url, parse_json_object_or_none


def test_base64_decoding_is_strict_and_encoding_is_url_safe() -> None:
    assert [decode_base64_or_empty(text) for text in ("+/8=", "+/8", "+/ 8=", "ü")] == [b"\xfb\xff", b"", b"", b""]
    assert encode_base64url(b"\xfb\xff") == "-_8"


@pytest.mark.parametrize("text", [b"", b"[]", b"\xff", b"[" * 100_000])
def test_parse_json_object_returns_none_for_non_objects(text: bytes) -> None:
    assert parse_json_object_or_none(text) is None
    assert parse_json_object_or_none(b'{"a": 1}') == {"a": 1}
