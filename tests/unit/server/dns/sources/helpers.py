"""Builds a DNS provider registry with or without lego and Lexicon installed."""

from __future__ import annotations

from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from acme_manager.server.dns.sources.lego import LegoProviderSource
from acme_manager.server.dns.sources.lexicon import LexiconProviderSource
from acme_manager.server.dns.sources.shipped import ShippedPluginSource
from tests.integration.dns.shipped import runner


def build_registry(*, lego: bool, lexicon: bool) -> DnsProviderRegistry:
    shared = runner()
    libraries = (LegoProviderSource(shared, installed=lego), LexiconProviderSource(shared, installed=lexicon))
    return DnsProviderRegistry((BuiltInProviderSource(), ShippedPluginSource(shared), *libraries))
