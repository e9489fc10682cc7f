from __future__ import annotations

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.invitation_code import InvitationCode


def test_code_decrypts_only_its_own_ciphertext_and_has_distinct_ids() -> None:
    code = InvitationCode.generate()
    other = InvitationCode.generate()
    assert InvitationCode.parse(f" {code.text.upper().replace('-', ' ')}") == code
    assert code.decrypt(code.encrypt(b"text")) == b"text"
    assert len({code.id, code.host_id, other.id, other.host_id}) == 4
    for sealed in (other.encrypt(b"text"), "no base64", ""):
        with pytest.raises(InvalidRequest):
            code.decrypt(sealed)
    with pytest.raises(InvalidRequest, match="24 letters"):
        InvitationCode.parse(code.text[:-1])


def test_derived_ids_and_ciphertext_are_stable_across_releases() -> None:
    code = InvitationCode("abcd-efgh-ijkl-mnop-qrst-uvwx")
    assert (code.id, code.host_id) == ("c2aea1014b4b7d486cad022de3eccdf4", "efa1d3b0e225ebc1776d64326b7f7682")
    assert code.encrypt(b"text") == "h67SqK+uCtq0BEXSXe2wv4b1N50="
