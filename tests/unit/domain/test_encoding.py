from __future__ import annotations

import pytest

from acme_manager.domain.encoding import b64, from_base64, object_in


def test_base64_of_others_is_strict_and_ours_fits_into_a_url() -> None:
    assert [from_base64(text) for text in ("+/8=", "+/8", "+/ 8=", "ü")] == [b"\xfb\xff", b"", b"", b""]
    assert b64(b"\xfb\xff") == "-_8"


@pytest.mark.parametrize("text", [b"", b"[]", b"\xff", b"[" * 100_000])
def test_what_has_no_object_is_none(text: bytes) -> None:
    assert object_in(text) is None
    assert object_in(b'{"a": 1}') == {"a": 1}
