from __future__ import annotations

import json

import pytest

from acme_manager.storage.vault import count_json_strings, pack_record, should_pack_record, unpack_record

ENTRY = {"at": 1, "actor": 'J\u00fcrgen \U0001f600 \\ "', "flags": [True, None, 1.5], "more": {"": []}}


@pytest.mark.parametrize("many", [0, 1, 30, 5000])
def test_a_record_of_any_structure_comes_back_as_it_was_and_has_few_strings(many: int) -> None:
    record = {
        "owner": "alice",
        "entries": [ENTRY] * many,
        "by_name": {f"n{n}": ENTRY for n in range(many)},
        "few": ["a"],
    }
    packed = json.loads(json.dumps(pack_record(record)))
    assert unpack_record(packed) == record
    assert count_json_strings(packed) < 30
    assert should_pack_record(record) == (many >= 30)


def test_short_lists_and_small_records_stay_as_people_and_other_programs_read_them() -> None:
    token = {"id": "1", "scope": ["create", "read"], "domains": [f"h{n}.example.com" for n in range(900)]}
    assert should_pack_record(token)
    assert pack_record(token)["scope"] == ["create", "read"]
    assert json.loads(pack_record(token)["domains"]) == token["domains"]
    assert not should_pack_record({**token, "domains": ["*.example.com"] * 100})


def test_a_long_text_is_compressed() -> None:
    record = {"serials": [f"{n:040x}" for n in range(10_000)]}
    assert len(json.dumps(pack_record(record))) < 100_000
    assert unpack_record(pack_record(record)) == record


@pytest.mark.parametrize("spoilt", ["[", "", None, 3, "AAAA"])
@pytest.mark.parametrize("form", ["json", "zlib", "unheard of"])
def test_a_field_that_somebody_has_spoilt_does_not_hide_the_others(spoilt: object, form: str) -> None:
    stored = {"number": 1, "entries": spoilt, "packed": {"entries": form, "gone": form}}
    assert unpack_record(stored)["number"] == 1
    assert not isinstance(unpack_record(stored)["entries"], list)


def test_a_secret_of_another_program_is_left_alone() -> None:
    theirs = {"packed": "yes", "token": "[1]"}
    assert unpack_record(theirs) == theirs
