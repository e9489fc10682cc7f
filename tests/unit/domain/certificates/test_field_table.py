"""Each setting of a certificate is registered everywhere that docs/internals/common-changes.md lists."""

from __future__ import annotations

import inspect

import attrs

from acme_manager.admin_cli.commands.certificates.certificate import _print_summary, group
from acme_manager.admin_cli.commands.certificates.settings import CLEARABLE_SETTINGS
from acme_manager.admin_cli.declarative.model import CERTIFICATE
from acme_manager.domain.certificates.certificate import CERTIFICATE_FIELDS, CertificateParams, FieldChangeEffect
from acme_manager.domain.limits.sizes import get_field_size_limits
from tests.unit.admin_cli.cli import list_options

SETTINGS = {field.name: field for field in CERTIFICATE_FIELDS if field.change is not FieldChangeEffect.READ_ONLY}
FIRST_RELEASE_SETTINGS = {
    "bundle",
    "csr",
    "days",
    "dns_challenge",
    "domain",
    "http_challenge",
    "issuer",
    "key_type",
    "labels",
    "name",
    "profile",
    "renewal_days",
    "san",
}
SETTINGS_WITH_OWN_LAYOUT = FIRST_RELEASE_SETTINGS | {"reuse_key", "renewal_note"}


def test_every_setting_of_a_request_is_in_the_table():
    instructions = {"move_to", "reason", "revoke"}
    assert attrs.fields_dict(CertificateParams).keys() - instructions == SETTINGS.keys(), "update CERTIFICATE_FIELDS"


def test_every_text_of_a_request_has_a_size_limit():
    texts = {field.name for field in attrs.fields(CertificateParams) if "str" in str(field.type)}
    assert texts == get_field_size_limits(CertificateParams).keys()


def test_web_ui_shows_every_additional_setting():
    without_help = {name for name, field in SETTINGS.items() if not field.help}
    assert without_help == SETTINGS_WITH_OWN_LAYOUT, "set help in CERTIFICATE_FIELDS"


def test_certificate_show_names_every_additional_setting():
    source = inspect.getsource(_print_summary)
    missing = {name for name in SETTINGS.keys() - SETTINGS_WITH_OWN_LAYOUT if f'"{name}"' not in source}
    assert not missing, "add the setting to _print_summary"


def test_apply_has_every_setting_of_a_certificate_with_a_generated_key():
    missing = SETTINGS.keys() - {field.api_key for field in CERTIFICATE.fields}
    assert missing == {"csr", "renewal_note"}, "add the setting to CERTIFICATE"


def test_cli_sets_and_clears_every_optional_setting():
    command = group.commands["update"]
    options = list_options(command)
    negations = {name for parameter in command.params for name in parameter.secondary_opts}
    for name in SETTINGS.keys() - {"domain", "issuer", "key_type", "labels", "name", "renewal_note", "san"}:
        option = name.replace("_", "-")
        assert f"--{option}" in options, "add the setting to setting_options"
        assert option in CLEARABLE_SETTINGS or f"--no-{option}" in negations, "add the setting to CLEARABLE_SETTINGS"
