"""Turns the answers to `init` into the stored issuers and DNS credentials that the web UI creates."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from acme_manager.common.cli.prompts import SettingPrompter, parse_flag_value, prompt_until_valid
from acme_manager.common.config.dns_provider_forms import DnsProviderField, DnsProviderForm
from acme_manager.common.config.model import normalize_zone_name
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    check_field_value,
    normalize_dns_credentials,
)
from acme_manager.common.config.stored_issuer import IssuerParams, normalize_issuer
from acme_manager.common.errors import ConfigInvalid, InvalidRequest
from acme_manager.common.portable.pki_blocks import EncodedPkiFile
from acme_manager.common.util.files import read_text_file
from acme_manager.server.cli.installation.init_dns_provider import SelectedDnsProvider
from acme_manager.server.dns.registry import validate_new_credentials
from acme_manager.server.services.issuer_settings.record import IssuerSettingsRecord

_ZONES_QUESTION = "DNS zones that these credentials can change, such as example.com (separate with spaces)"


def ask_dns_credentials(
    provider: SelectedDnsProvider, form: DnsProviderForm, dialogue: SettingPrompter
) -> DnsCredentialsParams:
    """Ask for the fields of a provider's form until the provider accepts them, and then for the zones."""
    print(f"\n{form.permissions}")
    while True:
        fields = {field.name: _ask_field(field, dialogue) for field in form.fields}
        try:
            validate_new_credentials(form.name, fields)
            provider.validate_variables(fields)
            break
        except (ConfigInvalid, InvalidRequest) as error:
            print(*error.validation_errors, sep="\n")
            dialogue = SettingPrompter(is_interactive=True)  # the wrong value may be from the environment

    def parse_zones(text: str) -> DnsCredentialsParams:
        zones = tuple(map(normalize_zone_name, text.replace(",", " ").split()))
        return normalize_dns_credentials(DnsCredentialsParams(provider=form.name, zones=zones, fields=fields), None)

    return prompt_until_valid("zones", _ZONES_QUESTION, parse_zones)


def _ask_field(field: DnsProviderField, dialogue: SettingPrompter) -> str:
    parse = partial(_parse_field, field)
    if field.multiline and not dialogue.variables.get(field.name):
        question = f"{field.label}: the path of the file"
        return prompt_until_valid("file", question, lambda path: parse(read_text_file(Path(path).expanduser())))
    question = f"{field.label} ({field.name}). {field.hint or ', '.join(field.choices)}".rstrip(". ")
    return dialogue.ask_setting(field.name, question, parse, default=field.default or None)


def _parse_field(field: DnsProviderField, text: str) -> str:
    value = text.strip()
    check_field_value(field, value)
    return value


def build_initial_entries(
    issuers: Mapping[str, Mapping[str, Any]], credentials: DnsCredentialsParams | None
) -> IssuerSettingsRecord:
    """Return the entries for issuers with the settings of `config.yml`. Raises InvalidRequest and OSError."""
    return IssuerSettingsRecord(
        issuers={name: _build_issuer(settings) for name, settings in issuers.items()},
        dns_credentials={f"{credentials.provider}-dns": credentials} if credentials else {},
        default_issuer=next(iter(issuers)),  # or else a later issuer in config.yml would become the default
    )


def _build_issuer(settings: Mapping[str, Any]) -> IssuerParams:
    fields = {key: value for key, value in settings.items() if key != "eab"}  # follows from `kid`
    if "ca_bundle" in fields:
        fields["ca_bundle"] = parse_flag_value("--ca-bundle", _read_ca_bundle, fields["ca_bundle"])
    return normalize_issuer(IssuerParams(**fields), None)


def _read_ca_bundle(path: str) -> str:
    return "".join(EncodedPkiFile(Path(path).read_bytes(), name=path).require_pem_blocks("CERTIFICATE"))
