from __future__ import annotations

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.server.cli.installation.api_key import (
    add_api_key_to_config,
    generate_api_key,
    replace_key_hash_in_config,
)

OLD, NEW = "ab" * 32, "cd" * 32
OTHER = "12" * 32


@pytest.mark.parametrize(
    "text",
    [
        "common:\n  # mine\n  api_key_hash: {old}  # since May\n",
        "common:\n  api_keys:\n    - purpose: Anna  # M\n      hash: '{old}'\n    - {{hash: {other}, purpose: Ben}}\n",
        "common: {{api_keys: [{{hash: {old}, purpose: Anna}}], api_key_hash: {old}}}\n",
        "common:\n  api_keys:\n    - &anna {{hash: {old}, purpose: Anna}}\n",
    ],
)
def test_hash_is_replaced_in_place(text: str) -> None:
    for spelt in (OLD, OLD.upper()):
        before = text.format(old=spelt, other=OTHER)
        assert replace_key_hash_in_config(before, OLD, NEW) == text.format(old=NEW, other=OTHER)


def test_hash_not_found_verbatim_must_be_removed_manually() -> None:
    with pytest.raises(InvalidRequest, match="remove the key, then create one with --new"):
        replace_key_hash_in_config("common: {}\n", OLD, NEW)


def test_a_further_key_is_added_below_the_others() -> None:
    before = "common:\n  api_keys:\n    # hers\n    - hash: 'x'\n      purpose: Anna\n  cert_timeout: 3\n"
    added = add_api_key_to_config(before, NEW, "Ben: laptop")
    assert added == before.replace("  cert", f"    - {{hash: {NEW}, purpose: 'Ben: laptop'}}\n  cert")
    assert add_api_key_to_config("common:\n  cert_timeout: 3\n", NEW, "Ben").splitlines()[-1] == (
        f"  api_keys: [{{hash: {NEW}, purpose: Ben}}]"
    )


def test_keys_are_long_and_never_the_same() -> None:
    assert len({generate_api_key() for _ in range(3)}) == 3
    assert len(generate_api_key()[0]) == 43


def test_key_that_cannot_be_written_is_not_silently_lost() -> None:
    with pytest.raises(InvalidRequest, match="without a YAML anchor or alias") as refused:
        add_api_key_to_config("keys: &keys [{hash: aa}]\ncommon:\n  api_keys: *keys\n", NEW, "Ben")
    assert NEW not in str(refused.value)
