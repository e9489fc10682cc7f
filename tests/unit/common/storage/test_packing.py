from __future__ import annotations

import json

import pytest

from acme_manager.common.storage.vault import count_json_strings, pack_record, should_pack_record, unpack_record

ENTRY = {"at": 1, "actor": 'J\u00fcrgen \U0001f600 \\ "', "flags": [True, None, 1.5], "more": {"": []}}


@pytest.mark.exhaustive
@pytest.mark.parametrize("count", [0, 1, 30, 5000])
def test_packed_record_round_trips_with_few_strings(count: int) -> None:
    record = {
        "owner": "alice",
        "entries": [ENTRY] * count,
        "by_name": {f"n{n}": ENTRY for n in range(count)},
        "few": ["a"],
    }
    packed = json.loads(json.dumps(pack_record(record)))
    assert unpack_record(packed) == record
    assert count_json_strings(packed) < 30
    assert should_pack_record(record) == (count >= 30)


def test_short_lists_and_small_records_are_not_packed() -> None:
    token = {"id": "1", "scope": ["create", "read"], "domains": [f"h{n}.example.com" for n in range(900)]}
    assert should_pack_record(token)
    assert pack_record(token)["scope"] == ["create", "read"]
    assert json.loads(pack_record(token)["domains"]) == token["domains"]
    assert not should_pack_record({**token, "domains": ["*.example.com"] * 100})


def test_a_long_text_is_compressed() -> None:
    record = {"serials": [f"{n:040x}" for n in range(10_000)]}
    assert len(json.dumps(pack_record(record))) < 100_000
    assert unpack_record(pack_record(record)) == record


@pytest.mark.parametrize("corrupt", ["[", "", None, 3, "AAAA"])
@pytest.mark.parametrize("form", ["json", "zlib", "unheard of"])
def test_corrupt_packed_field_does_not_hide_other_fields(corrupt: object, form: str) -> None:
    stored = {"number": 1, "entries": corrupt, "packed": {"entries": form, "gone": form}}
    assert unpack_record(stored)["number"] == 1
    assert not isinstance(unpack_record(stored)["entries"], list)


def test_a_secret_of_another_program_is_left_alone() -> None:
    foreign = {"packed": "yes", "token": "[1]"}
    assert unpack_record(foreign) == foreign
