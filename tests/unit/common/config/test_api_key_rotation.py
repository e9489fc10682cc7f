"""Which API keys are valid during rotation, regardless of a node's configuration file."""

from __future__ import annotations

from datetime import timedelta
from itertools import pairwise

from acme_manager.common.config.api_key_rotation import (
    ApiKeyReplacements,
    add_key_replacement,
    end_grace_periods,
    list_valid_api_keys,
)
from acme_manager.common.config.model import ApiKey
from tests.unit.server.services.harness import NOW

DAY = timedelta(days=1)
ANNA, BEN = ApiKey(hash="a0", purpose="Anna"), ApiKey(hash="b0", purpose="Ben")
NOTHING: ApiKeyReplacements = {}


def replaced(replacements: ApiKeyReplacements, *hashes: str, day: float = 0) -> ApiKeyReplacements:
    """Replace each key with the next, with one day in which both are valid."""
    at = NOW + day * DAY
    for old, new in pairwise(hashes):
        replacements = add_key_replacement(replacements, old=old, new=new, until=at + DAY)
    return replacements


def valid(replacements: ApiKeyReplacements, *hashes: str, day: float = 0) -> dict[str, str]:
    """Return the owners of the valid keys, given the keys in the configuration file."""
    keys = list_valid_api_keys(
        [ApiKey(hash=key_hash, purpose=f"file {key_hash}") for key_hash in hashes], replacements, NOW + day * DAY
    )
    return {key.hash: key.purpose for key in keys}


def test_replaced_key_has_a_grace_period_on_all_nodes() -> None:
    replacements = replaced(NOTHING, "a0", "a1")
    for file in ("a0", "a1"):
        assert valid(replacements, file, day=0.9).keys() == {"a0", "a1"}
        assert valid(replacements, file, day=1).keys() == {"a1"}
    assert list_valid_api_keys([ANNA, BEN], replacements, NOW + DAY) == (ApiKey(hash="a1", purpose="Anna"), BEN)


def test_only_the_latest_replaced_key_has_a_grace_period() -> None:
    replacements = replaced(replaced(NOTHING, "a0", "a1"), "a0", "a2", day=0.5)  # a command on a node with the old file
    for file in ("a0", "a1", "a2"):
        assert valid(replacements, file, day=0.6).keys() == {"a1", "a2"}
    assert valid(end_grace_periods(replacements), "a0").keys() == {"a2"}, "whatever the clocks say"
    assert valid(add_key_replacement(replacements, old="a2", new="a3", until=None), "a0").keys() == {"a3"}


def test_key_allowed_by_no_config_is_invalid() -> None:
    replacements = replaced(NOTHING, "a0", "a1", "a2")
    assert valid(replacements) == {}
    assert valid(replacements, "b0") == {"b0": "file b0"}
    assert valid({**replacements, **replaced(NOTHING, "b0", "b1", "b0")}, "b0").keys() >= {"b0"}, (
        "somebody has changed it"
    )
