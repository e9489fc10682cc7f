"""The DNS providers that run inside the server process: dynamic updates (RFC 2136)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from importlib.util import find_spec

import attrs
from typing_extensions import override

from acme_manager.dns.lookup import Lookup
from acme_manager.dns.providers import (
    PatientProvider,
    ProviderInfo,
    Source,
    Tier,
)
from acme_manager.dns.rfc2136 import Rfc2136, read_settings

Factory = Callable[[str, Mapping[str, str], Lookup], PatientProvider]
"""Creates a provider from the name in the request and the variables. Raises ConfigInvalid."""


def _rfc2136(name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
    return Rfc2136(read_settings(environ, name), lookup.zone_at, lookup.streams)


_RFC2136_VARIABLES = (
    *("RFC2136_NAMESERVER", "RFC2136_TSIG_KEY", "RFC2136_TSIG_SECRET", "RFC2136_TSIG_ALGORITHM", "RFC2136_TSIG_FILE"),
    *("RFC2136_TTL", "RFC2136_DNS_TIMEOUT", "RFC2136_POLLING_INTERVAL", "RFC2136_PROPAGATION_TIMEOUT"),
)
_BUILT_IN: Mapping[str, Factory] = {"rfc2136": _rfc2136, "dnsupdate": _rfc2136}


def wants_gss(environ: Mapping[str, str]) -> str:
    """Return the name of a GSS-TSIG variable in the environment, or an empty string if there is none."""
    return next((variable for variable in environ if "_TSIG_GSS_" in variable), "")


@attrs.frozen
class BuiltIn(Source):
    """The providers that run inside this process.

    They don't support GSS-TSIG, which Windows DNS requires. lego handles that case, if it is installed.
    """

    factories: Mapping[str, Factory] = _BUILT_IN
    name: str = "built in"

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        factory = self.factories.get(name)
        if wants_gss(environ) and find_spec("lego_bridge") is not None:
            return None
        return None if factory is None else factory(name, environ, lookup)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        for name in sorted(self.factories):
            yield ProviderInfo(
                name=name,
                tier=Tier.VERIFIED,
                source=self.name,
                summary="dynamic updates (RFC 2136): BIND, Knot, ...",
                variables=_RFC2136_VARIABLES,
                same_as="rfc2136" if name == "dnsupdate" else "",
            )
