"""Lists all DNS providers, and resolves a name in `dns_challenge` to a provider.

Providers that are not built in are bundled plugins (plugins/), which run in our own interpreter and use lego's
variables: our own providers, acme.sh's, and those of two optional libraries. A plugin gets only its own variables from
the environment and `.env`. Each variable can also be a file, specified by NAME_FILE.
"""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec

import attrs
import structlog

from acme_manager.common.build import format_install_command, locate_manual_page
from acme_manager.common.config.model import Config
from acme_manager.common.errors import ConfigInvalid, InvalidRequest, ValidationError
from acme_manager.common.plugin_runner import PluginRunner
from acme_manager.server.dns.lego_providers import find_misspelled_cloud_variables, load_lego_providers
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import ConfiguredPluginSource, DnsPluginDescriptionCache
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderSource,
    DnsProviderWithTiming,
    ProviderSupportTier,
    find_quoted_variables,
)
from acme_manager.server.dns.rfc2136 import RFC2136_VARIABLE_PREFIXES
from acme_manager.server.dns.sources.acmesh import AcmeShProviderSource
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource, find_gss_tsig_variable
from acme_manager.server.dns.sources.lego import LegoProviderSource
from acme_manager.server.dns.sources.lexicon import LexiconProviderSource
from acme_manager.server.dns.sources.lexicon_compatibility import find_lego_incompatibility
from acme_manager.server.dns.sources.shipped import ShippedPluginSource

_log = structlog.get_logger(__name__)


_MAX_LISTED_PROVIDERS = 12  # in an error message


def create_provider_sources(
    runner: PluginRunner, descriptions: DnsPluginDescriptionCache | None = None
) -> Sequence[DnsProviderSource]:
    """Return every source in search order, starting with the plugins that administrators have configured.

    `descriptions` caches the descriptions that a node gets from its plugins.
    """
    libraries = (AcmeShProviderSource(runner), LegoProviderSource(runner), LexiconProviderSource(runner))
    plugins = ConfiguredPluginSource(runner, descriptions or DnsPluginDescriptionCache(runner))
    return (plugins, BuiltInProviderSource(), ShippedPluginSource(runner), *libraries)


@attrs.frozen
class DnsProviderRegistry:
    """Searches the sources for a provider name. Logs each matching source, and its warnings, only once."""

    sources: Sequence[DnsProviderSource] = (BuiltInProviderSource(),)
    _logged_sources: set[tuple[str, str]] = attrs.field(factory=set, eq=False)  # provider name and source name

    def with_config(self, config: Config) -> DnsProviderRegistry:
        """Return the registry for another configuration."""
        return DnsProviderRegistry([source.with_config(config) for source in self.sources], self._logged_sources)

    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming:
        """Set up a provider. Raises InvalidRequest if it does not exist, ConfigInvalid if its variables are wrong."""
        source, provider = self._create_from_first_matching_source(name, environ, lookup)
        if (name, source.name) not in self._logged_sources:
            self._logged_sources.add((name, source.name))
            _log.info("DNS provider found", provider=name, source=source.name)
            for warning in self.find_lexicon_warnings(name, environ, lookup):
                _log.warning("DNS provider uses lexicon instead of lego", provider=name, reason=warning.message)
            for warning in self.find_suspicious_variables(name, environ):
                _log.warning(
                    "a variable of the DNS provider may be wrong; check it in the server's environment or .env file",
                    variable=warning.where,
                    reason=warning.message,
                )
        return provider

    def find_lexicon_warnings(
        self, name: str, environ: Mapping[str, str], lookup: DnsLookup
    ) -> Iterator[ValidationError]:
        """Yield a warning if lexicon runs one of lego's providers. Raises the same errors as `create_provider`."""
        source, _ = self._create_from_first_matching_source(name, environ, lookup)
        if not isinstance(source, LexiconProviderSource) or name not in load_lego_providers():
            return
        if any(isinstance(candidate, LegoProviderSource) and candidate.installed for candidate in self.sources):
            advice = str(find_lego_incompatibility(name, environ))
        else:
            advice = f"To install lego on each node: {format_install_command('lego')}"
        yield ValidationError(f"DNS provider {name}", f"uses lexicon, which is deprecated for this provider. {advice}")

    def find_suspicious_variables(self, name: str, environ: Mapping[str, str]) -> Iterator[ValidationError]:
        """Yield warnings about variables that a provider accepts, but that are probably wrong."""
        yield from find_misspelled_cloud_variables(name, environ)
        gss_variable = find_gss_tsig_variable(environ) if name in RFC2136_VARIABLE_PREFIXES else ""
        if gss_variable and find_spec("lego_bridge") is None:
            yield ValidationError(
                gss_variable,
                f"is ignored because the optional DNS library lego is not installed, so DNS updates are not signed "
                f"with GSS-TSIG (Kerberos). To install lego: {format_install_command('lego')}",
            )
        # Configured plugins get no variables from the environment.
        sources = [source for source in self.sources if not isinstance(source, ConfiguredPluginSource)]
        matches = [info for source in sources for info in source.list_providers() if info.name == name]
        if matches and matches[0].source == LegoProviderSource.name:
            ttl_warning = load_lego_providers()[name].find_ttl_warning(environ)
            if ttl_warning:
                yield ttl_warning
        yield from find_quoted_variables(sorted({variable for info in matches for variable in info.variables}), environ)

    def validate_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming:
        """Set up a provider like `create_provider`, but without logging, because the provider will not be used."""
        return self._create_from_first_matching_source(name, environ, lookup)[1]

    def list_providers(self) -> Iterator[DnsProviderInfo]:
        """Yield every provider, from the first source that has it without an extra to install, in source order."""
        info_by_name: dict[str, DnsProviderInfo] = {}
        for source in self.sources:
            for info in source.list_providers():
                previous = info_by_name.setdefault(info.name, info)
                if previous.extra and not info.extra:
                    info_by_name[info.name] = info
        yield from info_by_name.values()

    def _create_from_first_matching_source(
        self, name: str, environ: Mapping[str, str], lookup: DnsLookup
    ) -> tuple[DnsProviderSource, DnsProviderWithTiming]:
        for source in self.sources:
            provider = source.create_provider(name, environ, lookup)
            if provider is None:
                continue
            if isinstance(source, LegoProviderSource) and find_lego_incompatibility(name, environ):
                return self._create_from_lexicon(name, environ, lookup) or (source, provider)
            return source, provider
        raise self.make_unknown_provider_error(name)

    def _create_from_lexicon(
        self, name: str, environ: Mapping[str, str], lookup: DnsLookup
    ) -> tuple[DnsProviderSource, DnsProviderWithTiming] | None:
        """Return lexicon's provider, or None if lexicon can't run the provider with these variables."""
        for source in self.sources:
            if isinstance(source, LexiconProviderSource) and any(info.name == name for info in source.list_providers()):
                with suppress(ConfigInvalid):
                    provider = source.create_provider(name, environ, lookup)
                    return None if provider is None else (source, provider)
        return None

    def make_unknown_provider_error(self, name: str) -> InvalidRequest:
        """Return the error for a provider name that does not exist."""
        return InvalidRequest(
            f"DNS provider '{name}' does not exist; {self._format_unknown_provider_advice(name)}", "dns_challenge"
        )

    def _format_unknown_provider_advice(self, name: str) -> str:
        remedies = list(filter(None, (source.get_install_hint(name) for source in self.sources)))
        if remedies:
            return "; or ".join(remedies)
        names = [info.name for info in self.list_providers() if info.name != name]
        matches = difflib.get_close_matches(name, names, n=1)
        if matches:
            return f"did you mean '{matches[0]}'?"
        if len(names) > _MAX_LISTED_PROVIDERS:
            return f"the DNS providers page and 'acme-manager-server --dns.list' list all {len(names)} providers"
        return f"available providers: {', '.join(sorted(names))}"


BUILT_IN_REGISTRY = DnsProviderRegistry()
"""The providers that are available without a configuration."""


def validate_new_credentials(provider_name: str, fields: Mapping[str, str]) -> None:
    """Raise InvalidRequest if only lexicon could use the fields of new stored credentials."""
    incompatibility = find_lego_incompatibility(provider_name, fields)
    if incompatibility:
        raise InvalidRequest(str(incompatibility), f"fields.{incompatibility.where}")


def get_provider_documentation_link(provider: DnsProviderInfo) -> str:
    """Return the path or the URL of the documentation of a provider's variables."""
    name = provider.same_as or provider.name
    if provider.tier is ProviderSupportTier.VERIFIED or provider.source not in {"lego", "lexicon"}:
        return str(locate_manual_page("reference/dns-providers.md"))
    if name in load_lego_providers():
        return f"https://go-acme.github.io/lego/dns/{name}/"
    return "https://dns-lexicon.readthedocs.io/en/latest/configuration_reference.html"
