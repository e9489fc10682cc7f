"""Tests the identifier that the agent derives from its machine."""

from __future__ import annotations

from acme_manager.agent.host.identity import read_machine_id
from acme_manager.domain.hosts.machine_id import is_same_machine, validate_machine_id

SYSTEM_ID = "0123456789abcdef0123456789abcdef"
HARDWARE_UUID = "fedcba98-7654-3210-fedc-ba9876543210"
HARDWARE_FILE = "sys/class/dmi/id/product_uuid"


def test_identifier_depends_on_both_values_and_contains_neither(tmp_path):
    def read_after_writing(name, text):
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n")
        return read_machine_id(tmp_path)

    assert read_after_writing("etc/machine-id", "uninitialized") == ""
    without_uuid = read_after_writing("var/lib/dbus/machine-id", SYSTEM_ID)
    assert read_after_writing("etc/machine-id", SYSTEM_ID) == without_uuid
    complete = read_after_writing(HARDWARE_FILE, HARDWARE_UUID)
    validate_machine_id(complete)
    assert is_same_machine(complete, without_uuid)
    assert SYSTEM_ID[:8] not in complete
    assert HARDWARE_UUID[:8] not in complete
    assert read_after_writing(HARDWARE_FILE, HARDWARE_UUID.upper()) == complete
    assert not is_same_machine(read_after_writing(HARDWARE_FILE, SYSTEM_ID), complete)
    assert not is_same_machine(read_after_writing("etc/machine-id", "1" * 32), without_uuid)
