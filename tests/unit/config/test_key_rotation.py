"""Which API keys open the API, whatever file a node has."""

from __future__ import annotations

from datetime import timedelta
from itertools import pairwise

from acme_manager.config.key_rotation import (
    ApiKeyReplacements,
    add_key_replacement,
    end_grace_periods,
    list_valid_api_keys,
)
from acme_manager.config.model import ApiKey
from tests.unit.services.world import NOW

DAY = timedelta(days=1)
ANNA, BEN = ApiKey(hash="a0", purpose="Anna"), ApiKey(hash="b0", purpose="Ben")
NOTHING: ApiKeyReplacements = {}


def replaced(known: ApiKeyReplacements, *hashes: str, day: float = 0) -> ApiKeyReplacements:
    """Each key by the one after it, with a day in which both are valid."""
    at = NOW + day * DAY
    for old, new in pairwise(hashes):
        known = add_key_replacement(known, old=old, new=new, until=at + DAY)
    return known


def valid(known: ApiKeyReplacements, *hashes: str, day: float = 0) -> dict[str, str]:
    """Whose keys are valid, where the file has these."""
    keys = list_valid_api_keys([ApiKey(hash=one, purpose=f"file {one}") for one in hashes], known, NOW + day * DAY)
    return {key.hash: key.purpose for key in keys}


def test_a_replaced_key_goes_on_for_a_while_and_all_nodes_agree_whatever_their_files_have() -> None:
    known = replaced(NOTHING, "a0", "a1")
    for file in ("a0", "a1"):
        assert valid(known, file, day=0.9).keys() == {"a0", "a1"}
        assert valid(known, file, day=1).keys() == {"a1"}
    assert list_valid_api_keys([ANNA, BEN], known, NOW + DAY) == (ApiKey(hash="a1", purpose="Anna"), BEN)


def test_of_a_key_that_is_replaced_again_only_the_last_one_goes_on() -> None:
    known = replaced(replaced(NOTHING, "a0", "a1"), "a0", "a2", day=0.5)  # a command on a node with the old file
    for file in ("a0", "a1", "a2"):
        assert valid(known, file, day=0.6).keys() == {"a1", "a2"}
    assert valid(end_grace_periods(known), "a0").keys() == {"a2"}, "whatever the clocks say"
    assert valid(add_key_replacement(known, old="a2", new="a3", until=None), "a0").keys() == {"a3"}


def test_nothing_opens_the_api_that_no_file_allows() -> None:
    known = replaced(NOTHING, "a0", "a1", "a2")
    assert valid(known) == {}
    assert valid(known, "b0") == {"b0": "file b0"}
    assert valid({**known, **replaced(NOTHING, "b0", "b1", "b0")}, "b0").keys() >= {"b0"}, "somebody has changed it"
