"""Tests notifications to systemd, using a socket that stands in for it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from acme_manager.common.util.systemd import SystemdNotifier, format_flag_change_hint
from tests.unit.common.util.fake_systemd import FakeSystemd


@pytest.fixture(params=["path", "abstract"])
def manager(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[FakeSystemd]:
    address = str(tmp_path / "notify")
    opened = FakeSystemd(address if request.param == "path" else f"\0{address}")
    yield opened
    opened.close()


def test_startup_extends_timeout_and_reports_ready_once(manager: FakeSystemd) -> None:
    systemd = SystemdNotifier(manager.environ)
    systemd.notify_starting("Vault is sealed\nREADY=1")
    systemd.notify_running("works")
    systemd.notify_running("read-only")
    assert manager.new_messages() == [
        {"STATUS": "Vault is sealed READY=1", "EXTEND_TIMEOUT_USEC": "60000000"},
        {"READY": "1", "STATUS": "works"},
        {"STATUS": "read-only"},
    ]


def test_a_reload_is_announced_with_its_time_and_ends(manager: FakeSystemd) -> None:
    systemd = SystemdNotifier(manager.environ)
    systemd.notify_reloading()  # during the start, which it must not end
    systemd.notify_reloaded()
    assert manager.new_messages() == []
    systemd.notify_running("works")
    before = time.monotonic_ns() // 1000
    systemd.notify_reloading()
    systemd.notify_reloaded()
    systemd.notify_reloaded()  # a reload that systemd did not request
    _, begun, done = manager.new_messages()
    assert before <= int(begun.pop("MONOTONIC_USEC")) <= time.monotonic_ns() // 1000
    assert (begun, done) == ({"RELOADING": "1"}, {"READY": "1"})


def test_long_status_is_truncated(manager: FakeSystemd) -> None:
    SystemdNotifier(manager.environ).notify_running("\N{LOCK}" * 5000)
    (message,) = manager.new_messages()
    assert message["READY"] == "1"
    assert 800 < len(message["STATUS"]) < len("".join(message.values()).encode()) < 4000


def test_nothing_follows_the_stop(manager: FakeSystemd) -> None:
    systemd = SystemdNotifier(manager.environ)
    systemd.notify_stopping()
    systemd.notify_running("works")
    assert manager.new_messages() == [{"STOPPING": "1", "STATUS": "stopping"}]


def test_missing_or_dead_notify_socket_is_ignored(tmp_path: Path) -> None:
    for environ in ({}, {"NOTIFY_SOCKET": str(tmp_path / "nobody")}):
        SystemdNotifier(environ).notify_running("works")
    assert not SystemdNotifier({})


def test_flag_change_hint_names_defaults_file_if_present(tmp_path: Path) -> None:
    service = tmp_path / "acme-manager-client"  # an absolute path is not below /etc/default
    assert format_flag_change_hint(str(service)) == ", and restart this program"
    service.write_text('FLAGS=""\n')
    assert format_flag_change_hint(str(service)) == f" (FLAGS in {service}, then: systemctl restart {service})"
