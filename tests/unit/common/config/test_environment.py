from __future__ import annotations

from pathlib import Path

import attrs
import pytest

from acme_manager.common.config.dns_environment import read_dns_config
from acme_manager.common.config.environment import (
    validate_lego_ca_certificates,
    with_vault_address,
    with_vault_variables,
)
from acme_manager.common.config.model import DnsConfig, VaultConfig
from acme_manager.common.errors import ValidationError
from tests.support.tls import server_files

VAULT = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="e", certificate_prefix="c")
PEM = "-----BEGIN CERTIFICATE-----\n"


def dns(environ: dict[str, str]) -> DnsConfig:
    errors: list[ValidationError] = []
    config = read_dns_config(environ, errors)
    assert errors == []
    return config


def validation_errors(environ: dict[str, str]) -> dict[str, str]:
    errors: list[ValidationError] = []
    read_dns_config(environ, errors)
    return {error.where: error.message for error in errors}


def test_without_variables_everything_has_its_default() -> None:
    assert dns({}) == DnsConfig()


def test_empty_variable_counts_as_unset() -> None:
    assert dns({"ACME_MANAGER_DNS_TIMEOUT": "", "ACME_MANAGER_DNS_RESOLVERS": " "}) == DnsConfig()


def test_the_guide_s_variables_are_read() -> None:
    config = dns(
        {
            "ACME_MANAGER_DNS_RESOLVERS": "8.8.8.8:53,1.1.1.1:53",
            "ACME_MANAGER_DNS_TIMEOUT": "10",
            "ACME_MANAGER_DNS_PROPAGATIONWAIT": "120",
        }
    )
    assert config == DnsConfig(resolvers=(("8.8.8.8", 53), ("1.1.1.1", 53)), timeout=10, propagation_wait=120)


@pytest.mark.parametrize(
    ("text", "server"),
    [
        ("192.0.2.1", ("192.0.2.1", 53)),
        ("192.0.2.1:5353", ("192.0.2.1", 5353)),
        (" 192.0.2.1 ,", ("192.0.2.1", 53)),
        ("2001:db8::1", ("2001:db8::1", 53)),
        ("[2001:db8::1]", ("2001:db8::1", 53)),
        ("[2001:db8::1]:5353", ("2001:db8::1", 5353)),
    ],
)
def test_resolver_port_defaults_to_53(text: str, server: tuple[str, int]) -> None:
    assert dns({"ACME_MANAGER_DNS_RESOLVERS": text}).resolvers == (server,)


def test_the_switches_are_read() -> None:
    config = dns(
        {
            "ACME_MANAGER_DNS_PROPAGATIONDISABLEANS": "true",
            "ACME_MANAGER_DNS_PROPAGATIONRNS": "1",
            "LEGO_DISABLE_CNAME_SUPPORT": "T",
            "ACME_MANAGER_DNS_AUTHORITATIVE_PORT": "5353",
        }
    )
    assert config == DnsConfig(ask_authoritative=False, ask_resolvers=True, follow_cname=False, authoritative_port=5353)


def test_a_value_may_be_in_a_file_but_the_variable_itself_wins(tmp_path: Path) -> None:
    file = tmp_path / "timeout"
    file.write_text("7\n")
    assert dns({"ACME_MANAGER_DNS_TIMEOUT_FILE": str(file)}).timeout == 7
    assert dns({"ACME_MANAGER_DNS_TIMEOUT_FILE": str(file), "ACME_MANAGER_DNS_TIMEOUT": "8"}).timeout == 8


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("ACME_MANAGER_DNS_RESOLVERS", "dns.example:53", "must be an IP address"),
        ("ACME_MANAGER_DNS_RESOLVERS", "192.0.2.1:0", "must be an IP address with an optional port"),
        ("ACME_MANAGER_DNS_RESOLVERS", "192.0.2.1:99999", "must be an IP address with an optional port"),
        ("ACME_MANAGER_DNS_TIMEOUT", "10s", "a number of seconds without a unit"),
        ("ACME_MANAGER_DNS_TIMEOUT", "0", "between 1 and 300"),
        ("ACME_MANAGER_DNS_TIMEOUT_FILE", "/nonexistent", "specifies a file that can't be read"),
        ("ACME_MANAGER_DNS_PROPAGATIONWAIT", "3601", "between 0 and 3600"),
        ("ACME_MANAGER_DNS_PROPAGATIONDISABLEANS", "sure", "true or false"),
        ("ACME_MANAGER_DNS_PROPAGATIONRNS", "2", "true or false"),
        ("ACME_MANAGER_DNS_AUTHORITATIVE_PORT", "dns", "between 1 and 65535"),
        ("LEGO_DISABLE_CNAME_SUPPORT", "maybe", "true or false"),
    ],
)
def test_unparsable_value_is_an_error_and_not_a_silent_default(name: str, value: str, remedy: str) -> None:
    errors = validation_errors({name: value})
    assert list(errors) == [name]
    assert remedy in errors[name]


def test_unloadable_issuer_roots_are_errors(tmp_path: Path) -> None:
    (tmp_path / "empty.pem").touch()
    good = server_files(tmp_path).ca
    errors = list(validate_lego_ca_certificates({"LEGO_CA_CERTIFICATES": f"{good}:{tmp_path}/empty.pem:/nowhere"}))
    assert [error.where for error in errors] == ["LEGO_CA_CERTIFICATES"] * 2
    assert "empty.pem' is empty" in errors[0].message
    assert "'/nowhere' can't be read: No such file" in errors[1].message


@pytest.mark.parametrize("switch", ["ACME_MANAGER_DNS_PROPAGATIONDISABLEANS", "ACME_MANAGER_DNS_PROPAGATIONRNS"])
def test_a_fixed_wait_excludes_the_switches_of_the_checks(switch: str) -> None:
    errors = validation_errors({"ACME_MANAGER_DNS_PROPAGATIONWAIT": "5", switch: "true"})
    assert "replaces the DNS propagation check" in errors["ACME_MANAGER_DNS_PROPAGATIONWAIT"]
    assert dns({"ACME_MANAGER_DNS_PROPAGATIONWAIT": "0", switch: "true"}).propagation_wait == 0


def test_vault_s_own_variables_are_read_and_the_file_wins(tmp_path: Path) -> None:
    ours, theirs = tmp_path / "ours.pem", tmp_path / "theirs.pem"
    for path in (ours, theirs):
        path.write_text(PEM)
    errors: list[ValidationError] = []
    environ = {"VAULT_NAMESPACE": "/team/", "VAULT_CACERT": str(theirs)}
    read = with_vault_variables(VAULT, environ, errors, [])
    assert (read.namespace, read.ca_file) == ("team", theirs)
    configured = VaultConfig(
        url="https://v", role_id="r", secret_id="s", secret_engine="e", certificate_prefix="c", ca_file=ours
    )
    assert with_vault_variables(configured, environ, errors, []).ca_file == ours
    assert with_vault_variables(VAULT, {}, errors, []) == VAULT
    environ |= {"BAO_NAMESPACE": "other", "BAO_CACERT": ""}
    assert with_vault_variables(VAULT, environ, errors, []) == attrs.evolve(VAULT, namespace="other")
    assert errors == []


def test_vault_s_address_is_used_if_the_file_has_none() -> None:
    environ = {"VAULT_ADDR": "https://v", "BAO_ADDR": "https://b"}
    assert with_vault_address({"role_id": "r"}, environ) == {"role_id": "r", "url": "https://b"}
    assert with_vault_address({"url": "https://own"}, environ) == {"url": "https://own"}
    assert with_vault_address({}, {"VAULT_ADDR": "https://v"}) == {"url": "https://v"}
    assert with_vault_address({}, {**environ, "BAO_ADDR": ""}) == {}


def test_invalid_vault_variables_are_errors() -> None:
    errors: list[ValidationError] = []
    invalid = {"CACERT": "/nonexistent", "NAMESPACE": "\u201cteam\u201d"}
    with_vault_variables(VAULT, {f"VAULT_{name}": value for name, value in invalid.items()}, errors, [])
    assert [error.where for error in errors] == ["VAULT_CACERT", "VAULT_NAMESPACE"]
    warnings: list[ValidationError] = []
    with_vault_variables(VAULT, {f"BAO_{name}": value for name, value in invalid.items()}, [], warnings)
    assert [error.where for error in warnings] == ["BAO_CACERT", "BAO_NAMESPACE"]
