"""The allowlist for stored DNS credentials. No provider is run."""

from __future__ import annotations

import json
import re

import pytest

from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams, normalize_dns_credentials
from acme_manager.common.errors import InvalidRequest
from acme_manager.server.cli.dns_commands import build_dns_provider_registry
from tests.fakes.dns import MemoryLookup
from tests.support.expected_errors import raises_invalid_field

GOOGLE_KEY = {"type": "service_account", "token_uri": "https://oauth2.googleapis.com/token"}
VALUES = {
    "GCE_SERVICE_ACCOUNT": json.dumps(GOOGLE_KEY, indent=2),
    "HTTPREQ_ENDPOINT": "https://dns.test",
    "PDNS_API_URL": "https://dns.test",
}


def normalize(provider, fields):
    return normalize_dns_credentials(DnsCredentialsParams(provider=provider, zones=("a.test",), fields=fields), None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("provider", DNS_PROVIDER_FORMS)
def test_form_requires_its_secrets_and_accepts_no_other_variable(provider):
    fields = DNS_PROVIDER_FORMS[provider].fields
    values = {field.name: VALUES.get(field.name, "abcd") for field in fields if field.required}
    variables = normalize(provider, values).fields
    known_variables = set()
    for source in build_dns_provider_registry().sources:
        for info in source.list_providers():
            if info.name == provider and variables.keys() <= set(info.variables):
                known_variables.update(info.variables)
                source.create_provider(provider, variables, MemoryLookup({}))
    assert known_variables

    assert any(field.secret and field.required for field in fields)
    for field in fields:
        assert not re.search("FILE|PATH|DIR", field.name)
        assert field.address or not re.search("URL|ENDPOINT|SERVER|HOST|REGION", field.name)
    for name in values:
        with pytest.raises(InvalidRequest, match="is required"):
            normalize(provider, values | {name: " "})
    for name in {"PATH", *known_variables, *(f"{name}_FILE" for name in variables)} - variables.keys():
        with pytest.raises(InvalidRequest, match="is not a field"):
            normalize(provider, values | {name: "value"})


@pytest.mark.parametrize("provider", ["exec", "acmedns", "acmesh", "lego", ""])
def test_providers_that_need_programs_or_files_are_refused(provider):
    with raises_invalid_field("provider"):
        normalize(provider, {})


@pytest.mark.parametrize("change", [{"type": "external_account"}, {"token_uri": "https://a.test"}, {"TYPE": "other"}])
def test_google_credentials_must_be_a_service_account_key(change):
    with pytest.raises(InvalidRequest, match="JSON key file"):
        normalize("gcloud", {"GCE_SERVICE_ACCOUNT": json.dumps(GOOGLE_KEY | change)})
