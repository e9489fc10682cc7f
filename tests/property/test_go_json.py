"""Checks that a response streamed in chunks is a single valid JSON document."""

from __future__ import annotations

import json
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.text.go_json import append_json_members, encode_go_json, stream_json_array

_TEXTS = st.text(max_size=3) | st.text("<>&é\u2028\u2029", max_size=3)
_OBJECTS = st.dictionaries(_TEXTS, _TEXTS | st.integers(-9, 9), min_size=1, max_size=2)


@given(st.lists(st.tuples(_OBJECTS, _OBJECTS), max_size=3), st.integers(1, 99))
def test_a_list_of_extended_objects_is_what_python_reads_in_the_form_that_go_writes(
    objects: list[tuple[dict[str, Any], dict[str, Any]]], times: int
) -> None:
    lines = [append_json_members((encode_go_json(item)[:1], encode_go_json(item)[1:]), more) for item, more in objects]
    text = b"".join(stream_json_array(lines * times))
    assert json.loads(text) == [item | more for item, more in objects] * times
    assert not {"<", ">", "&", "\u2028", "\u2029"} & set(text.decode())


def test_a_long_list_is_sent_in_parts_of_some_dozen() -> None:
    assert 10 <= len([*stream_json_array([(b"1",)] * 1000)]) <= 30


def test_large_values_get_a_chunk_each() -> None:
    values = ["x" * 100_000] * 5
    chunks = list(stream_json_array((encode_go_json(value),) for value in values))
    assert len(chunks) == len(values)
    assert json.loads(b"".join(chunks)) == values
