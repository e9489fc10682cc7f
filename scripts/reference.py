"""What the program knows, in the tables of the manual: keys and their defaults, flags, errors, events, DNS providers.

`python -m scripts.reference` writes them into the pages. What a key means is written there by hand, and stays.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.agent.config.devices import DEVICES, Device
from acme_manager.agent.config.model import CommonSection, Destination, WantedCertificate
from acme_manager.agent.flags import ClientFlags
from acme_manager.api.problem_kinds import ALL_KINDS
from acme_manager.cli.goflags import format_value
from acme_manager.config.flag_types import FlagType, flags_of
from acme_manager.config.flags import Flags
from acme_manager.config.http_stores import S3Config
from acme_manager.config.model import (
    AcmeServerConfig,
    ApiKey,
    Common,
    DnsCredentials,
    DnsZone,
    EmbeddedConfig,
    IssuerConfig,
    Plugin,
    Receiver,
    TlsConfig,
    VaultConfig,
)
from acme_manager.config.schema import keys_of
from acme_manager.config.ui import OidcConfig, UiConfig
from acme_manager.dns.providers import ProviderInfo, Tier
from acme_manager.dns.registry import (
    AcmeShSource,
    BuiltIn,
    LegoSource,
    LexiconSource,
    Registry,
    ShippedSource,
    lexicon_providers,
)
from acme_manager.domain.audit import EVENTS
from acme_manager.domain.rate_limits import Limits
from acme_manager.domain.session import OidcOwner
from acme_manager.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.util.clock import SystemClock
from scripts import architecture
from scripts.manual import ROOT, Rows, Table, with_tables

"""Makes the rows of a table, its head included, from those that the page has."""

_DURATION = re.compile(r"([0-9.]+[a-z]+)+")
_LIBRARIES = ("lego", "lexicon")
KNOWN = {
    *("alidns", "azuredns", "desec", "digitalocean", "dnsimple", "duckdns", "exoscale", "gandiv5", "gcloud", "godaddy"),
    *("hetzner", "infoblox", "infomaniak", "inwx", "ionos", "linode", "namecheap", "netcup", "ovh", "porkbun"),
    *("route53", "scaleway", "tencentcloud", "transip", "vultr"),
}
"""The providers of libraries whose variables are in the manual: those that most people have."""
UNWRITTEN = "?"
"""Stands where somebody has to write what a new key means."""


def _keys(section: type[attrs.AttrsInstance]) -> Table:
    """Return a table of the keys of a section. Words on the page stay where the code has no default to show."""

    def rows(present: Rows) -> Rows:
        head, known = present[0], {row[0]: row for row in present[1:]}
        column, fields = head.index("default"), attrs.fields_dict(section)
        made = [
            list(known.get(f"`{name}`", [f"`{name}`", *[UNWRITTEN] * (len(head) - 1)])) for name in keys_of(section)
        ]
        for name, row in zip(keys_of(section), made, strict=True):
            row[column] = _default(fields[name], row[column])
        return [head, *made]

    return rows


def _default(field: attrs.Attribute[Any], shown: str) -> str:
    match field.default:
        case attrs.NOTHING:
            return "needed"
        case bool() as value:
            return str(value).lower()
        case int() | float() as value:
            return format_value(FlagType.DURATION, value) if _DURATION.fullmatch(shown.strip("`")) else f"{value:g}"
        case str() | Path() as value if value not in {"", "none"}:
            return f"`{value}`"
        case _:
            return "" if shown == UNWRITTEN else shown


def _flags(declared_in: type[attrs.AttrsInstance]) -> Table:
    rows = []
    for one in sorted(flags_of(declared_in), key=lambda one: one.name):
        if one.common:
            default = format_value(one.kind, one.default)
            rows.append([f"`-{one.name}`", "" if default in {"", "false"} else f"`{default}`", _escaped(one.help)])
    return lambda _present: [["flag", "default", ""], *rows]


def _errors(_present: Rows) -> Rows:
    kinds = sorted(ALL_KINDS, key=lambda one: (one.status, one.slug))
    by_status = groupby(kinds, key=lambda one: one.status)
    rows = [[str(status), ", ".join(f"`{one.slug}`" for one in found)] for status, found in by_status]
    return [["status", "`type` ends with"], *rows]


def _events(_present: Rows) -> Rows:
    rows = [[f"`{name}`", one.words, one.object, one.detail] for name, one in EVENTS.items()]
    return [["`action`", "", "`object`", "`detail`"], *rows]


def _all_providers() -> list[ProviderInfo]:
    """Return every provider without its other names, by title, as if both libraries were installed."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    libraries = (LegoSource(runner, installed=True), LexiconSource(runner, installed=True))
    found = Registry((BuiltIn(), ShippedSource(runner), AcmeShSource(runner), *libraries)).providers()
    return sorted((one for one in found if not one.same_as), key=lambda one: one.summary.casefold())


def _own_providers(_present: Rows) -> Rows:
    rows = [
        [one.summary, f"[`{one.name}`](#{one.name})", "" if one.tier is Tier.MAPPED else one.tier]
        for one in _all_providers()
        if one.source not in _LIBRARIES
    ]
    return [["Provider", "`dns_challenge`", "Tested"], *rows]


def _known_providers(_present: Rows) -> Rows:
    rows = [
        [one.summary, f"`{one.name}`", ", ".join(f"`{name}`" for name in _usual_variables(one.name))]
        for one in _all_providers()
        if one.name in KNOWN
    ]
    return [["Provider", "`dns_challenge`", "Usual variables"], *rows]


def _usual_variables(name: str) -> Iterable[str]:
    """Return the first variable for each option that lexicon needs: most people set no others."""
    options = lexicon_providers()[name].options
    found: dict[str, str] = {}
    for one in [one for one in options if one.needed] or options:
        found.setdefault(one.name, one.variable)
    return found.values()


def _other_providers(_present: Rows) -> Rows:
    """Return a row for each letter: the providers that lexicon has, too, and those that only lego has."""
    cells: dict[str, tuple[list[str], list[str]]] = {}
    for one in sorted(_all_providers(), key=lambda one: one.name):
        if one.source in _LIBRARIES and one.name not in KNOWN:
            cells.setdefault(one.name[0], ([], []))[one.name not in lexicon_providers()].append(_in_short(one))
    rows = [[letter.upper(), ", ".join(both), ", ".join(lego)] for letter, (both, lego) in cells.items()]
    return [["Letter", "Included with lexicon", "Requires lego"], *rows]


def _in_short(provider: ProviderInfo) -> str:
    """Return its name, with what people call it if that begins in another way."""
    same = re.sub(r"\W", "", provider.summary.casefold()).startswith(provider.name)
    return provider.name if same else f"{provider.name} ({_escaped(provider.summary)})"


def _programs(_present: Rows) -> Rows:
    """Return the devices that have a destination program of their own."""
    rows = [
        [device.name, device.tried, f"[`{device.program}`](destinations.md#{device.program})", device.limits]
        for device in DEVICES
        if not device.hook
    ]
    return [["Device", "Tested", "`program`", "Limits"], *rows]


def _scripts(_present: Rows) -> Rows:
    """Return the devices that a deploy hook of acme.sh delivers to."""
    rows = [
        [device.name, device.tried, f"`{device.hook}`", _variables(device), _limits(device)]
        for device in DEVICES
        if device.hook
    ]
    return [["Device", "Tested", "`ACMESH_HOOK`", "Variables", "Limits"], *rows]


def _limits(device: Device) -> str:
    return ", ".join(filter(None, (device.limits, device.keys and f"{device.keys.upper()} keys")))


def _variables(device: Device) -> str:
    """Return the required and the commonly used variables; those with a suggested value come last."""
    variables = sorted((*device.needed, *device.usual), key=lambda variable: ":" in variable)
    return ", ".join(f"`{variable}`" for variable in variables)


def _escaped(text: str) -> str:
    return text.replace("|", r"\|")


SECTIONS: Mapping[str, Mapping[str, type[attrs.AttrsInstance]]] = {
    "docs/reference/server-configuration.md": {
        "`common`": Common,
        "`common.api_keys[]`": ApiKey,
        "`common.plugins[]`": Plugin,
        "`issuer.<name>`": IssuerConfig,
        "`issuer.<name>.limits`": Limits,
        "`dns_credentials.<name>`": DnsCredentials,
        "`dns_zones.<zone>`": DnsZone,
        "`ui`": UiConfig,
        "`ui.oidc`": OidcConfig,
        "`ui.oidc.owners[]`": OidcOwner,
        "`acme_server`": AcmeServerConfig,
        "`tls`": TlsConfig,
        "`storage.vault`": VaultConfig,
        "`storage.embedded`": EmbeddedConfig,
    },
    "docs/operations/notifications.md": {"Messages about problems": Receiver},
    "docs/certificates/http-01.md": {"S3 bucket": S3Config},
    "docs/reference/agent-configuration.md": {
        "`common`": CommonSection,
        "`certificate[]`": WantedCertificate,
        "`destinations[]`": Destination,
    },
}
"""The parts of both configuration files, by page and heading."""

TABLES: Mapping[str, Mapping[str, Table]] = {
    **{page: {heading: _keys(one) for heading, one in parts.items()} for page, parts in SECTIONS.items()},
    "docs/reference/command-line.md": {
        "acme-manager-server": _flags(Flags),
        "acme-manager-client": _flags(ClientFlags),
    },
    "docs/reference/dns-providers.md": {
        "Built-in providers": _own_providers,
        "Popular providers": _known_providers,
        "Other providers": _other_providers,
    },
    "docs/deployment/devices.md": {
        "Devices with a destination program": _programs,
        "Devices with an acme.sh deploy hook": _scripts,
    },
    "docs/reference/api-errors.md": {"Types of errors": _errors},
    "docs/reference/audit-events.md": {"Events of the audit log": _events},
    **architecture.TABLES,
}
"""By page, and by the heading above the table."""


def updated(page: str) -> str:
    """Return the text of a page with the tables that it should have."""
    return with_tables((ROOT / page).read_text(encoding="utf-8"), TABLES[page])


if __name__ == "__main__":
    for name in TABLES:
        (ROOT / name).write_text(updated(name), encoding="utf-8")
