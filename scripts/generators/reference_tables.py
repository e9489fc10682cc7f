"""Updates the manual's tables of configuration keys, errors, audit events, DNS providers and devices from the code.

`python -m scripts.generators.reference_tables` rewrites the tables. The descriptions of keys are written in the pages,
and are kept.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.agent.config.model import (
    CertificateExport,
    CommonSection,
    ConfiguredCertificate,
    Destination,
    TrustExport,
)
from acme_manager.common.cli.goflags import format_flag_value
from acme_manager.common.config.backup import BackupConfig
from acme_manager.common.config.embedded import KubernetesConfig
from acme_manager.common.config.flag_types import FlagType
from acme_manager.common.config.http_stores import S3Config
from acme_manager.common.config.model import (
    AcmeServerConfig,
    ApiKey,
    CommonConfig,
    DnsCredentials,
    DnsZone,
    EmbeddedConfig,
    IssuerConfig,
    NotificationReceiver,
    Plugin,
    TlsConfig,
    VaultConfig,
)
from acme_manager.common.config.schema import list_section_keys
from acme_manager.common.config.ui import OidcConfig, UiConfig
from acme_manager.common.plugin_runner import PluginMetrics, PluginRunner
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.access.session import OidcOwner
from acme_manager.domain.audit.actions import AUDIT_ACTIONS
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.providers import SUPPORT_TIER_LABELS, DnsProviderInfo
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.sources.acmesh import AcmeShProviderSource
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from acme_manager.server.dns.sources.lego import LegoProviderSource
from acme_manager.server.dns.sources.lexicon import LexiconProviderSource, load_lexicon_providers
from acme_manager.server.dns.sources.shipped import ShippedPluginSource
from acme_manager.server.http_server.responses.problem_kinds import ALL_PROBLEM_KINDS
from scripts.generators import acme_client_table, ansible_tables, architecture, storage_tables, target_tables
from scripts.support.markdown_pages import ROOT, Rows, Table, escape_cell, with_tables

_DURATION = re.compile(r"([0-9.]+[a-z]+)+")
_USUAL_TTL_SECONDS = 120
_LIBRARIES = ("lego", "lexicon")
POPULAR_PROVIDERS = {
    *("alidns", "azuredns", "desec", "digitalocean", "dnsimple", "duckdns", "exoscale", "gandiv5", "gcloud", "godaddy"),
    *("hetzner", "infoblox", "infomaniak", "inwx", "ionos", "linode", "namecheap", "netcup", "ovh", "porkbun"),
    *("route53", "scaleway", "tencentcloud", "transip", "vultr"),
}
"""The providers of libraries whose variables are in the manual: those that most people have."""
MISSING_DESCRIPTION = "?"
"""The placeholder for the description of a new key, which a developer must replace."""


def _make_config_table_builder(section: type[attrs.AttrsInstance]) -> Table:
    """Return the table builder for a section's keys. The page's text stays where the code has no default to show."""

    def build_rows(present: Rows) -> Rows:
        head = present[0]
        rows_by_key = {row[0]: row for row in present[1:]}
        column = head.index("Default")
        fields = attrs.fields_dict(section)
        new_rows = [
            list(rows_by_key.get(f"`{name}`", [f"`{name}`", *[MISSING_DESCRIPTION] * (len(head) - 1)]))
            for name in list_section_keys(section)
        ]
        for name, row in zip(list_section_keys(section), new_rows, strict=True):
            row[column] = _format_default_value(fields[name], row[column])
        return [head, *new_rows]

    return build_rows


def _format_default_value(field: attrs.Attribute[Any], documented_default: str) -> str:
    match field.default:
        case attrs.NOTHING:
            return "required"
        case bool() as value:
            return str(value).lower()
        case int() | float() as value:
            return (
                format_flag_value(FlagType.DURATION, value)
                if _DURATION.fullmatch(documented_default.strip("`"))
                else f"{value:g}"
            )
        case str() | Path() as value if value not in {"", "none"}:
            return f"`{value}`"
        case _:
            return "" if documented_default == MISSING_DESCRIPTION else documented_default


def _build_error_rows(_present: Rows) -> Rows:
    kinds = sorted(ALL_PROBLEM_KINDS, key=lambda kind: (kind.status, kind.slug))
    rows = [[str(kind.status), f"`{kind.slug}`", kind.title] for kind in kinds]
    return [["Status", "Type", "Meaning"], *rows]


def _build_audit_event_rows(_present: Rows) -> Rows:
    rows = [[f"`{name}`", event.label, event.object, event.detail] for name, event in AUDIT_ACTIONS.items()]
    return [["`action`", "Meaning", "`object`", "`detail`"], *rows]


def _list_dns_providers() -> list[DnsProviderInfo]:
    """Return every provider without its other names, by title, as if both libraries were installed."""
    runner = PluginRunner(PluginMetrics(CollectorRegistry()), SystemClock())
    libraries = (LegoProviderSource(runner, installed=True), LexiconProviderSource(runner, installed=True))
    providers = DnsProviderRegistry(
        (BuiltInProviderSource(), ShippedPluginSource(runner), AcmeShProviderSource(runner), *libraries)
    ).list_providers()
    return sorted(
        (provider for provider in providers if not provider.same_as), key=lambda provider: provider.summary.casefold()
    )


def _build_builtin_provider_rows(_present: Rows) -> Rows:
    rows = [
        [
            provider.summary,
            f"[`{provider.name}`](#{provider.name})",
            SUPPORT_TIER_LABELS[provider.tier],
        ]
        for provider in _list_dns_providers()
        if provider.source not in _LIBRARIES
    ]
    return [["Provider", "`dns_challenge`", "Test status"], *rows]


def _build_popular_provider_rows(_present: Rows) -> Rows:
    rows = [
        [
            provider.summary,
            f"`{provider.name}`",
            ", ".join(f"`{name}`" for name in _list_usual_variables(provider.name)),
        ]
        for provider in _list_dns_providers()
        if provider.name in POPULAR_PROVIDERS
    ]
    return [["Provider", "`dns_challenge`", "Usual variables"], *rows]


def _list_usual_variables(name: str) -> Iterable[str]:
    """Return the first variable for each option that lexicon needs: most people set no others."""
    options = load_lexicon_providers()[name].options
    variables: dict[str, str] = {}
    for option in [option for option in options if option.needed] or options:
        variables.setdefault(option.name, option.variable)
    return variables.values()


def _build_other_provider_rows(_present: Rows) -> Rows:
    """Return a row for each letter: lego's providers, and the providers that only lexicon has."""
    cells: dict[str, tuple[list[str], list[str]]] = {}
    for provider in sorted(_list_dns_providers(), key=lambda provider: provider.name):
        if provider.source in _LIBRARIES and provider.name not in POPULAR_PROVIDERS:
            cells.setdefault(provider.name[0], ([], []))[provider.source == "lexicon"].append(
                _format_provider_label(provider)
            )
    rows = [[letter.upper(), ", ".join(lego), ", ".join(lexicon)] for letter, (lego, lexicon) in cells.items()]
    return [["Letter", "From lego", "From lexicon"], *rows]


def _build_default_ttl_rows(_present: Rows) -> Rows:
    """Return lego's providers by their default TTL, except for the usual TTL."""
    labels_by_ttl: dict[int, list[str]] = {}
    for name in sorted(provider.name for provider in _list_dns_providers() if provider.source == "lego"):
        spec = load_lego_providers()[name]
        if spec.default_ttl != _USUAL_TTL_SECONDS:
            labels_by_ttl.setdefault(spec.default_ttl, []).append(f"{name}\\*" if spec.min_ttl else name)
    rows = [
        [f"{ttl:,}" if ttl else "Not configurable", ", ".join(labels)] for ttl, labels in sorted(labels_by_ttl.items())
    ]
    return [["TTL in seconds", "Providers"], *rows]


def _format_provider_label(provider: DnsProviderInfo) -> str:
    """Return the provider's name, plus its display name if that starts differently."""
    same = re.sub(r"\W", "", provider.summary.casefold()).startswith(provider.name)
    return provider.name if same else f"{provider.name} ({escape_cell(provider.summary)})"


SECTIONS: Mapping[str, Mapping[str, type[attrs.AttrsInstance]]] = {
    "docs/reference/server-configuration.md": {
        "`common`": CommonConfig,
        "`common.api_keys[]`": ApiKey,
        "`common.notifications[]`": NotificationReceiver,
        "`common.plugins[]`": Plugin,
        "`issuer.<name>`": IssuerConfig,
        "`issuer.<name>.limits`": CaRateLimits,
        "`dns_credentials.<name>`": DnsCredentials,
        "`dns_zones.<zone>`": DnsZone,
        "`ui`": UiConfig,
        "`ui.oidc`": OidcConfig,
        "`ui.oidc.owners[]`": OidcOwner,
        "`acme_server`": AcmeServerConfig,
        "`tls`": TlsConfig,
        "`backup`": BackupConfig,
        "`storage.vault`": VaultConfig,
        "`storage.embedded`": EmbeddedConfig,
        "`storage.embedded.kubernetes`": KubernetesConfig,
    },
    "docs/certificates/http-01.md": {"S3 bucket": S3Config},
    "docs/reference/agent-configuration.md": {
        "`common`": CommonSection,
        "`certificate[]`": ConfiguredCertificate,
        "`certificate[].exports[]`": CertificateExport,
        "`trust_exports[]`": TrustExport,
        "`destinations[]`": Destination,
    },
}
"""The parts of both configuration files, by page and heading."""

TABLES: Mapping[str, Mapping[str, Table]] = {
    **{
        page: {heading: _make_config_table_builder(section) for heading, section in parts.items()}
        for page, parts in SECTIONS.items()
    },
    "docs/reference/dns-providers.md": {
        "Built-in providers": _build_builtin_provider_rows,
        "Popular providers": _build_popular_provider_rows,
        "Other providers": _build_other_provider_rows,
        "Default TTLs": _build_default_ttl_rows,
    },
    "docs/reference/api.md": {"Error types": _build_error_rows},
    "docs/reference/audit-events.md": {"Events": _build_audit_event_rows},
    **acme_client_table.TABLES,
    **ansible_tables.TABLES,
    **architecture.TABLES,
    **storage_tables.TABLES,
    **target_tables.TABLES,
}
"""By page, and by the heading above the table."""


def render_updated_page(page: str) -> str:
    """Return the text of a page with current tables."""
    return with_tables((ROOT / page).read_text(encoding="utf-8"), TABLES[page])


if __name__ == "__main__":
    for name in TABLES:
        (ROOT / name).write_text(render_updated_page(name), encoding="utf-8")
