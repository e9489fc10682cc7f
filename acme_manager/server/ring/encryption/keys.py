"""The rules for the generated gossip key, which `common.ring_keys` calls `generated`.

A new cluster requires its key from the start. A cluster that already sends plaintext gets there in the steps of a key
rotation, and takes each step only when all nodes have taken the previous step.
"""

from __future__ import annotations

import base64
import enum
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import msgspec

from acme_manager.common.config.model import GENERATED, PLAINTEXT
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.domain.text.encoding import decode_base64_or_empty
from acme_manager.server.ring.protocol.envelope import Keyring

_KEY_BYTES = 32


class KeyStep(enum.IntEnum):
    """How far the generated key is in use. The numbers are stored and gossiped."""

    UNUSED = 0  # the configuration has other keys
    AWAITED = 1  # the cluster has no key yet, and sends plaintext
    ACCEPTED = 2
    SENT = 3
    REQUIRED = 4


@attrs.frozen(kw_only=True)
class GeneratedKey:
    """The generated key in base64, which is empty before the step ACCEPTED."""

    key: str = attrs.field(default="", repr=False)
    step: KeyStep

    def __attrs_post_init__(self) -> None:
        expected_bytes = _KEY_BYTES if self.step >= KeyStep.ACCEPTED else 0
        if len(decode_base64_or_empty(self.key)) != expected_bytes:
            raise ValueError("the gossip key has the wrong length")

    def list_ring_keys(self) -> tuple[str, ...]:
        """Return the entries of `common.ring_keys` that have the same effect."""
        match self.step:
            case KeyStep.REQUIRED:
                return (self.key,)
            case KeyStep.SENT:
                return self.key, PLAINTEXT
            case KeyStep.ACCEPTED:
                return PLAINTEXT, self.key
            case _:
                return (PLAINTEXT,)

    def at_next_step(self) -> GeneratedKey:
        """Return this key one step further. The key must be at the step ACCEPTED or SENT."""
        return attrs.evolve(self, step=KeyStep(self.step + 1))


DISCARDED_KEY = GeneratedKey(step=KeyStep.UNUSED)
"""Replaces a key that no node uses. Unlike a missing record, this one is never filled from a node's copy."""


def generated_key_to_json(generated: GeneratedKey) -> dict[str, Any]:
    """Return the record as stored, in storage and in a node's copy."""
    return {"owner": RECORD_OWNER, "key": generated.key, "step": generated.step.value}


def generated_key_from_json(record: Mapping[str, Any]) -> GeneratedKey:
    """Parse a stored record. Raises ValueError without revealing the key; unknown fields are ignored."""
    return msgspec.convert(record, GeneratedKey)


def choose_generated_key(
    local: GeneratedKey | None, stored: GeneratedKey | None, *, awaits_conversion: bool, continues_plaintext: bool
) -> GeneratedKey:
    """Return the key that a node must use, and must store first if storage has another.

    While storage `awaits_conversion`, gossip stays plaintext: nodes of a release without generated keys may be running,
    and this node must see them to refuse the conversion. `continues_plaintext` means that other nodes may be sending
    plaintext.
    """
    if stored is not None and stored.key:
        is_ahead = local is not None and local.key == stored.key and local.step > stored.step
        return local if local is not None and is_ahead else stored
    if awaits_conversion:
        return GeneratedKey(step=KeyStep.AWAITED)
    if stored is None and local is not None and local.key:
        return local
    key = base64.b64encode(secrets.token_bytes(_KEY_BYTES)).decode()
    return GeneratedKey(key=key, step=KeyStep.ACCEPTED if continues_plaintext else KeyStep.REQUIRED)


def build_keyring(ring_keys: Sequence[str], generated: GeneratedKey | None) -> Keyring | None:
    """Return the keyring for the entries of `common.ring_keys`, or None while the key that encrypts is unknown."""
    if generated is None and ring_keys[0] == GENERATED:
        return None
    generated_entries = generated.list_ring_keys() if generated is not None else ()
    entries: list[str] = []
    for entry in ring_keys:
        entries += generated_entries if entry == GENERATED else [entry]
    return Keyring(*(None if entry == PLAINTEXT else decode_base64_or_empty(entry) for entry in entries))
