"""The DNS providers that ship as plugins of their own."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs
from typing_extensions import override

from acme_manager.dns.lookup import Lookup
from acme_manager.dns.propagation import Timing
from acme_manager.dns.providers import (
    PatientProvider,
    ProviderInfo,
    ProviderVariables,
    Tier,
    which_instead,
)
from acme_manager.dns.sources.base import BundledPluginSource, plugin_checksum, web_variables
from acme_manager.plugin_runner import plugin_file
from acme_manager.shipped_plugin import SHIPPED, WEB, Shipped

_WITHOUT_EFFECT = ("_SEQUENCE_INTERVAL",)  # lego's delay between challenges, which don't wait here


_SHIPPED = {name: plugin for plugin in SHIPPED for name in (plugin.name, *plugin.also)}


@attrs.frozen
class ShippedSource(BundledPluginSource):
    """The plugins in SHIPPED."""

    name = "shipped"

    def __attrs_post_init__(self) -> None:
        for plugin in SHIPPED:
            plugin_checksum(plugin_file(plugin.name))

    @override
    def provider(self, name: str, environ: Mapping[str, str], lookup: Lookup) -> PatientProvider | None:
        shipped = _SHIPPED.get(name)
        if shipped is None:
            return None
        env, timing = read_variables(shipped, environ)
        return self._provider(shipped.name, env, timing, lookup, limit=shipped.limit, keeps=shipped.keeps)

    @override
    def providers(self) -> Iterable[ProviderInfo]:
        for name, plugin in sorted(_SHIPPED.items()):
            yield ProviderInfo(
                name=name,
                tier=Tier.RECORDED if plugin.recorded else Tier.VERIFIED,
                source=self.name,
                summary=plugin.summary,
                variables=plugin.variables,
                same_as=plugin.name if name != plugin.name else "",
            )


def read_variables(shipped: Shipped, environ: Mapping[str, str]) -> tuple[Mapping[str, str], Timing]:
    """Return the environment and the propagation timing of a shipped plugin.

    Raises ConfigInvalid for missing variables, and for unknown variables that have one of the plugin's prefixes.
    """
    accepted_names = [form for name in shipped.variables for form in (name, f"{name}_FILE")]
    env = {name: environ[name] for name in accepted_names if environ.get(name)}
    if set(WEB) <= set(shipped.variables):
        env |= web_variables(environ)
    settings = ProviderVariables(environ, "")
    for name, description in shipped.required.items():
        settings.needed(name, description)
    if shipped.one_of and not any(map(settings.text, shipped.one_of)):
        (name, description), *others = shipped.one_of.items()
        alternatives = ", ".join(other for other, _ in others)
        settings.complain(
            name,
            f"is not set in the server's environment or .env file; it must be {description}. Alternatives: "
            f"{alternatives}",
        )
    for name, value in sorted(environ.items()):
        if (
            value
            and name.startswith(shipped.prefixes)
            and name not in accepted_names
            and not name.endswith(_WITHOUT_EFFECT)
        ):
            suggestion = which_instead(name, shipped.variables, shipped.name)
            settings.complain(name, f"is not a variable of provider {shipped.name}{suggestion}")
    timing = settings.timing(Timing(timeout=shipped.patience), shipped.prefixes[0])
    settings.check(f"DNS provider {shipped.name}")
    return env, timing
