"""The DNS provider that runs a script of acme.sh."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs
from typing_extensions import override

from acme_manager.dns.lookup import Lookup
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import (
    PatientProvider,
    ProviderInfo,
    ProviderVariables,
    Tier,
)
from acme_manager.dns.sources.base import BundledPluginSource, web_variables

_ACMESH = "acmesh"
_NEEDED = {
    "ACMESH_HOME": "the directory in which acme.sh is installed",
    "ACMESH_PROVIDER": "the name of a script in acme.sh's dnsapi directory, such as dns_cf",
}
_OPTIONAL = ("ACMESH_VARIABLES", "ACMESH_PROPAGATION_TIMEOUT", "ACMESH_POLLING_INTERVAL")


@attrs.frozen
class AcmeShSource(BundledPluginSource):
    """The provider `acmesh`: runs a dnsapi script of an acme.sh that the administrator has installed.

    Of the script's own variables, only those listed in ACMESH_VARIABLES are passed on.
    """

    name = _ACMESH

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        if name != _ACMESH:
            return None
        settings = ProviderVariables(environ, "")
        env = {variable: settings.needed(variable, description) for variable, description in _NEEDED.items()}
        env["ACMESH_VARIABLES"] = settings.text("ACMESH_VARIABLES")
        timing = settings.timing(Timing(timeout=120.0), "ACMESH_")
        for variable in filter(None, map(str.strip, env["ACMESH_VARIABLES"].split(","))):
            env[variable] = settings.needed(variable, "set, because ACMESH_VARIABLES lists it")
        settings.check(f"DNS provider {_ACMESH}")
        return self._provider(_ACMESH, web_variables(environ) | env, timing, lookup, locks=self.locks)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        yield ProviderInfo(
            name=_ACMESH,
            tier=Tier.MAPPED,
            source=self.name,
            summary="acme.sh: any DNS script in its dnsapi directory",
            variables=(*_NEEDED, *_OPTIONAL),
        )
