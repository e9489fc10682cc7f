"""`-dns.list`, `-dns.show` and `-dns.check`: list, describe and test DNS providers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.build import how_to_add
from acme_manager.config.document import Steps
from acme_manager.config.model import Config, Flags
from acme_manager.config.plugins import DNS
from acme_manager.dns.credentials import Secrets, uses_of
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.plugin import PluginProvider
from acme_manager.dns.preflight import Say, try_record
from acme_manager.dns.providers import ProviderInfo, Tier
from acme_manager.dns.registry import Registry, reference, sources_of
from acme_manager.dns.solver import DnsSolvers
from acme_manager.domain.names import bare_name, parse_identifier
from acme_manager.errors import Complaint, ConfigInvalid, InvalidRequest, Rejected
from acme_manager.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.services.runtime.storage import open_storage
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import together

_AT_ONCE = 4
_TIERS = (Tier.OWN, Tier.VERIFIED, Tier.RECORDED, Tier.MAPPED)
_MEANINGS = {
    Tier.VERIFIED: "tested against a real DNS server, with validation by a test CA",
    Tier.RECORDED: "tested against a mock of the provider's documented API",
    Tier.MAPPED: "provided by a third-party library; not tested with ACME Manager",
}


def show(name: str) -> None:
    """Print all providers (`-dns.list`), or a `.env` template for the named provider (`-dns.show NAME`).

    Needs no configuration. The list includes the providers of extras that are not installed. Raises InvalidRequest for
    an unknown name.
    """
    registry = all_providers()
    matches = [provider for provider in registry.providers() if provider.name == name]
    if name and not matches:
        raise registry.missing(name)
    print(*(details(matches[0]) if name else lines(registry.providers())), sep="\n")


def all_providers() -> Registry:
    """Return a registry with the providers of every source, except for the plugins of a configuration."""
    return Registry(sources_of(_runner()))


def _runner() -> PluginRunner:
    return PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())


def unavailable(config: Config, warn: Callable[[Complaint], None]) -> Iterator[tuple[Steps, str]]:
    """Yield the configuration path of each provider that is not installed, with installation advice.

    Used by `-config-check`. Invalid variables only cause warnings, because the file may be checked on another host than
    the server's.
    """
    registry = all_providers().at(config)
    lookup = Lookup(config.dns)
    for use in uses_of(config):
        try:
            registry.check(use.provider, use.environ, lookup)
            for warning in registry.doubts(use.provider, use.environ):
                warn(warning)
        except ConfigInvalid as error:
            for validation_error in error.complaints if use.complete else ():
                warn(validation_error)
        except Rejected as error:
            yield use.path, str(error)


async def broken(config: Config) -> Sequence[tuple[Steps, str]]:
    """Start each DNS plugin that the server would start, and return the configuration path and error of failures.

    Used by `-config-check`. Hook plugins are inspected but not started, because any call may have side effects.
    """
    registry = all_providers().at(config)
    lookup = Lookup(config.dns)
    runner = _runner()
    checks_by_path: dict[Path, tuple[Steps, Callable[[], Awaitable[str]]]] = {
        plugin.path: (
            ("common", "plugins", index, "path"),
            partial(runner.trouble if plugin.type == DNS else runner.refusal, plugin),
        )
        for index, plugin in enumerate(config.common.plugins)
    }
    for use in uses_of(config):
        with suppress(ConfigInvalid, Rejected):  # already reported as unavailable
            provider = registry.check(use.provider, use.environ, lookup)
            if isinstance(provider, PluginProvider):
                check = partial(runner.trouble, provider.plugin, provider.interpreter)
                checks_by_path.setdefault(provider.plugin.path, (use.path, check))
    errors = await together(lambda path_and_check: path_and_check[1](), checks_by_path.values(), at_once=_AT_ONCE)
    return [
        (config_path, error) for (config_path, _), error in zip(checks_by_path.values(), errors, strict=True) if error
    ]


def parse_target(text: str) -> tuple[str, str]:
    """Split `PROVIDER:ZONE` into a `dns_challenge` value and a valid certificate domain. Raises InvalidRequest."""
    before_scheme_separator, scheme_separator, after_scheme_separator = text.strip().partition(
        "://"
    )  # the zone may be a pasted URL
    provider, colon, domain = before_scheme_separator.rpartition(":")
    if not (provider and colon and domain):
        raise InvalidRequest(f"'{text}' is not in the form PROVIDER:ZONE, such as ovh:example.com", "dns.check")
    return (provider, parse_identifier(bare_name(domain + scheme_separator + after_scheme_separator)).base)


async def check_provider(config: Config, flags: Flags, text: str, say: Say = print) -> None:
    """Run `-dns.check PROVIDER:ZONE`: create a test record, wait for it, remove it, and report each step.

    Owner restrictions of credentials are ignored. The record is always removed. Raises InvalidRequest, ConfigInvalid,
    DnsFailed and storage errors.
    """
    provider, domain = parse_target(text)
    metrics = CollectorRegistry()
    credential_sets = {
        name: attrs.evolve(credentials, owners=()) for name, credentials in config.dns_credentials.items()
    }
    storage = None
    async with AsyncExitStack() as stack:
        if any(credentials.vault or credentials.env_from for credentials in credential_sets.values()):
            storage = await stack.enter_async_context(open_storage(config, flags, metrics))
        unrestricted = attrs.evolve(config, dns_credentials=credential_sets)
        solvers = DnsSolvers.of(unrestricted, metrics, all_providers(), secrets=Secrets(storage))
        await try_record(solvers, provider, domain, say)


def totals(providers: Iterable[ProviderInfo]) -> str:
    """Return the number of providers in each tier, without aliases."""
    counts = Counter(provider.tier for provider in providers if not provider.same_as)
    return ", ".join(f"{counts[tier]} {tier}" for tier in _TIERS if counts[tier])


def lines(providers: Iterable[ProviderInfo]) -> Iterable[str]:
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
    yield f"{totals(sorted_providers)}. verified: {_MEANINGS[Tier.VERIFIED]}. recorded: {_MEANINGS[Tier.RECORDED]}."
    yield f"mapped: {_MEANINGS[Tier.MAPPED]}. -dns.show NAME prints a .env template for a provider."
    yield from (
        f"To add {extra}: {how_to_add(extra)}"
        for extra in sorted({provider.extra for provider in sorted_providers} - {""})
    )


def details(one: ProviderInfo) -> Iterator[str]:
    """Yield the lines of a `.env` template with every variable of a provider. Rarely needed ones are commented out."""
    alias_note = f", the same as {one.same_as}" if one.same_as else ""
    yield f"# {one.summary}. In config.yml: dns_challenge: {one.name}{alias_note}"
    yield f"# {one.source}, {one.tier}: {_MEANINGS[one.tier]}."
    if one.extra:
        yield f"# To add {one.extra}: {how_to_add(one.extra)}"
    yield f"# Documentation of the variables: {reference(one)}"
    yield "# Fill in the variables you need, and delete the rest. NAME_FILE=/path reads a value from a file."
    yield from (f"{name}=" for name in one.own if name not in one.times)
    yield from (f"# {name}=" for name in one.times)
