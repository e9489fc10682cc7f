"""Configures an agent for fake devices, and reads what the agent reports about them."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest

from acme_manager.agent.destinations import delivery
from tests.unit.agent.destinations.devices import Device, program_in
from tests.unit.agent.harness import Host

FW: dict[str, Any] = {"domain": "fw.example.com", "issuer": "ca"}
NAME = "ca/fw.example.com"


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Verify devices immediately, without waiting for a reload."""
    monkeypatch.setattr(delivery, "RELOAD_WAIT_SECONDS", 0.0)
    monkeypatch.setattr("acme_manager.common.tls_probe.sampling._HANDSHAKES_PER_SERVER", 0)  # a device is one server


def configure(host: Host, *devices: Device, **more: Any) -> None:
    program = program_in(host.folder)
    names = [target.name for target in devices]
    host.configure({**FW, "destinations": names}, destinations=[target.entry(program, **more) for target in devices])


def reported(host: Host, name: str) -> dict[str, Any]:
    """Return the last report about a destination, which has the format of a host report."""
    report = [report for report in host.server.reports if report["host"] == name][-1]
    reported_certificate: dict[str, Any] = report["certificates"][0]
    return reported_certificate


def metric(host: Host, name: str) -> float | None:
    """Return the value of a metric for the only destination."""
    labels = {"destination": "cloud", "issuer": "ca", "name": "", "domain": "fw.example.com"}
    return host.registry.get_sample_value(f"acme_manager_destination_{name}", labels)


def later(host: Host, **time: float) -> None:
    host.clock.at += timedelta(**time)
