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

from acme_manager.common.build import format_install_command
from acme_manager.common.config.model import Plugin
from acme_manager.common.plugin_runner import SHIPPED_PLUGIN_INTERPRETER, PluginRunner, locate_shipped_plugin
from acme_manager.common.util.concurrency import KeyedLocks
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderSource,
    ProviderSupportTier,
)
from acme_manager.shipped_plugin import WEB


@attrs.frozen
class BundledPluginSource(DnsProviderSource):
    """A source of providers that make their changes through a bundled plugin."""

    runner: PluginRunner
    locks: KeyedLocks = attrs.field(factory=KeyedLocks, eq=False, kw_only=True)  # for plugins that use them

    def _create_plugin_provider(
        self,
        plugin: str,
        env: Mapping[str, str],
        timing: PropagationTiming,
        lookup: DnsLookup,
        *,
        run_timeout: float = 120.0,
        **provider_fields: Any,
    ) -> PluginDnsProvider:
        """Create a provider that runs a bundled plugin. `run_timeout` is in seconds per run: some APIs are slow."""
        path = locate_shipped_plugin(plugin)
        return PluginDnsProvider(
            plugin=Plugin(
                name=plugin, path=path, checksum=get_initial_plugin_checksum(path), timeout=run_timeout, env=env
            ),
            runner=self.runner,
            find_zone=lookup.find_zone,
            timing=timing,
            interpreter=SHIPPED_PLUGIN_INTERPRETER,
            **provider_fields,
        )


@cache
def get_initial_plugin_checksum(path: Path) -> str:
    """Return a plugin's checksum as of the first call. This process refuses to run the plugin if it changes later."""
    return hashlib.sha256(path.read_bytes()).hexdigest()


def get_http_plugin_variables(environ: Mapping[str, str]) -> dict[str, str]:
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


VERIFIED_LIBRARY_PROVIDERS = {"lego": ("dnsupdate", "exec", "httpreq", "pdns"), "lexicon": ()}
"""The providers of libraries that tests/integration/dns runs against real servers."""
_MOCK_TESTED_PROVIDERS = {
    "lego": (
        "azuredns",
        "digitalocean",
        "gandiv5",
        "gcloud",
        "godaddy",
        "hetzner",
        "linode",
        "ovh",
        "porkbun",
        "route53",
    )
}
"""The providers of libraries that tests/contracts runs against mocks of their APIs."""


class LibraryProviderSpec(Protocol):
    """A DNS provider of an optional library."""

    @property
    def name(self) -> str:
        """The provider's canonical name in `dns_challenge`."""

    @property
    def accepted_variables(self) -> tuple[str, ...]:
        """The environment variables that the provider accepts."""


@attrs.frozen
class LibraryProviderSource(BundledPluginSource):
    """The providers of an optional library. A plugin of the same name runs each change in a separate process."""

    load_providers: ClassVar[Callable[[], Mapping[str, LibraryProviderSpec]]]
    module: ClassVar[str]
    installed: bool = attrs.field(
        default=attrs.Factory(lambda self: find_spec(self.module) is not None, takes_self=True), kw_only=True
    )

    @override
    def list_providers(self) -> Iterable[DnsProviderInfo]:
        """List the library's providers, even if the extra is not installed."""
        for name, spec in sorted(type(self).load_providers().items()):
            yield DnsProviderInfo(
                name=name,
                tier=self._get_support_tier(spec.name),
                source=self.name,
                summary=load_lego_providers()[spec.name].title if spec.name in load_lego_providers() else spec.name,
                variables=spec.accepted_variables,
                same_as=spec.name if name != spec.name else "",
                extra="" if self.installed else self.name,
            )

    def _get_support_tier(self, name: str) -> ProviderSupportTier:
        if name in VERIFIED_LIBRARY_PROVIDERS[self.name]:
            return ProviderSupportTier.VERIFIED
        if name in _MOCK_TESTED_PROVIDERS.get(self.name, ()):
            return ProviderSupportTier.RECORDED
        return ProviderSupportTier.MAPPED

    @override
    def get_install_hint(self, name: str) -> str:
        if self.installed or name not in type(self).load_providers():
            return ""
        return f"{self.name} provides it: {format_install_command(self.name)}"
