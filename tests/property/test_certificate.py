"""Checks that the fast and the tolerant parser agree on any certificate record."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any

from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hypothesis import given
from hypothesis import strategies as st
from msgspec import UnsetType

from acme_manager.domain.certificates.certificate import (
    Certificate,
    certificate_from_json,
    certificate_to_json,
    decode_certificate_record,
    strip_pasted_private_keys,
)
from tests.property.strategies import examples

_KEY = ed25519.Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
_TEXTS = st.text(max_size=5) | st.sampled_from([_KEY.decode(), base64.b64encode(_KEY).decode()])
_KINDS = {str: _TEXTS, UnsetType: _TEXTS, int: st.integers(0, 2**53), bool: st.booleans()}
_USUAL = st.fixed_dictionaries(
    {},
    optional={
        name: _KINDS[type(zero)]
        for name, zero in zip(Certificate.__struct_encode_fields__, Certificate.__struct_defaults__, strict=True)
    },
)
_ANY = st.none() | st.booleans() | st.integers() | st.floats() | st.lists(st.integers(), max_size=1) | _TEXTS
_ODD = st.dictionaries(st.sampled_from((*Certificate.__struct_encode_fields__, "future")), _ANY, max_size=3)


def _read(parse: Callable[[], Any]) -> Any:
    try:
        return parse()
    except ValueError:
        return None


@examples(3)
@given(_USUAL, _ODD)
def test_both_ways_to_read_a_record_agree(usual: dict[str, Any], odd: dict[str, Any]) -> None:
    record = usual | odd
    text = json.dumps(record).encode()
    expected = _read(lambda: (certificate_from_json(record), strip_pasted_private_keys(record) is not record))
    assert _read(lambda: decode_certificate_record(text)) == expected


@given(_USUAL)
def test_a_record_is_read_as_it_was_written(record: dict[str, Any]) -> None:
    certificate, _ = decode_certificate_record(json.dumps(record).encode())
    assert {certificate_from_json(certificate_to_json(certificate))} == {certificate}
    assert certificate_to_json(certificate).items() <= strip_pasted_private_keys(record).items()
