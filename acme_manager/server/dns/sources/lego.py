"""The DNS providers of the optional library lego."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import attrs
from typing_extensions import override

from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.lego_providers import (
    collect_provider_variables,
    load_lego_providers,
    read_propagation_timing,
)
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import DnsPluginSessions
from acme_manager.server.dns.providers import (
    DnsProviderWithTiming,
    classify_provider_error,
)
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.sources.base import LibraryProviderSource, get_http_plugin_variables
from acme_manager.server.dns.sources.lexicon_compatibility import correct_variables_for_lego

_RESOLVERS_VARIABLE = "ACME_MANAGER_DNS_RESOLVERS"


@attrs.frozen
class LegoProviderSource(LibraryProviderSource):
    """lego's providers, if the extra is installed."""

    name = "lego"
    module = "lego_bridge"
    load_providers = load_lego_providers

    @override
    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming | None:
        lego = load_lego_providers().get(name) if self.installed else None
        if lego is None:
            return None
        variables = collect_provider_variables(lego, environ)
        env = {**get_http_plugin_variables(environ), **variables, "LEGO_PROVIDER": lego.name}
        return self._create_plugin_provider(
            self.name,
            env,
            read_propagation_timing(lego, environ),
            lookup,
            locks=self.locks,
            classify_error=classify_provider_error,
            get_extra_variables=partial(_build_extra_variables, lookup, correct_variables_for_lego(lego, variables)),
            removes_all_values=lego.removes_all_values,
            max_values_per_name=lego.max_values_per_name,
            sessions=DnsPluginSessions() if lego.needs_session else None,
        )


async def _build_extra_variables(lookup: DnsLookup, corrections: Mapping[str, str], name: str) -> dict[str, str]:
    """Return the variables that take precedence over those of the credentials."""
    return {**corrections, **await _build_resolvers_variable(lookup, name)}


async def _build_resolvers_variable(lookup: DnsLookup, name: str) -> dict[str, str]:
    """Return the variable with the servers that lego queries for the zone of a name."""
    try:
        # Any other name lies at the end of CNAME records, which lego has to follow.
        servers = (
            await lookup.select_servers_for_zone_detection(name)
            if name.startswith("_acme-challenge.")
            else lookup.get_resolvers(name)
        )
    except DnsFailed:  # lego then uses /etc/resolv.conf
        return {}
    return {_RESOLVERS_VARIABLE: ",".join(str(DnsServer(server.address, server.port)) for server in servers)}
