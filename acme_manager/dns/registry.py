"""All DNS providers, and which of them a name in `dns_challenge` refers to.

Those that are not built in are ordinary plugins that ship with us (plugins/), run by our own interpreter, with lego's
variables: our own, acme.sh's, and those of two optional libraries. A plugin gets only its own variables from the
environment and `.env`, each of which can also be a file specified by NAME_FILE.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from importlib.util import find_spec

import attrs
import structlog

from acme_manager.build import how_to_add, manual
from acme_manager.config.model import Config
from acme_manager.dns.lego_providers import lego_providers, misspelt
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.plugin import Descriptions, PluginSource
from acme_manager.dns.providers import (
    PatientProvider,
    ProviderInfo,
    Source,
    Tier,
    quoted,
)
from acme_manager.dns.rfc2136 import PREFIXES
from acme_manager.dns.sources.acmesh import AcmeShSource
from acme_manager.dns.sources.builtin import BuiltIn, wants_gss
from acme_manager.dns.sources.lego import LegoSource
from acme_manager.dns.sources.lexicon import LexiconSource
from acme_manager.dns.sources.shipped import ShippedSource
from acme_manager.errors import Complaint, InvalidRequest
from acme_manager.plugin_runner import PluginRunner

_log = structlog.get_logger(__name__)


_MOST_LISTED = 12  # names in an error


def sources_of(runner: PluginRunner, descriptions: Descriptions | None = None) -> Sequence[Source]:
    """Return every source, in search order: what administrators set up themselves comes first.

    `descriptions` are those that a node gets from its plugins.
    """
    libraries = (AcmeShSource(runner), LegoSource(runner), LexiconSource(runner))
    plugins = PluginSource(runner, descriptions or Descriptions(runner))
    return (plugins, BuiltIn(), ShippedSource(runner), *libraries)


@attrs.frozen
class Registry:
    """Looks up a name in one source after the other. Logs which one has it, the first time and at every change."""

    sources: Sequence[Source] = (BuiltIn(),)
    _said: dict[str, str] = attrs.field(factory=dict, eq=False)  # name to source

    def at(self, config: Config) -> Registry:
        """Return the registry for another configuration."""
        return Registry([source.at(config) for source in self.sources], self._said)

    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
        """Set up a provider. Raises InvalidRequest if it does not exist, ConfigInvalid if its variables are wrong."""
        source, provider = self._find(name, environ, lookup)
        if self._said.get(name) != source.name:
            self._said[name] = source.name
            _log.info("DNS provider found", provider=name, source=source.name)
            for one in self.doubts(name, environ):
                _log.warning(
                    "a variable of the DNS provider may be wrong; check it in the server's environment or .env file",
                    variable=one.where,
                    reason=one.message,
                )
        return provider

    def doubts(self, name: str, environ: Mapping[str, str]) -> Iterator[Complaint]:
        """Yield variables that a provider accepts, but that look wrong."""
        yield from misspelt(name, environ)
        if name in PREFIXES and (gss := wants_gss(environ)) and find_spec("lego_bridge") is None:
            yield Complaint(
                gss,
                f"is ignored because the optional DNS library lego is not installed, so DNS updates are not signed "
                f"with GSS-TSIG (Kerberos). To install lego: {how_to_add('lego')}",
            )
        sources = [source for source in self.sources if not isinstance(source, PluginSource)]  # these get none
        found = [one for source in sources for one in source.providers() if one.name == name]
        yield from quoted(sorted({variable for one in found for variable in one.variables}), environ)

    def check(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
        """Do what `provider` does, for a provider that is not going to be used."""
        return self._find(name, environ, lookup)[1]

    def providers(self) -> Iterator[ProviderInfo]:
        """Yield every provider, from the first source that has it without an extra to install, in source order."""
        seen: dict[str, ProviderInfo] = {}
        for source in self.sources:
            for info in source.providers():
                known = seen.setdefault(info.name, info)
                if known.extra and not info.extra:
                    seen[info.name] = info
        yield from seen.values()

    def _find(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> tuple[Source, PatientProvider]:
        for source in self.sources:
            provider = source.provider(name, environ, lookup)
            if provider is not None:
                return source, provider
        raise self.missing(name)

    def missing(self, name: str) -> InvalidRequest:
        """Return the error for a name that does not exist, at least not for whoever asked for it."""
        return InvalidRequest(f"DNS provider '{name}' does not exist; {self._advice(name)}", "dns_challenge")

    def _advice(self, name: str) -> str:
        remedies = list(filter(None, (source.remedy(name) for source in self.sources)))
        if remedies:
            return "; or ".join(remedies)
        known = [info.name for info in self.providers() if info.name != name]
        near = difflib.get_close_matches(name, known, n=1)
        if near:
            return f"did you mean '{near[0]}'?"
        if len(known) > _MOST_LISTED:
            return f"the DNS providers page and 'acme-manager-server -dns.list' list all {len(known)} providers"
        return f"available providers: {', '.join(sorted(known))}"


BUILT_IN = Registry()
"""The providers that are available without a configuration."""


def reference(one: ProviderInfo) -> str:
    """Return where the variables of a provider are explained: a file, or an address."""
    name = one.same_as or one.name
    if one.tier is not Tier.MAPPED or one.source not in {"lego", "lexicon"}:
        return str(manual("reference/dns-providers.md"))
    if name in lego_providers():
        return f"https://go-acme.github.io/lego/dns/{name}/"
    return "https://dns-lexicon.readthedocs.io/en/latest/configuration_reference.html"
