"""The DNS providers that ship as plugins of their own."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs
from typing_extensions import override

from acme_manager.common.plugin_runner import locate_shipped_plugin
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderWithTiming,
    ProviderSupportTier,
    ProviderVariableReader,
    suggest_variable_name,
)
from acme_manager.server.dns.sources.base import (
    BundledPluginSource,
    get_http_plugin_variables,
    get_initial_plugin_checksum,
)
from acme_manager.shipped_plugin import SHIPPED, WEB, Shipped

_IGNORED_SUFFIXES = ("_SEQUENCE_INTERVAL",)  # lego's delay between challenges, which don't wait here


_PLUGIN_BY_NAME = {name: plugin for plugin in SHIPPED for name in (plugin.name, *plugin.also)}


@attrs.frozen
class ShippedPluginSource(BundledPluginSource):
    """The plugins in SHIPPED."""

    name = "shipped"

    def __attrs_post_init__(self) -> None:
        for plugin in SHIPPED:
            get_initial_plugin_checksum(locate_shipped_plugin(plugin.name))

    @override
    def create_provider(self, name: str, environ: Mapping[str, str], lookup: DnsLookup) -> DnsProviderWithTiming | None:
        shipped = _PLUGIN_BY_NAME.get(name)
        if shipped is None:
            return None
        env, timing = read_shipped_plugin_variables(shipped, environ)
        return self._create_plugin_provider(
            shipped.name, env, timing, lookup, run_timeout=shipped.limit, max_values_per_name=shipped.keeps
        )

    @override
    def list_providers(self) -> Iterable[DnsProviderInfo]:
        for name, plugin in sorted(_PLUGIN_BY_NAME.items()):
            yield DnsProviderInfo(
                name=name,
                tier=ProviderSupportTier.RECORDED if plugin.recorded else ProviderSupportTier.VERIFIED,
                source=self.name,
                summary=plugin.summary,
                variables=plugin.variables,
                same_as=plugin.name if name != plugin.name else "",
            )


def read_shipped_plugin_variables(
    shipped: Shipped, environ: Mapping[str, str]
) -> tuple[Mapping[str, str], PropagationTiming]:
    """Return the environment and the propagation timing of a shipped plugin.

    Raises ConfigInvalid for missing variables, and for unknown variables that have one of the plugin's prefixes.
    """
    accepted_names = [form for name in shipped.variables for form in (name, f"{name}_FILE")]
    env = {name: environ[name] for name in accepted_names if environ.get(name)}
    if set(WEB) <= set(shipped.variables):
        env |= get_http_plugin_variables(environ)
    settings = ProviderVariableReader(environ, "")
    for name, description in shipped.required.items():
        settings.read_required_string(name, description)
    if shipped.one_of and not any(map(settings.read_string, shipped.one_of)):
        (name, description), *others = shipped.one_of.items()
        alternatives = ", ".join(other for other, _ in others)
        settings.add_error(
            name,
            f"is not set in the server's environment or .env file; it must be {description}. Alternatives: "
            f"{alternatives}",
        )
    for name, value in sorted(environ.items()):
        if (
            value
            and name.startswith(shipped.prefixes)
            and name not in accepted_names
            and not name.endswith(_IGNORED_SUFFIXES)
        ):
            suggestion = suggest_variable_name(name, shipped.variables, shipped.name)
            settings.add_error(name, f"is not a variable of provider {shipped.name}{suggestion}")
    timing = settings.read_propagation_timing(
        PropagationTiming(timeout=shipped.propagation_timeout), shipped.prefixes[0]
    )
    settings.raise_if_invalid(f"DNS provider {shipped.name}")
    return env, timing
