"""`--dns.list`, `--dns.show` and `--dns.check`: list, describe and test DNS providers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.common.build import format_install_command
from acme_manager.common.config.document import KeyPath
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.config.plugins import DNS
from acme_manager.common.errors import ConfigInvalid, InputRejected, InvalidRequest, ValidationError
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.names import clean_pasted_name, parse_identifier
from acme_manager.server.dns.credentials import DnsCredentialsReader, iter_provider_references
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.preflight import ProgressPrinter, run_txt_record_write_test
from acme_manager.server.dns.providers import DnsProviderInfo, ProviderSupportTier
from acme_manager.server.dns.registry import (
    DnsProviderRegistry,
    create_provider_sources,
    get_provider_documentation_link,
)
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.runtime.storage import open_storage

_MAX_CONCURRENT_PLUGIN_CHECKS = 4
_TIERS = (
    ProviderSupportTier.OWN,
    ProviderSupportTier.VERIFIED,
    ProviderSupportTier.RECORDED,
    ProviderSupportTier.MAPPED,
)
_TIER_DESCRIPTIONS = {
    ProviderSupportTier.VERIFIED: "tested against a real DNS server, with validation by a test CA",
    ProviderSupportTier.RECORDED: "tested against a mock of the provider's documented API",
    ProviderSupportTier.MAPPED: "provided by a third-party library; not tested with ACME Manager",
}


def print_dns_providers(provider_name: str) -> None:
    """Print all providers (`--dns.list`), or a `.env` template for the named provider (`--dns.show NAME`).

    Needs no configuration. The list includes the providers of extras that are not installed. Raises InvalidRequest for
    an unknown name.
    """
    registry = build_dns_provider_registry()
    matches = [provider for provider in registry.list_providers() if provider.name == provider_name]
    if provider_name and not matches:
        raise registry.make_unknown_provider_error(provider_name)
    print(
        *(
            format_provider_env_template(matches[0])
            if provider_name
            else format_provider_table(registry.list_providers())
        ),
        sep="\n",
    )


def build_dns_provider_registry() -> DnsProviderRegistry:
    """Return a registry with the providers of every source, except for the plugins of a configuration."""
    return DnsProviderRegistry(create_provider_sources(_create_plugin_runner()))


def _create_plugin_runner() -> PluginRunner:
    return PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())


def find_unavailable_dns_providers(
    config: Config, warn: Callable[[ValidationError], None]
) -> Iterator[tuple[KeyPath, str]]:
    """Yield the configuration path of each provider that is not installed, with installation advice.

    Used by `--config-check`. Invalid variables only cause warnings, because the file may be checked on another host
    than the server's.
    """
    registry = build_dns_provider_registry().with_config(config)
    lookup = DnsLookup(config.dns)
    for use in iter_provider_references(config):
        try:
            registry.validate_provider(use.provider, use.environ, lookup)
            for warning in registry.find_lexicon_warnings(use.provider, use.environ, lookup):
                warn(warning)
            for warning in registry.find_suspicious_variables(use.provider, use.environ):
                warn(warning)
        except ConfigInvalid as error:
            for validation_error in error.validation_errors if use.has_all_variables else ():
                warn(validation_error)
        except InputRejected as error:
            yield use.path, str(error)


async def find_broken_plugins(config: Config) -> Sequence[tuple[KeyPath, str]]:
    """Start each DNS plugin that the server would start, and return the configuration path and error of failures.

    Used by `--config-check`. Hook plugins are inspected but not started, because any call may have side effects.
    """
    registry = build_dns_provider_registry().with_config(config)
    lookup = DnsLookup(config.dns)
    runner = _create_plugin_runner()
    checks_by_path: dict[Path, tuple[KeyPath, Callable[[], Awaitable[str]]]] = {
        plugin.path: (
            ("common", "plugins", index, "path"),
            partial(runner.check_requirements if plugin.type == DNS else runner.check_runnable, plugin),
        )
        for index, plugin in enumerate(config.common.plugins)
    }
    for use in iter_provider_references(config):
        with suppress(ConfigInvalid, InputRejected):  # already reported as unavailable
            provider = registry.validate_provider(use.provider, use.environ, lookup)
            if isinstance(provider, PluginDnsProvider):
                check = partial(runner.check_requirements, provider.plugin, provider.interpreter)
                checks_by_path.setdefault(provider.plugin.path, (use.path, check))
    errors = await map_concurrently(
        lambda path_and_check: path_and_check[1](),
        checks_by_path.values(),
        max_concurrency=_MAX_CONCURRENT_PLUGIN_CHECKS,
    )
    return [
        (config_path, error) for (config_path, _), error in zip(checks_by_path.values(), errors, strict=True) if error
    ]


def parse_provider_and_domain(text: str) -> tuple[str, str]:
    """Split `PROVIDER:ZONE` into a `dns_challenge` value and a valid certificate domain. Raises InvalidRequest."""
    # The zone may be a pasted URL.
    prefix, scheme_separator, url_rest = text.strip().partition("://")
    provider, colon, domain = prefix.rpartition(":")
    if not (provider and colon and domain):
        raise InvalidRequest(f"'{text}' is not in the form PROVIDER:ZONE, such as ovh:example.com", "dns.check")
    return (provider, parse_identifier(clean_pasted_name(domain + scheme_separator + url_rest)).base)


async def check_provider(
    config: Config, flags: Flags, provider_and_zone: str, report_step: ProgressPrinter = print
) -> None:
    """Run `--dns.check PROVIDER:ZONE`: create a test record, wait for it, remove it, and report each step.

    Owner restrictions of credentials are ignored. The record is always removed. Raises InvalidRequest, ConfigInvalid,
    DnsFailed and storage errors.
    """
    provider, domain = parse_provider_and_domain(provider_and_zone)
    metrics = CollectorRegistry()
    credential_sets = {
        name: attrs.evolve(credentials, owners=()) for name, credentials in config.dns_credentials.items()
    }
    storage = None
    async with AsyncExitStack() as stack:
        if any(credentials.vault or credentials.env_from for credentials in credential_sets.values()):
            storage = await stack.enter_async_context(open_storage(config, flags, metrics))
        unrestricted = attrs.evolve(config, dns_credentials=credential_sets)
        solvers = DnsSolverFactory.from_config(
            unrestricted, metrics, build_dns_provider_registry(), secrets=DnsCredentialsReader(storage)
        )
        await run_txt_record_write_test(solvers, provider, domain, report_step)


def format_tier_totals(providers: Iterable[DnsProviderInfo]) -> str:
    """Return the number of providers in each tier, without aliases."""
    counts = Counter(provider.tier for provider in providers if not provider.same_as)
    return ", ".join(f"{counts[tier]} {tier}" for tier in _TIERS if counts[tier])


def format_provider_table(providers: Iterable[DnsProviderInfo]) -> Iterable[str]:
    """Yield one line per provider, in columns, and the totals."""
    sorted_providers = sorted(providers, key=lambda provider: provider.name)
    name_width = max(len(provider.name) for provider in sorted_providers)
    for provider in sorted_providers:
        notes = [provider.summary]
        if provider.same_as:
            notes.append(f"the same as {provider.same_as}")
        if provider.extra:
            notes.append(f"requires {provider.extra}")
        yield f"{provider.name:{name_width}}  {provider.tier:9} {provider.source:9} {', '.join(notes)}".rstrip()
    yield (
        f"{format_tier_totals(sorted_providers)}. verified: {_TIER_DESCRIPTIONS[ProviderSupportTier.VERIFIED]}. "
        f"recorded: {_TIER_DESCRIPTIONS[ProviderSupportTier.RECORDED]}."
    )
    yield (
        f"mapped: {_TIER_DESCRIPTIONS[ProviderSupportTier.MAPPED]}. --dns.show NAME prints a .env template for a "
        "provider."
    )
    yield from (
        f"To add {extra}: {format_install_command(extra)}"
        for extra in sorted({provider.extra for provider in sorted_providers} - {""})
    )


def format_provider_env_template(provider: DnsProviderInfo) -> Iterator[str]:
    """Yield the lines of a `.env` template with every variable of a provider. Rarely needed ones are commented out."""
    alias_note = f", the same as {provider.same_as}" if provider.same_as else ""
    yield f"# {provider.summary}. In config.yml: dns_challenge: {provider.name}{alias_note}"
    yield f"# {provider.source}, {provider.tier}: {_TIER_DESCRIPTIONS[provider.tier]}."
    if provider.extra:
        yield f"# To add {provider.extra}: {format_install_command(provider.extra)}"
    yield f"# Documentation of the variables: {get_provider_documentation_link(provider)}"
    yield "# Fill in the variables you need, and delete the rest. NAME_FILE=/path reads a value from a file."
    yield from (f"{name}=" for name in provider.specific_variables if name not in provider.timing_variables)
    yield from (f"# {name}=" for name in provider.timing_variables)
