"""The DNS provider that runs a script of acme.sh."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs
from typing_extensions import override

from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderWithTiming,
    ProviderSupportTier,
    ProviderVariableReader,
)
from acme_manager.server.dns.sources.base import BundledPluginSource, get_http_plugin_variables

_PROVIDER_NAME = "acmesh"
_REQUIRED_VARIABLES = {
    "ACMESH_HOME": "the directory in which acme.sh is installed",
    "ACMESH_PROVIDER": "the name of a script in acme.sh's dnsapi directory, such as dns_cf",
}
_OPTIONAL_VARIABLES = ("ACMESH_VARIABLES", "ACMESH_PROPAGATION_TIMEOUT", "ACMESH_POLLING_INTERVAL")


@attrs.frozen
class AcmeShProviderSource(BundledPluginSource):
    """The provider `acmesh`: runs a dnsapi script of an acme.sh that the administrator has installed.

    Of the script's own variables, only those listed in ACMESH_VARIABLES are passed on.
    """

    name = _PROVIDER_NAME

    @override
    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming | None:
        if name != _PROVIDER_NAME:
            return None
        settings = ProviderVariableReader(environ, "")
        env = {
            variable: settings.read_required_string(variable, description)
            for variable, description in _REQUIRED_VARIABLES.items()
        }
        env["ACMESH_VARIABLES"] = settings.read_string("ACMESH_VARIABLES")
        timing = settings.read_propagation_timing(PropagationTiming(timeout=120.0), "ACMESH_")
        for variable in split_comma_list(env["ACMESH_VARIABLES"]):
            env[variable] = settings.read_required_string(variable, "set, because ACMESH_VARIABLES lists it")
        settings.raise_if_invalid(f"DNS provider {_PROVIDER_NAME}")
        return self._create_plugin_provider(
            _PROVIDER_NAME, get_http_plugin_variables(environ) | env, timing, lookup, locks=self.locks
        )

    @override
    def list_providers(self) -> Iterable[DnsProviderInfo]:
        yield DnsProviderInfo(
            name=_PROVIDER_NAME,
            tier=ProviderSupportTier.MAPPED,
            source=self.name,
            summary="acme.sh: any DNS script in its dnsapi directory",
            variables=(*_REQUIRED_VARIABLES, *_OPTIONAL_VARIABLES),
        )
