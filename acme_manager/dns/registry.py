"""Lists all DNS providers, and resolves a name in `dns_challenge` to a provider.

Providers that are not built in are bundled plugins (plugins/), which run in our own interpreter and use lego's
variables: our own providers, acme.sh's, and those of two optional libraries. A plugin gets only its own variables from
the environment and `.env`. Each variable can also be a file, specified by NAME_FILE.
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


_MOST_LISTED = 12  # in an error message


def sources_of(runner: PluginRunner, descriptions: Descriptions | None = None) -> Sequence[Source]:
    """Return every source in search order, starting with the plugins that administrators have configured.

    `descriptions` caches the descriptions that a node gets from its plugins.
    """
    libraries = (AcmeShSource(runner), LegoSource(runner), LexiconSource(runner))
    plugins = PluginSource(runner, descriptions or Descriptions(runner))
    return (plugins, BuiltIn(), ShippedSource(runner), *libraries)


@attrs.frozen
class Registry:
    """Searches the sources for a provider name. Logs the matching source the first time, and whenever it changes."""

    sources: Sequence[Source] = (BuiltIn(),)
    _said: dict[str, str] = attrs.field(factory=dict, eq=False)  # by provider name

    def at(self, config: Config) -> Registry:
        """Return the registry for another configuration."""
        return Registry([source.at(config) for source in self.sources], self._said)

    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
        """Set up a provider. Raises InvalidRequest if it does not exist, ConfigInvalid if its variables are wrong."""
        source, provider = self._find(name, environ, lookup)
        if self._said.get(name) != source.name:
            self._said[name] = source.name
            _log.info("DNS provider found", provider=name, source=source.name)
            for warning in self.doubts(name, environ):
                _log.warning(
                    "a variable of the DNS provider may be wrong; check it in the server's environment or .env file",
                    variable=warning.where,
                    reason=warning.message,
                )
        return provider

    def doubts(self, name: str, environ: Mapping[str, str]) -> Iterator[Complaint]:
        """Yield warnings about variables that a provider accepts, but that are probably wrong."""
        yield from misspelt(name, environ)
        gss_variable = wants_gss(environ) if name in PREFIXES else ""
        if gss_variable and find_spec("lego_bridge") is None:
            yield Complaint(
                gss_variable,
                f"is ignored because the optional DNS library lego is not installed, so DNS updates are not signed "
                f"with GSS-TSIG (Kerberos). To install lego: {how_to_add('lego')}",
            )
        # Configured plugins get no variables from the environment.
        sources = [source for source in self.sources if not isinstance(source, PluginSource)]
        matches = [info for source in sources for info in source.providers() if info.name == name]
        yield from quoted(sorted({variable for info in matches for variable in info.variables}), environ)

    def check(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider:
        """Set up a provider like `create_provider`, but without logging, because the provider will not be used."""
        return self._find(name, environ, lookup)[1]

    def providers(self) -> Iterator[ProviderInfo]:
        """Yield every provider, from the first source that has it without an extra to install, in source order."""
        info_by_name: dict[str, ProviderInfo] = {}
        for source in self.sources:
            for info in source.providers():
                previous = info_by_name.setdefault(info.name, info)
                if previous.extra and not info.extra:
                    info_by_name[info.name] = info
        yield from info_by_name.values()

    def _find(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> tuple[Source, PatientProvider]:
        for source in self.sources:
            provider = source.provider(name, environ, lookup)
            if provider is not None:
                return source, provider
        raise self.missing(name)

    def missing(self, name: str) -> InvalidRequest:
        """Return the error for a provider name that does not exist, or that the caller may not see."""
        return InvalidRequest(f"DNS provider '{name}' does not exist; {self._advice(name)}", "dns_challenge")

    def _advice(self, name: str) -> str:
        remedies = list(filter(None, (source.remedy(name) for source in self.sources)))
        if remedies:
            return "; or ".join(remedies)
        names = [info.name for info in self.providers() if info.name != name]
        matches = difflib.get_close_matches(name, names, n=1)
        if matches:
            return f"did you mean '{matches[0]}'?"
        if len(names) > _MOST_LISTED:
            return f"the DNS providers page and 'acme-manager-server -dns.list' list all {len(names)} providers"
        return f"available providers: {', '.join(sorted(names))}"


BUILT_IN = Registry()
"""The providers that are available without a configuration."""


def reference(one: ProviderInfo) -> str:
    """Return the path or the URL of the documentation of a provider's variables."""
    name = one.same_as or one.name
    if one.tier is not Tier.MAPPED or one.source not in {"lego", "lexicon"}:
        return str(manual("reference/dns-providers.md"))
    if name in lego_providers():
        return f"https://go-acme.github.io/lego/dns/{name}/"
    return "https://dns-lexicon.readthedocs.io/en/latest/configuration_reference.html"
