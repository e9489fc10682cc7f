"""The DNS providers of the optional library lego."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

import attrs
from typing_extensions import override

from acme_manager.dns.lego_providers import lego_providers, own_timing, own_variables
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.plugin import PluginSessions
from acme_manager.dns.providers import (
    PatientProvider,
    cause_of,
)
from acme_manager.dns.query import Server
from acme_manager.dns.sources.base import LibrarySource, web_variables
from acme_manager.errors import DnsFailed

_RESOLVERS = "ACME_MANAGER_DNS_RESOLVERS"


@attrs.frozen
class LegoSource(LibrarySource):
    """lego's providers, if the extra is installed."""

    name = "lego"
    module = "lego_bridge"
    all = lego_providers

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        lego = lego_providers().get(name) if self.installed else None
        if lego is None:
            return None
        env = {**web_variables(environ), **own_variables(lego, environ), "LEGO_PROVIDER": lego.name}
        return self._provider(
            self.name,
            env,
            own_timing(lego, environ),
            lookup,
            locks=self.locks,
            cause_of=cause_of,
            variables_for=partial(_guides, lookup),
            sweeps=lego.sweeps,
            keeps=lego.keeps,
            sessions=PluginSessions() if lego.in_memory else None,
        )


async def _guides(lookup: Lookup, name: str) -> dict[str, str]:
    """Return the variable with the servers that lego queries for the zone of a name."""
    try:
        # Any other name lies at the end of CNAME records, which lego has to follow.
        servers = await lookup.guides(name) if name.startswith("_acme-challenge.") else lookup.resolvers(name)
    except DnsFailed:  # lego then uses /etc/resolv.conf
        return {}
    return {_RESOLVERS: ",".join(str(Server(server.address, server.port)) for server in servers)}
