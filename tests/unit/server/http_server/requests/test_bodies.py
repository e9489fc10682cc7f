from __future__ import annotations

import base64
import contextlib
import json
from typing import Any

import attrs
import pytest
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util import concurrency
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.http_server.requests.bodies import decode_json_body
from tests.unit.server.services.harness import open_harness, token_params


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b'{"DOMAIN": "a", "Issuer": "b"}', {"domain": "a", "issuer": "b"}),
        (b'{"domain": "a", "owner": "mallory", "x": [1, {}]}', {"domain": "a"}),
        (b'\n\t {"days": 3} trailing {', {"days": 3}),
        (b'{"days": null, "bundle": null, "san": null}', {}),
        (b"null", {}),
        (b'{"days": -2147483648}', {"days": -(2**31)}),
        (b'{"labels": "\\ud800"}', {"labels": "\ufffd"}),
        (b'{"labels": "\\ud83d\\ude00"}', {"labels": "\U0001f600"}),
        (b'{"domain": "a", "domain": "b"}', {"domain": "b"}),
        (b'\xef\xbb\xbf{"domain": "a"}\r\n', {"domain": "a"}),
        ('{"domain": "a"}'.encode("utf-16"), {"domain": "a"}),
    ],
)
def test_bodies_are_decoded_like_go(body: bytes, expected: dict[str, Any]) -> None:
    assert decode_json_body(body, CertificateParams) == CertificateParams(**expected)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "the body is empty (EOF)"),
        (b"  ", "the body is empty (EOF)"),
        (b"}", "the body is not valid JSON"),
        (b"domain=a.example&issuer=test", "the body is a form, not JSON"),
        (b'--5f1d\r\nContent-Disposition: form-data; name="domain"', "the body is a form, not JSON"),
        (b'{"a": NaN}', "NaN is not a JSON value"),
        (b'"text"', "must be a JSON object, not a string"),
        (b'{\n"labels": "contact=J\xfcrgen"}', "the body is not valid UTF-8 (line 2)"),
        (b"[" * 200_000, "nested too deeply"),
        (b'{"days": ' + b"9" * 5000 + b"}", "the body can't be read as JSON"),
        (b'{"days": 2147483648}', "'days' must be a whole number from -2147483648 to 2147483647, not 2147483648"),
        (b'{"days": 1.0}', "not 1.0"),
        (b'{"days": true}', "not true or false"),
        (b'{"bundle": 1}', "'bundle' must be true or false, not 1"),
        (b'{"domain": {}}', "'domain' must be a string, not an object"),
    ],
)
def test_invalid_body_has_descriptive_error(body: bytes, message: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        decode_json_body(body, CertificateParams)
    assert message in str(caught.value)


def test_every_invalid_field_has_validation_error() -> None:
    with pytest.raises(InvalidRequest) as caught:
        decode_json_body(b'{"domain": 1, "days": "x", "bundle": []}', CertificateParams)
    assert [error.where for error in caught.value.validation_errors] == ["domain", "days", "bundle"]


def test_errors_do_not_echo_invalid_values() -> None:
    with pytest.raises(InvalidRequest) as caught:
        decode_json_body(b'{"days": "s3cret"}', CertificateParams)
    assert "s3cret" not in str(caught.value)


_VALUES = {
    "str": st.text(),
    "str | None": st.none() | st.text(),
    "bool": st.booleans(),
    "bool | None": st.none() | st.booleans(),
    "int": st.integers(-(2**31), 2**31 - 1),
}
_params = st.builds(
    CertificateParams, **{field.name: _VALUES[str(field.type)] for field in attrs.fields(CertificateParams)}
)


@pytest.mark.exhaustive
@given(_params)
def test_params_round_trip_through_json(params: CertificateParams) -> None:
    values = attrs.asdict(params)
    # The constructor cleans pasted names, and a second pass can strip more from a malformed name.
    assert decode_json_body(json.dumps(values).encode(), CertificateParams) == CertificateParams(**values)


def test_csr_is_accepted_as_plain_pem() -> None:
    pem = "-----BEGIN NEW CERTIFICATE REQUEST-----\r\nMIIB\r\n-----END NEW CERTIFICATE REQUEST-----"
    for text in (pem, f"Certificate Request:\n    Data:\n{pem}\r\n"):
        params = decode_json_body(json.dumps({"csr": text}).encode(), CertificateParams)
        assert base64.b64decode(params.csr).decode() == f"{pem}\n"


_json = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.sampled_from([*attrs.fields_dict(TokenParams), "x"]), inner),
)


@pytest.mark.exhaustive
@given(st.binary() | _json.map(lambda value: json.dumps(value).encode()))
def test_any_body_decodes_or_raises_invalid_request(body: bytes) -> None:
    with contextlib.suppress(InvalidRequest):
        assert isinstance(decode_json_body(body, TokenParams), TokenParams)


@pytest.mark.parametrize(
    "more",
    [
        {"name": "agent of web1", "host": "web1", "comment": "x", "tokenHash": "0", "updated_at": 5},
        {"domain": None, "issuer": [], "expire": ""},  # limits nothing
        {"expires": "Never"},  # a response field that the client sends back
        {"expires": "2026-11-25 12:00:00 +0000 UTC", "duration": "1d"},
    ],
)
def test_other_unknown_fields_are_ignored(more: dict[str, Any]) -> None:
    expected = TokenParams(username="a", duration=more.get("duration", ""))
    assert decode_json_body(json.dumps({"username": "a", **more}).encode(), TokenParams) == expected


def test_requests_without_such_limits_ignore_any_unknown_field() -> None:
    assert decode_json_body(b'{"domains": ["b"], "scopes": "x"}', CertificateParams) == CertificateParams()


async def test_search_for_credentials_in_a_long_field_yields(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_harness() as harness:
        _, bearer = await harness.tokens.create_token(token_params())
        monkeypatch.setattr(concurrency, "_TIME_SLICE_SECONDS", -1)
        words = " ".join(f"{number:020}" for number in range(100))
        with trio.testing.assert_checkpoints(), pytest.raises(InvalidRequest, match=r"'text'.*contains an API key"):
            await harness.tokens.scanner.reject_credentials_in_fields({"days": 3, "text": f"{words} {bearer}"})
