"""Reads this host's name, and the machine ID by which the server recognizes a renamed host and a clone."""

from __future__ import annotations

import re
import socket
import uuid
from pathlib import Path

from acme_manager.domain.hosts.machine_id import derive_machine_id

_INVALID_HOST_NAME_CHARACTER = re.compile(r"[^A-Za-z0-9._:-]")


def read_machine_id(root: Path = Path("/")) -> str:
    """Return this machine's identifier; empty if the machine has neither a machine ID nor a readable hardware UUID."""
    system_id = _read_uuid(root / "etc/machine-id") or _read_uuid(root / "var/lib/dbus/machine-id")
    return derive_machine_id(system_id, _read_uuid(root / "sys/class/dmi/id/product_uuid"))


def _read_uuid(file: Path) -> str:
    try:
        return uuid.UUID(file.read_text().strip()).hex
    except (OSError, ValueError):  # in an image, the machine ID is empty or "uninitialized"
        return ""


def get_reported_host_name() -> str:
    """Return this host's name, with only the characters that a report may contain."""
    return _INVALID_HOST_NAME_CHARACTER.sub("-", socket.gethostname())[:253] or "localhost"
