"""Base classes for sources whose DNS providers run in a bundled plugin."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar, Protocol

import attrs
from typing_extensions import override

from acme_manager.build import how_to_add
from acme_manager.config.model import Plugin
from acme_manager.dns.lego_providers import lego_providers
from acme_manager.dns.lookup import Lookup
from acme_manager.dns.plugin import PluginProvider
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import (
    ProviderInfo,
    Source,
    Tier,
)
from acme_manager.plugin_runner import INTERPRETER, PluginRunner, plugin_file
from acme_manager.shipped_plugin import WEB
from acme_manager.util.concurrency import KeyedLocks


@attrs.frozen
class BundledPluginSource(Source):
    """Sets up providers whose changes one of our plugins makes."""

    runner: PluginRunner
    locks: KeyedLocks = attrs.field(factory=KeyedLocks, eq=False, kw_only=True)  # for plugins that use them

    def _provider(
        self, plugin: str, env: Mapping[str, str], timing: Timing, lookup: Lookup, *, limit: float = 120.0, **more: Any
    ) -> PluginProvider:
        """`limit` is in seconds, for each run: some APIs are slow. `more` are other fields of PluginProvider."""
        path = plugin_file(plugin)
        return PluginProvider(
            plugin=Plugin(name=plugin, path=path, checksum=plugin_checksum(path), timeout=limit, env=env),
            runner=self.runner,
            zone_of=lookup.zone_of,
            timing=timing,
            interpreter=INTERPRETER,
            **more,
        )


@cache
def plugin_checksum(path: Path) -> str:
    """Return the checksum of a plugin as it was at first: once that has changed, this process does not run it."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


def web_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return what all that call an HTTP API get. Few know `all_proxy`, so they are told what it means."""
    found = {name: environ[name] for name in WEB if environ.get(name)}
    if proxy := environ.get("all_proxy") or environ.get("ALL_PROXY"):
        found |= {name: proxy for name in ("http_proxy", "https_proxy") if not {name, name.upper()} & found.keys()}
    return found


VERIFIED = {"lego": ("dnsupdate", "exec", "httpreq", "pdns"), "lexicon": ("pdns",)}
"""The providers of libraries that tests/integration/dns runs against real servers."""


class LibraryProvider(Protocol):
    """A DNS provider of an optional library."""

    @property
    def name(self) -> str:
        """The provider's canonical name in `dns_challenge`."""

    @property
    def accepted(self) -> tuple[str, ...]:
        """The environment variables that the provider accepts."""


@attrs.frozen
class LibrarySource(BundledPluginSource):
    """The providers of an optional library. The plugin of its name runs each change in a process of its own."""

    all: ClassVar[Callable[[], Mapping[str, LibraryProvider]]]
    module: ClassVar[str]
    installed: bool = attrs.field(
        default=attrs.Factory(lambda self: find_spec(self.module) is not None, takes_self=True), kw_only=True
    )

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        """Lists the providers even if the extra is not installed."""
        for name, one in sorted(type(self).all().items()):
            yield ProviderInfo(
                name=name,
                tier=Tier.VERIFIED if one.name in VERIFIED[self.name] else Tier.MAPPED,
                source=self.name,
                summary=lego_providers()[one.name].title if one.name in lego_providers() else one.name,
                variables=one.accepted,
                same_as=one.name if name != one.name else "",
                extra="" if self.installed else self.name,
            )

    @override
    def remedy(self, name: str) -> str:
        if self.installed or name not in type(self).all():
            return ""
        return f"{self.name} provides it: {how_to_add(self.name)}"
