"""The identifier by which the server tells machines apart. An agent can send any value, so it grants no rights.

An identifier is a keyed hash of the machine ID, followed by a dot and a keyed hash of the hardware's UUID if the agent
can read that UUID. Neither value can be recovered from the identifier.
"""

from __future__ import annotations

import hmac
import re

from acme_manager.common.errors import InvalidRequest

_DIGEST_CHARACTERS = 16
_DIGEST = f"[0-9a-f]{{{_DIGEST_CHARACTERS}}}"
_IDENTIFIER = re.compile(rf"{_DIGEST}(\.{_DIGEST})?")


def derive_machine_id(system_id: str, hardware_uuid: str) -> str:
    """Return the identifier for a machine ID and a hardware UUID; empty if both values are empty."""
    if not hardware_uuid:
        return _hash(system_id) if system_id else ""
    return f"{_hash(system_id)}.{_hash(system_id + hardware_uuid)}"


def _hash(value: str) -> str:
    return hmac.new(value.encode(), b"acme-manager machine", "sha256").hexdigest()[:_DIGEST_CHARACTERS]


def is_same_machine(first_id: str, second_id: str) -> bool:
    """Return True if two identifiers can belong to one machine. Only root can read the hardware's UUID."""
    first_system, _, first_hardware = first_id.partition(".")
    second_system, _, second_hardware = second_id.partition(".")
    return first_system == second_system and (
        first_hardware == second_hardware or "" in {first_hardware, second_hardware}
    )


def validate_machine_id(machine_id: str) -> None:
    """Raise InvalidRequest unless the identifier is valid or empty."""
    if machine_id and not _IDENTIFIER.fullmatch(machine_id):
        raise InvalidRequest(
            f"'machine_id' must be {_DIGEST_CHARACTERS} lowercase hexadecimal digits, or two such values with a dot "
            "between them",
            "machine_id",
        )
