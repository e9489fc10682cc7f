"""Tests the mapping of lego's variables to lexicon's options."""

from __future__ import annotations

from base64 import b64encode
from importlib.util import find_spec
from pathlib import Path

import pytest

from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.dns.lego_providers import load_lego_providers
from acme_manager.server.dns.sources.lexicon import LexiconProviderSpec, load_lexicon_providers

SPEC = find_spec("lexicon")
assert SPEC
PROVIDERS = Path(SPEC.origin or "").parent / "_private" / "providers"
MAIN = [spec for name, spec in load_lexicon_providers().items() if name == spec.name]


@pytest.mark.exhaustive
@pytest.mark.parametrize("spec", MAIN, ids=lambda spec: spec.name)
def test_mapped_provider_options_and_variables_exist(spec: LexiconProviderSpec) -> None:
    text = (PROVIDERS / f"{spec.lexicon}.py").read_text()
    option_names = {
        *(option.name for option in spec.options),
        *(option.more for option in spec.options),
        *spec.fixed,
    } - {""}
    option_names |= {name.removeprefix(f"LEXICON_{spec.lexicon.upper()}_").lower() for name in spec.own}
    assert {
        name for name in option_names if f"--{name}" not in text and f"--{name.replace('_', '-')}" not in text
    } == set()
    lego = load_lego_providers().get(spec.name)
    if lego is None:
        assert spec.name == "dnspod" or not spec.options
    else:
        assert all(lego.reads_variable(option.variable) for option in spec.options)


@pytest.mark.parametrize(
    ("name", "environ", "expected"),
    [
        ("digitalocean", {"DO_AUTH_TOKEN": "t", "DO_TTL": "30"}, {"DIGITALOCEAN_AUTH_TOKEN": "t", "TTL": "30"}),
        ("scaleway", {"SCW_SECRET_KEY": "k", "SCW_TTL": "90"}, {"SCALEWAY_AUTH_SECRET_KEY": "k", "TTL": "90"}),
        ("gandiv5", {"GANDIV5_API_KEY": "k", "GANDIV5_TTL": "60"},
         {"GANDI_AUTH_TOKEN": "k", "GANDI_API_PROTOCOL": "rest", "TTL": "300"}),
        ("ns1", {"NS1_API_KEY": "k", "NS1_HTTP_TIMEOUT": "9"}, {"NSONE_AUTH_TOKEN": "k", "TTL": "120"}),
        ("dnspod", {"DNSPOD_API_KEY": "12, 34"}, {"DNSPOD_AUTH_USERNAME": "12", "DNSPOD_AUTH_TOKEN": "34"}),
        ("hover", {"LEXICON_HOVER_AUTH_USERNAME": "u"}, {"HOVER_AUTH_USERNAME": "u"}),
        ("azure", {"AZURE_CLIENT_ID": "1", "AZURE_CLIENT_SECRET": "2", "AZURE_TENANT_ID": "3",
                   "AZURE_SUBSCRIPTION_ID": "4", "AZURE_RESOURCE_GROUP": "5"},
         {"AZURE_AUTH_CLIENT_ID": "1", "AZURE_AUTH_CLIENT_SECRET": "2", "AZURE_AUTH_TENANT_ID": "3",
          "AZURE_AUTH_SUBSCRIPTION_ID": "4", "AZURE_RESOURCE_GROUP": "5", "TTL": "60"}),
    ],
)  # fmt: skip
def test_variables_become_options(name: str, environ: dict[str, str], expected: dict[str, str]) -> None:
    spec = load_lexicon_providers()[name]
    environment = spec.build_environment({**environ, "HOME": "/root", "VAULT_TOKEN": "secret"})
    assert environment == {
        "LEXICON_PROVIDER": spec.lexicon,
        **{f"LEXICON_{key}": value for key, value in expected.items()},
    }


def test_the_content_of_a_file_is_handed_over_where_lexicon_wants_content(tmp_path: Path) -> None:
    (tmp_path / "key.json").write_text('{"type": "service_account"}')
    environment = load_lexicon_providers()["gcloud"].build_environment(
        {"GCE_SERVICE_ACCOUNT_FILE": str(tmp_path / "key.json")}
    )
    content = b64encode(b'{"type": "service_account"}').decode()
    assert environment["LEXICON_GOOGLECLOUDDNS_AUTH_SERVICE_ACCOUNT_INFO"] == f"base64::{content}"


def test_missing_and_unsupported_variables_are_reported() -> None:
    ovh = {"OVH_ENDPOINT": "ovh-eu", "OVH_APPLICATION_KEY": "a", "OVH_APPLICATION_SECRET": "b"}
    with pytest.raises(ConfigInvalid, match="OVH_CONSUMER_KEY: is not set"):
        load_lexicon_providers()["ovh"].build_environment(ovh)
    with pytest.raises(ConfigInvalid, match=r"OVH_CLIENT_ID: is supported only by lego, .*lego\.lock"):
        load_lexicon_providers()["ovh"].build_environment({**ovh, "OVH_CONSUMER_KEY": "c", "OVH_CLIENT_ID": "d"})
    with pytest.raises(ConfigInvalid, match="LEXICON_HOVER_AUTH_USERNAME: is not set"):
        load_lexicon_providers()["hover"].build_environment({})
