from __future__ import annotations

from typing import Any

import pytest

from acme_manager.common.config.model import DnsConfig, DnsZone
from acme_manager.server.dns.lookup import ZoneQuerySettings, ZoneQuerySettingsTable
from acme_manager.server.dns.query import DnsServer

NAME = "_acme-challenge.www.corp.example"
DEFAULTS = ZoneQuerySettings(
    resolvers=(DnsServer("192.0.2.53"),), ask_authoritative=True, ask_resolvers=False, wait=0.0
)


def zone_settings(zone: dict[str, Any], **options: Any) -> ZoneQuerySettings:
    config = DnsConfig(
        resolvers=(("192.0.2.53", 53),), zones={"corp.example": DnsZone(name="corp.example", **zone)}, **options
    )
    assert ZoneQuerySettingsTable(config).get_settings_for_name("corp.example.test") == ZoneQuerySettingsTable(
        DnsConfig(resolvers=config.resolvers, **options)
    ).get_settings_for_name("")
    return ZoneQuerySettingsTable(config).get_settings_for_name(NAME)


def test_zone_inherits_global_settings() -> None:
    assert zone_settings({}) == DEFAULTS
    settings = zone_settings({}, ask_authoritative=False, ask_resolvers=True)
    assert (settings.ask_authoritative, settings.ask_resolvers) == (False, True)
    assert zone_settings({}, propagation_wait=9.0).wait == 9.0


@pytest.mark.parametrize(
    ("check", "expected"), [("authoritative", (True, False)), ("resolvers", (False, True)), ("none", (False, False))]
)
def test_zone_check_overrides_global_check(check: str, expected: tuple[bool, bool]) -> None:
    for global_settings in ({}, {"ask_authoritative": False}, {"ask_resolvers": True}, {"propagation_wait": 9.0}):
        settings = zone_settings({"check": check}, **global_settings)
        assert (settings.ask_authoritative, settings.ask_resolvers, settings.wait) == (*expected, 0.0)


def test_zone_servers_enable_authoritative_check() -> None:
    for global_settings in ({}, {"ask_authoritative": False}, {"propagation_wait": 9.0}):
        settings = zone_settings({"servers": (("10.0.0.1", 53),)}, **global_settings)
        assert (settings.servers, settings.ask_authoritative, settings.wait) == ((DnsServer("10.0.0.1"),), True, 0.0)


def test_zone_overrides_resolvers_and_timing() -> None:
    settings = zone_settings({"resolvers": (("10.0.0.2", 5353),), "timeout": 90.0, "interval": 0.5})
    assert (settings.resolvers, settings.timeout, settings.interval) == ((DnsServer("10.0.0.2", 5353),), 90.0, 0.5)
    assert zone_settings({"wait": 5.0}).wait == 5.0
