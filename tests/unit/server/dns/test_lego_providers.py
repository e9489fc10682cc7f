"""Tests lego's provider names, which variables belong to each provider, and `.env` files of the Go original."""

from __future__ import annotations

import json
import platform
import re
import subprocess
import sys
from pathlib import Path

import pytest

from acme_manager.common.config import dotenv
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.dns.lego_providers import (
    collect_provider_variables,
    find_misspelled_cloud_variables,
    load_lego_providers,
    read_propagation_timing,
)
from tests.unit.server.dns import lego

PROBE = """
import json, sys
from lego_bridge import cmd
for name in json.load(sys.stdin):
    said = json.loads(cmd(json.dumps({"action": "configure", "provider": name, "credentials": {}})))
    print(json.dumps([name, said.get("error", "")]), flush=True)
"""
NEEDS_NETWORK = {"azure", "azuredns", "gcloud"}  # these fetch the machine's credentials at setup


def test_there_are_more_than_200_providers_and_no_name_is_used_twice() -> None:
    table = load_lego_providers()
    names = [name for provider in set(table.values()) for name in (provider.name, *provider.aliases)]
    assert len(names) == len(set(names)) == len(table)
    assert len({provider.name for provider in table.values()}) > 200


@pytest.mark.exhaustive
def test_provider_table_matches_lego_names_and_required_variables() -> None:
    names = sorted(set(load_lego_providers()) - NEEDS_NETWORK)
    command = [sys.executable, "-I", "-c", PROBE]
    env = {"HOME": "/nonexistent"}
    done = subprocess.run(command, input=json.dumps(names), env=env, capture_output=True, text=True, check=True)
    errors = dict(map(json.loads, done.stdout.splitlines()))
    assert set(errors) == set(names)
    assert not {name for name, error in errors.items() if "unrecognized" in error}
    missing = {
        name: variables
        for name, error in errors.items()
        for listed in re.findall(r"information are missing: ([A-Z0-9_,]+)", error)
        if (
            variables := [
                variable for variable in listed.split(",") if not load_lego_providers()[name].reads_variable(variable)
            ]
        )
    }
    assert not missing


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        (
            "ovh",
            "OVH_ENDPOINT=ovh-eu\nOVH_APPLICATION_KEY=1234567898765432\n"
            "OVH_APPLICATION_SECRET=b9841238feb177a84330febba8a832089\nOVH_CONSUMER_KEY='256vfsd347245sdfg'\n"
            "VAULT_TOKEN=hvs.secret\nACME_MANAGER_DNS_TIMEOUT=5\n",
            {"OVH_ENDPOINT", "OVH_APPLICATION_KEY", "OVH_APPLICATION_SECRET", "OVH_CONSUMER_KEY"},
        ),
        ("cloudflare", "export CF_DNS_API_TOKEN=x\nCLOUDFLARE_TTL=120\n", {"CF_DNS_API_TOKEN", "CLOUDFLARE_TTL"}),
        ("route53", "AWS_REGION=eu-west-1\nAWS_PROFILE=dns\nOVH_ENDPOINT=x\n", {"AWS_REGION", "AWS_PROFILE"}),
        ("gcloud", "GCE_PROJECT=p\nGCE_SERVICE_ACCOUNT_FILE=/dev/null\n", {"GCE_PROJECT", "GCE_SERVICE_ACCOUNT"}),
        ("azure", 'AZURE_CLIENT_ID="a"\nAZURE_RESOURCE_GROUP=g\n', {"AZURE_CLIENT_ID", "AZURE_RESOURCE_GROUP"}),
        ("gandiv5", "GANDIV5_PERSONAL_ACCESS_TOKEN=t\n# note\n", {"GANDIV5_PERSONAL_ACCESS_TOKEN"}),
        ("yandex", "YANDEX_PDD_TOKEN=t\nYANDEX_CLOUD_IAM_TOKEN=of-another\n", {"YANDEX_PDD_TOKEN"}),
        ("rfc2136", "RFC2136_NAMESERVER=ns\nRFC2136_TSIG_KEY=k\n", {"RFC2136_NAMESERVER", "RFC2136_TSIG_KEY"}),
        ("scaleway", "SCW_SECRET_KEY=s\nSCW_PROJECT_ID=p\n", {"SCW_SECRET_KEY", "SCW_PROJECT_ID"}),
        ("digitalocean", "DO_AUTH_TOKEN=t\nDO_NOT_TRACK=1\n", {"DO_AUTH_TOKEN"}),
    ],
)
def test_a_env_file_of_the_go_original_gives_a_provider_its_own_variables(
    tmp_path: Path, name: str, text: str, expected: set[str]
) -> None:
    (tmp_path / ".env").write_text(text)
    environ = dotenv.merge_environment({"PATH": "/bin", "HOME": "/root"}, dotenv.read_dotenv(tmp_path / ".env"))
    assert set(collect_provider_variables(load_lego_providers()[name], environ)) == expected


@pytest.mark.parametrize(
    ("name", "variable", "hint"),
    [
        ("ovh", "OVH_APPLICATION_KEYS", "did you mean OVH_APPLICATION_KEY?"),
        ("cloudflare", "CF_ZONES", "--dns.show cloudflare' lists the valid variables"),
        ("desec", "DESEC_TOKN_FILE", "did you mean DESEC_TOKEN?"),
    ],
)
def test_unknown_provider_variable_is_reported_with_hint(name: str, variable: str, hint: str) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        collect_provider_variables(load_lego_providers()[name], {variable: "the secret"})
    (error,) = caught.value.validation_errors
    assert error.where == variable
    assert hint in error.message
    assert "the secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "variable"),
    [("route53", "AWS_SECRET_ACCESS_KEY"), ("lightsail", "AWS_ACCESS_KEY_ID"), ("designate", "OS_PASSWORD")],
)
def test_a_file_can_have_the_value_of_every_variable_whichever_library_reads_it(
    tmp_path: Path, name: str, variable: str
) -> None:
    provider = load_lego_providers()[name]
    file = tmp_path / "secret"
    file.write_text("made-up\n")
    assert collect_provider_variables(provider, {f"{variable}_FILE": str(file)}) == {variable: "made-up"}
    assert collect_provider_variables(provider, {f"{variable}_FILE": str(file), variable: "set"}) == {variable: "set"}
    with pytest.raises(ConfigInvalid, match=f"{variable}_FILE.*No such file"):
        collect_provider_variables(provider, {f"{variable}_FILE": str(tmp_path / "missing")})


def test_native_file_variables_are_unchanged() -> None:
    environ = {"AWS_WEB_IDENTITY_TOKEN_FILE": "/token", "AWS_SHARED_CREDENTIALS_FILE": "/credentials"}
    assert collect_provider_variables(load_lego_providers()["route53"], environ) == environ


def test_only_misspelled_cloud_variables_are_reported() -> None:
    others = {"AWS_STS_REGIONAL_ENDPOINTS": "regional", "AWS_ENDPOINT_URL_SQS": "http://sqs", "AWS_PAGER": "less"}
    environ = {"AWS_HOSTED_ZONEID": "Z1", "AWS_REGION": "eu-west-1", **others}
    assert collect_provider_variables(load_lego_providers()["route53"], environ) == environ
    (error,) = find_misspelled_cloud_variables("route53", environ)
    assert (error.where, error.message.rpartition("; ")[2]) == ("AWS_HOSTED_ZONEID", "did you mean AWS_HOSTED_ZONE_ID?")
    assert (
        find_misspelled_cloud_variables("ovh", environ)
        == find_misspelled_cloud_variables("no-such-provider", environ)
        == []
    )


def test_files_have_absolute_names_since_a_plugin_runs_elsewhere() -> None:
    variables = collect_provider_variables(load_lego_providers()["transip"], {"TRANSIP_PRIVATE_KEY_PATH": "key.pem"})
    assert variables == {"TRANSIP_PRIVATE_KEY_PATH": str(Path("key.pem").absolute())}


@pytest.mark.exhaustive
@pytest.mark.skipif(
    (sys.platform, platform.machine()) != ("linux", "x86_64"), reason="reads machine code, which is another here"
)
def test_the_table_has_the_version_and_the_timing_of_the_lego_that_is_installed() -> None:
    table = lego.TABLE.read_text(encoding="utf-8")
    outdated = set(table.splitlines()) - set(lego.updated(table, lego.installed()).splitlines())
    assert not outdated, "run scripts/dns-providers"


def test_a_provider_waits_as_long_as_lego_would() -> None:
    assert read_propagation_timing(load_lego_providers()["namecheap"], {}).timeout == 3600
    changed = read_propagation_timing(
        load_lego_providers()["cloudflare"], {"CF_PROPAGATION_TIMEOUT": "7", "CF_POLLING_INTERVAL": "1"}
    )
    assert (changed.timeout, changed.interval) == (7, 1)
    with pytest.raises(ConfigInvalid, match="OVH_PROPAGATION_TIMEOUT"):
        read_propagation_timing(load_lego_providers()["ovh"], {"OVH_PROPAGATION_TIMEOUT": "soon"})


@pytest.mark.exhaustive
def test_lego_uses_only_the_stable_abi_so_that_one_package_serves_all_pythons() -> None:
    library = lego.installed()
    position = library.index(b"PyModule_Create2\0")  # in the string table of the dynamic symbols
    string_table = library[library.rindex(b"\0\0", 0, position) : library.index(b"\0\0", position)]
    symbols = re.findall(rb"Py\w+", string_table)  # a name may be stored as the end of a longer name
    assert {symbol.decode() for symbol in symbols} == {
        *("PyArg_ParseTuple", "PyBytes_AsString", "PyModule_Create2", "Py_DecRef"),
        *("PyUnicode_AsUTF8String", "PyUnicode_FromString"),
        *("PyArg_ParseTuple_U", "PyInit_lego_bridge"),  # the module's own functions
    }
