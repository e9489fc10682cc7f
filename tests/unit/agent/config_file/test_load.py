"""Loading `client-config.yml`: files of the Go agent load unchanged, and errors name the location and the fix."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from acme_manager.agent.config.model import AgentConfig, CertificateFileFormat, CommonSection, KeyRenewal
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.common.errors import ConfigInvalid

GOS = """
common:
  cert_days: 90
  cert_days_renewal: "20-30"
  certificate_backup: true
  certificate_deploy: true
  certificate_dir: "/etc/ssl/certificates/"
  certificate_dir_perm: 0700
  certificate_file_perm: 0640
  certificate_keyfile_perm: 0600
  certificate_file_ext: ".pem"
  certificate_keyfile_ext: ".key"
  certificate_ca_file_ext: ".ca.pem"
  certificate_timeout: 270
  cmd_enabled: true
  pre_cmd_run: "/usr/bin/systemctl is-active nginx"
  pre_cmd_timeout: 30
  post_cmd_run: "/usr/bin/systemctl reload nginx"
  post_cmd_timeout: 0
  revoke_on_update: false
  revoke_on_delete: true
  delay_before_delete: 1w
  http_client_retry_max: 3
  http_client_retry_wait_min: 1
  http_client_retry_wait_max: 10
  http_client_retry_status_code: [429, 500, 502, 503, 504]
certificate:
  - domain: testfgx01.example.com
    issuer: letsencrypt
    bundle: false
    san: www.example.com,api.example.com
    days: 30
    renewal_days: "10-20"
    dns_challenge: ns1
    labels: environment=production,team=web
    key_type: RSA2048
    profile: shortlived
  - domain: "*.example.com"
    issuer: letsencrypt
  - domain: testfgx01.example.com
    issuer: letsencrypt
    name: second
    http_challenge: kvring
storage:
  vault:
    role_id: a-role
    secret_id: a-secret
    url: http://localhost:8200
    secret_engine: secret
    certificate_prefix: client
    mount_path: approle
    retry_max: 3
    retry_wait_min: 1
    retry_wait_max: 10
"""


def read(tmp_path: Path, text: str | dict[str, Any]) -> AgentConfig:
    path = tmp_path / "client-config.yml"
    path.write_text(text if isinstance(text, str) else yaml.safe_dump(text))
    return load_agent_config(path, {}).config


def validation_errors(tmp_path: Path, content: dict[str, Any]) -> dict[str, str]:
    with pytest.raises(ConfigInvalid) as caught:
        read(tmp_path, content)
    return {error.where: error.message for error in caught.value.validation_errors}


def test_config_of_the_go_implementation_keeps_its_meaning(tmp_path: Path) -> None:
    config = read(tmp_path, GOS)
    common = config.common
    assert (common.certificate_dir, common.certificate_file_perm) == (Path("/etc/ssl/certificates"), 0o640)
    assert (common.delay_before_delete, common.post_cmd_timeout) == (7 * 86400.0, 60.0)
    assert list(config.certificates_by_identity) == [
        "letsencrypt/testfgx01.example.com",
        "letsencrypt/*.example.com",
        "second",
    ]
    assert config.certificates[0].key_type == "RSA2048"
    assert config.vault is not None


def test_an_empty_file_has_the_defaults(tmp_path: Path) -> None:
    assert read(tmp_path, "") == AgentConfig(common=CommonSection())


def test_missing_file_error_names_the_flag(tmp_path: Path) -> None:
    with pytest.raises(ConfigInvalid, match=r"No such file or directory; set the path with --client\.config-path"):
        load_agent_config(tmp_path / "nope.yml", {})


def test_keys_added_since_the_go_implementation_are_read(tmp_path: Path) -> None:
    (certificate,) = read(
        tmp_path,
        {
            "certificate": [
                {"domain": "EXAMPLE.com", "issuer": "ca", "formats": ["jks", "der"], "key_renewal": "renew"},
            ]
        },
    ).certificates
    assert (certificate.domain, certificate.formats, certificate.key_renewal) == (
        "example.com",
        (CertificateFileFormat.JKS, CertificateFileFormat.DER),
        KeyRenewal.RENEW,
    )


def test_pasted_domain_names_are_normalized(tmp_path: Path) -> None:
    san = "“www.example.com.; shop.example.com\nhttps://example.org/”"
    path = tmp_path / "client-config.yml"
    path.write_text(yaml.safe_dump({"certificate": [{"domain": "“https://Example.com/“", "issuer": "ca", "san": san}]}))
    loaded = load_agent_config(path, {})
    (certificate,) = loaded.config.certificates
    assert (certificate.domain, certificate.san) == ("example.com", "www.example.com,shop.example.com,example.org")
    assert loaded.invalid_settings == ()


def test_unknown_key_is_invalid_with_a_suggestion(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text(
        "common:\n  certificate_dirr: /x\ncertificate:\n- {domain: a.example, issuer: ca, sann: b}\nmore: 1\n"
    )
    errors = {error.where: error.message for error in load_agent_config(path, {}).invalid_settings}
    assert set(errors) == {"common.certificate_dirr", "certificate[0].sann", "more"}
    assert "did you mean 'certificate_dir'? (line 2)" in errors["common.certificate_dirr"]


def test_missing_key_error_points_to_a_similar_key(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text("common: {more: 1}\ncertificate: [{domain: a.example, isuer: ca}]\n")
    with pytest.raises(ConfigInvalid) as refused:
        load_agent_config(path, {})
    messages = {error.where: error.message for error in refused.value.validation_errors}
    assert set(messages) == {"certificate[0].issuer", "certificate[0].isuer"}
    assert "did you mean 'issuer'?" in messages["certificate[0].isuer"]


def test_misplaced_key_error_names_the_correct_section(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text(
        "cmd_enabled: true\ncommon: {group: www-data}\n"
        "certificate: [{domain: a.example.com, issuer: le, certificate_keyfile_perm: 0640}]\n"
    )

    assert {warning.where: warning.message for warning in load_agent_config(path, {}).invalid_settings} == {
        "cmd_enabled": "unknown key here; it belongs in 'common' (line 1)",
        "common.group": "unknown key here; it belongs in 'certificate' (line 2)",
        "certificate[0].certificate_keyfile_perm": "unknown key here; it belongs in 'common' (line 3)",
    }


def test_user_defined_keys_are_valid(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text(
        "x-web: &web {issuer: ca, x-owner: the web team}\n"
        "common: {}\n"
        "certificate: [{<<: *web, domain: a.example}]\n"
        "certificates: []\n"
    )
    loaded = load_agent_config(path, {})
    assert [certificate.issuer for certificate in loaded.config.certificates] == ["ca"]
    assert [warning.where for warning in loaded.invalid_settings] == ["certificates"]


@pytest.mark.parametrize(("text", "ended"), [("common:\n", True), ("common:", False), ("", False)])
def test_missing_final_newline_is_detected(tmp_path: Path, text: str, ended: bool) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text(text)
    assert load_agent_config(path, {}).ended is ended


def test_all_errors_are_reported_together(tmp_path: Path) -> None:
    errors = validation_errors(
        tmp_path,
        {
            "common": {
                "certificate_deploy": True,
                "certificate_backup": True,
                "certificate_dir_perm": "9",
                "cmd_enabled": "perhaps",
                "delay_before_delete": "-1.5h",
                "http_client_retry_status_code": [200],
            },
            "certificate": [
                {"domain": "a b", "issuer": "ca/x", "name": "../x", "key_type": "dsa", "labels": "__a=b"},
                {"issuer": "ca", "formats": ["zip"], "key_renewal": "often", "check": "nowhere", "days": -1},
            ],
        },
    )
    assert set(errors) == {
        "common.certificate_dir_perm",
        "common.cmd_enabled",
        "common.delay_before_delete",
        "common.http_client_retry_status_code",
        *(f"certificate[0].{key}" for key in ("domain", "issuer", "name", "key_type", "labels")),
        *(f"certificate[1].{key}" for key in ("domain", "formats", "key_renewal", "check", "days")),
    }


@pytest.mark.parametrize(
    ("common", "certificates", "where"),
    [
        ({"certificate_deploy": True}, [], "common.certificate_dir"),
        ({"certificate_backup": True}, [], "storage.vault"),
        ({"certificate_keyfile_ext": ".crt"}, [], "common.certificate_file_ext"),
        ({"http_client_retry_wait_min": 40}, [], "common.http_client_retry_wait_min"),
        ({"post_cmd_run": "echo 'x"}, [], "common.post_cmd_run"),
        ({}, [{"name": "a"}, {"name": "a", "domain": "b.example"}], "certificate[1]"),
        ({}, [{}, {"domain": "A.example"}], "certificate[1]"),
        ({}, [{"dns_challenge": "x", "http_challenge": "y"}], "certificate[0]"),
        ({"cert_days": 30}, [{"renewal_days": "20-30"}], "certificate[0].renewal_days"),
        ({}, [{"domain": "spiffe://a.example/worker"}], "certificate[0].name"),
        ({}, [{"post_cmd_run": "'"}], "certificate[0].post_cmd_run"),
    ],
)
def test_conflicting_values_are_rejected(
    tmp_path: Path, common: dict[str, Any], certificates: list[dict[str, Any]], where: str
) -> None:
    listed = [{"domain": "a.example", "issuer": "ca", **certificate} for certificate in certificates]
    assert set(validation_errors(tmp_path, {"common": common, "certificate": listed})) == {where}


def test_certificate_dir_must_differ_from_the_config_dir(tmp_path: Path) -> None:
    assert set(validation_errors(tmp_path, {"common": {"certificate_dir": f"{tmp_path}/"}})) == {
        "common.certificate_dir"
    }


def test_pull_mode_needs_a_folder_for_the_files(tmp_path: Path) -> None:
    path = tmp_path / "client-config.yml"
    path.write_text("common: {certificate_deploy: false}\n")
    assert load_agent_config(path, {}).config.common.certificate_dir is None
    with pytest.raises(ConfigInvalid) as caught:
        load_agent_config(path, {}, pull=True)
    (error,) = caught.value.validation_errors
    assert error.where == "common.certificate_dir"
    assert "--client.pull-only" in error.message


@pytest.mark.parametrize("switch", [{}, {"cmd_enabled": None}, {"cmd_enabled": False}, {"cmd_enabled": True}])
def test_hooks_need_an_explicit_cmd_enabled(tmp_path: Path, switch: dict[str, bool | None]) -> None:
    path = tmp_path / "client-config.yml"
    common = {**switch, "pre_cmd_run": "true", "post_cmd_run": "true", "reload": True}
    plain = {"domain": "a.example", "issuer": "ca"}
    certificates = [plain, {**plain, "domain": "b.example", "post_cmd_run": "true", "rollback": True}]
    path.write_text(yaml.safe_dump({"common": common, "certificate": certificates}))
    loaded = load_agent_config(path, {})
    hooks = {"common.pre_cmd_run", "common.post_cmd_run", "common.reload", "certificate[1].post_cmd_run"}
    is_explicit = switch.get("cmd_enabled") is not None
    assert {error.where for error in loaded.invalid_settings} == (set() if is_explicit else hooks)
    assert not loaded.warnings


@pytest.mark.parametrize(("quote", "warned"), [("", True), ("'", False), ('"', False)])
def test_wildcard_file_name_in_a_shell_command_needs_quotes(tmp_path: Path, quote: str, warned: bool) -> None:
    path, files = tmp_path / "client-config.yml", tmp_path / "certs/ca/*.a.example"
    command = f"cat {quote}{files}.crt{quote} {quote}{files}.key{quote} >/etc/ssl/all.pem"
    common = {
        "certificate_dir": str(tmp_path / "certs"),
        "cmd_enabled": True,
        "cmd_shell": True,
        "post_cmd_run": command,
    }
    path.write_text(yaml.safe_dump({"common": common, "certificate": [{"domain": "*.a.example", "issuer": "ca"}]}))
    loaded = load_agent_config(path, {})
    assert [warning.where for warning in loaded.warnings] == (["common.post_cmd_run"] if warned else [])


def test_a_program_that_can_not_run_on_this_host_causes_a_warning(tmp_path: Path) -> None:
    path, script = tmp_path / "client-config.yml", tmp_path / "deploy.sh"
    script.write_bytes(b"#!/bin/sh\r\ntrue\r\n")
    script.chmod(0o700)
    reasons = {
        "nxgin -s reload": "there is no program 'nxgin'",
        "/none/x y": "there is no program '/none/x'",
        "/bin/sh /none/x": "there is no script '/none/x'",
        "sh -c /none/x": "",
        f"{script} now": "has Windows line endings",
        "true": "",
        "'true' a": "",
        "php* x": "",
    }
    for command, reason in reasons.items():
        certificate = {"domain": "a.example", "issuer": "ca", "post_cmd_run": command}
        path.write_text(yaml.safe_dump({"common": {"cmd_enabled": True}, "certificate": [certificate]}))
        warnings = [warning.message for warning in load_agent_config(path, {}).warnings]
        assert [reason in message for message in warnings] == ([True] if reason else []), command


@pytest.mark.parametrize("check", ["[localhost:443, 'localhost:25/smtp']", "localhost:443, localhost:25/smtp"])
def test_several_endpoints_can_be_checked(tmp_path: Path, check: str) -> None:
    (certificate,) = read(
        tmp_path, f"certificate:\n  - domain: a.example\n    issuer: le\n    check: {check}\n"
    ).certificates
    assert certificate.check == "localhost:443 localhost:25/smtp"
