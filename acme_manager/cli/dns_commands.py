"""`-dns.list`, `-dns.show` and `-dns.check`: which DNS providers exist, and whether one works."""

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

_AT_ONCE = 4  # programs
_TIERS = (Tier.OWN, Tier.VERIFIED, Tier.RECORDED, Tier.MAPPED)
_MEANINGS = {
    Tier.VERIFIED: "tested against a real DNS server, with validation by a test CA",
    Tier.RECORDED: "tested against a mock of the provider's documented API",
    Tier.MAPPED: "provided by a third-party library; not tested with ACME Manager",
}


def show(name: str) -> None:
    """`-dns.list`, and `-dns.show NAME` with a name. Needs no configuration.

    The list includes the providers of extras that are not installed. Raises InvalidRequest for an unknown name.
    """
    registry = all_providers()
    found = [one for one in registry.providers() if one.name == name]
    if name and not found:
        raise registry.missing(name)
    print(*(details(found[0]) if name else lines(registry.providers())), sep="\n")


def all_providers() -> Registry:
    """Return the registry of every source, without the plugins of a configuration."""
    return Registry(sources_of(_runner()))


def _runner() -> PluginRunner:
    return PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())


def unavailable(config: Config, warn: Callable[[Complaint], None]) -> Iterator[tuple[Steps, str]]:
    """For `-config-check`: yield the path of each provider that this installation lacks, with what would add it.

    Variables only cause warnings, as the file may be checked on another host than the server's.
    """
    registry, lookup = all_providers().at(config), Lookup(config.dns)
    for use in uses_of(config):
        try:
            registry.check(use.provider, use.environ, lookup)
            for one in registry.doubts(use.provider, use.environ):
                warn(one)
        except ConfigInvalid as error:
            for one in error.complaints if use.complete else ():
                warn(one)
        except Rejected as error:
            yield use.path, str(error)


async def broken(config: Config) -> Sequence[tuple[Steps, str]]:
    """For `-config-check`: start each DNS program that the server would start, and return why some would not work.

    A hook is only examined: it may do something whatever it is asked.
    """
    registry, lookup, runner = all_providers().at(config), Lookup(config.dns), _runner()
    programs: dict[Path, tuple[Steps, Callable[[], Awaitable[str]]]] = {
        plugin.path: (
            ("common", "plugins", index, "path"),
            partial(runner.trouble if plugin.type == DNS else runner.refusal, plugin),
        )
        for index, plugin in enumerate(config.common.plugins)
    }
    for use in uses_of(config):
        with suppress(ConfigInvalid, Rejected):  # `unavailable` says so
            provider = registry.check(use.provider, use.environ, lookup)
            if isinstance(provider, PluginProvider):
                trial = partial(runner.trouble, provider.plugin, provider.interpreter)
                programs.setdefault(provider.plugin.path, (use.path, trial))
    found = await together(lambda one: one[1](), programs.values(), at_once=_AT_ONCE)
    return [(place, why) for (place, _), why in zip(programs.values(), found, strict=True) if why]


def parse_target(text: str) -> tuple[str, str]:
    """Return a provider as in `dns_challenge`, and a domain that a certificate could be for. Raises InvalidRequest."""
    before, address, after = text.strip().partition("://")  # of a pasted URL
    provider, colon, domain = before.rpartition(":")
    if not (provider and colon and domain):
        raise InvalidRequest(f"'{text}' is not in the form PROVIDER:ZONE, such as ovh:example.com", "dns.check")
    return (provider, parse_identifier(bare_name(domain + address + after)).base)


async def check_provider(config: Config, flags: Flags, text: str, say: Say = print) -> None:
    """`-dns.check PROVIDER:ZONE`: write a record like an order would, wait for it, remove it, and print each step.

    The owners that credentials are restricted to don't matter here. Raises InvalidRequest, ConfigInvalid, DnsFailed and
    what storage raises; the record is removed whatever happens.
    """
    (provider, domain), metrics = parse_target(text), CollectorRegistry()
    sets = {name: attrs.evolve(one, owners=()) for name, one in config.dns_credentials.items()}
    storage = None
    async with AsyncExitStack() as stack:
        if any(one.vault or one.env_from for one in sets.values()):
            storage = await stack.enter_async_context(open_storage(config, flags, metrics))
        unrestricted = attrs.evolve(config, dns_credentials=sets)
        solvers = DnsSolvers.of(unrestricted, metrics, all_providers(), secrets=Secrets(storage))
        await try_record(solvers, provider, domain, say)


def totals(providers: Iterable[ProviderInfo]) -> str:
    """Return the number of providers in each tier, without aliases."""
    count = Counter(one.tier for one in providers if not one.same_as)
    return ", ".join(f"{count[tier]} {tier}" for tier in _TIERS if count[tier])


def lines(providers: Iterable[ProviderInfo]) -> Iterable[str]:
    """Yield one line per provider, in columns, and the totals."""
    found = sorted(providers, key=lambda one: one.name)
    wide = max(len(one.name) for one in found)
    for one in found:
        notes = [one.summary, *([f"the same as {one.same_as}"] if one.same_as else [])]
        notes += [f"requires {one.extra}"] if one.extra else []
        yield f"{one.name:{wide}}  {one.tier:9} {one.source:9} {', '.join(notes)}".rstrip()
    yield f"{totals(found)}. verified: {_MEANINGS[Tier.VERIFIED]}. recorded: {_MEANINGS[Tier.RECORDED]}."
    yield f"mapped: {_MEANINGS[Tier.MAPPED]}. -dns.show NAME prints a .env template for a provider."
    yield from (f"To add {extra}: {how_to_add(extra)}" for extra in sorted({one.extra for one in found} - {""}))


def details(one: ProviderInfo) -> Iterator[str]:
    """Yield lines for `.env` with every variable of a provider, with those that few people need as comments."""
    also = f", the same as {one.same_as}" if one.same_as else ""
    yield f"# {one.summary}. In config.yml: dns_challenge: {one.name}{also}"
    yield f"# {one.source}, {one.tier}: {_MEANINGS[one.tier]}."
    if one.extra:
        yield f"# To add {one.extra}: {how_to_add(one.extra)}"
    yield f"# Documentation of the variables: {reference(one)}"
    yield "# Fill in the variables you need, and delete the rest. NAME_FILE=/path reads a value from a file."
    yield from (f"{name}=" for name in one.own if name not in one.times)
    yield from (f"# {name}=" for name in one.times)
