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
    """A source of providers that make their changes through a bundled plugin."""

    runner: PluginRunner
    locks: KeyedLocks = attrs.field(factory=KeyedLocks, eq=False, kw_only=True)  # for plugins that use them

    def _provider(
        self, plugin: str, env: Mapping[str, str], timing: Timing, lookup: Lookup, *, limit: float = 120.0, **more: Any
    ) -> PluginProvider:
        """Create a provider that runs a bundled plugin. `run_timeout` is in seconds per run: some APIs are slow."""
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
    """Return a plugin's checksum as of the first call. This process refuses to run the plugin if it changes later."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


def web_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that are passed to plugins that use HTTP.

    `all_proxy` is copied to `http_proxy` and `https_proxy` if those are unset, because few clients read it.
    """
    variables = {name: environ[name] for name in WEB if environ.get(name)}
    proxy = environ.get("all_proxy") or environ.get("ALL_PROXY")
    if proxy:
        variables |= {
            name: proxy for name in ("http_proxy", "https_proxy") if not {name, name.upper()} & variables.keys()
        }
    return variables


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
    """The providers of an optional library. A plugin of the same name runs each change in a separate process."""

    all: ClassVar[Callable[[], Mapping[str, LibraryProvider]]]
    module: ClassVar[str]
    installed: bool = attrs.field(
        default=attrs.Factory(lambda self: find_spec(self.module) is not None, takes_self=True), kw_only=True
    )

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        """List the library's providers, even if the extra is not installed."""
        for name, spec in sorted(type(self).all().items()):
            yield ProviderInfo(
                name=name,
                tier=Tier.VERIFIED if spec.name in VERIFIED[self.name] else Tier.MAPPED,
                source=self.name,
                summary=lego_providers()[spec.name].title if spec.name in lego_providers() else spec.name,
                variables=spec.accepted,
                same_as=spec.name if name != spec.name else "",
                extra="" if self.installed else self.name,
            )

    @override
    def remedy(self, name: str) -> str:
        if self.installed or name not in type(self).all():
            return ""
        return f"{self.name} provides it: {how_to_add(self.name)}"
