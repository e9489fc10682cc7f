"""Settings without effect cause a warning that names the remedy, and never keep the agent from starting."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from acme_manager.agent.cli.main import main
from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.config_file.ineffective import find_ineffective_flags, warn_about_temporary_folder
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.flags import AgentFlags
from tests.unit.agent.harness import host

__all__ = ["host"]

WWW = {"domain": "www.example.com", "issuer": "ca"}
VAULT = {"url": "https://v", "role_id": "r", "secret_id": "s", "secret_engine": "e", "certificate_prefix": "c"}
COMMANDS = {"cmd_enabled": True}
BACKUP_ONLY = {"certificate_deploy": False, "certificate_backup": True}


def warnings_for(folder, common, entry, *, pull=False, **sections):
    common = {"certificate_deploy": True, "certificate_dir": str(folder / "certificates"), **common}
    if common.get("certificate_backup"):
        sections["storage"] = {"vault": VAULT}
    path = folder / "client-config.yml"
    path.write_text(yaml.safe_dump({"common": common, "certificate": [WWW | entry], **sections}))
    path.chmod(0o600)
    warnings = load_agent_config(path, {}, pull=pull).warnings
    # Other users can't enter pytest's folders, which causes a warning of its own.
    return {warning.where: warning.message for warning in warnings if "without access to" not in warning.message}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("common", "entry", "where", "remedy"),
    [
        ({"cert_days": 30}, {}, "common.cert_days", "on the server"),
        ({"certificate_backup": True}, {}, "common.certificate_backup", "host that requests"),
        ({"certificate_keyfile_no_generate": True}, {}, "common.certificate_keyfile_no_generate", "Remove"),
        (COMMANDS | {"pre_cmd_run": "true"}, {}, "common.pre_cmd_run", "'post_cmd_run'"),
        ({"revoke_on_update": True}, {}, "common.revoke_on_update", "in the web UI"),
        ({"revoke_on_delete": True}, {}, "common.revoke_on_delete", "in the web UI"),
        ({"delay_before_delete": "1d"}, {}, "common.delay_before_delete", "Remove"),
        ({}, {"key_renewal": "renew"}, "certificate[0].key_renewal", "'reuse_key'"),
    ],
)
def test_settings_that_pull_only_mode_ignores_warn_only_in_that_mode(tmp_path, common, entry, where, remedy):
    warnings = warnings_for(tmp_path, common, entry, pull=True)
    assert list(warnings) == [where]
    assert "--client.pull-only" in warnings[where]
    assert remedy in warnings[where]
    assert warnings_for(tmp_path, common, entry) == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("common", "entry", "key", "common_remedy", "entry_remedy"),
    [
        (COMMANDS, {"rollback": True}, "rollback", {}, {"post_cmd_run": "true"}),
        ({}, {"format_password": "secret"}, "format_password", {}, {"formats": ["jks"]}),
        ({}, {"format_alias": "unifi"}, "format_alias", {}, {"formats": ["pkcs12"]}),
        ({}, {"pkcs12_legacy": True, "formats": ["pkcs12"]}, "pkcs12_legacy", {}, {"format_password": "secret"}),
        ({}, {"group": "root"}, "group", {"certificate_keyfile_perm": "0640"}, {}),
        (BACKUP_ONLY, {"formats": ["der"]}, "formats", {"certificate_deploy": True}, {}),
        (BACKUP_ONLY | {"certificate_plain_files": True}, {}, "plain_files", {"certificate_deploy": True}, {}),
        (COMMANDS | {"cmd_shell": True}, {}, "cmd_shell", {"post_cmd_run": "true"}, {}),
        (COMMANDS | {"pre_cmd_timeout": 5}, {}, "pre_cmd_timeout", {"pre_cmd_run": "true"}, {}),
        (COMMANDS | {"post_cmd_timeout": 5}, {}, "post_cmd_timeout", {}, {"post_cmd_run": "true"}),
        (COMMANDS | {"reload": True, "look": False}, {}, "reload", {"verify": True}, {}),
        (COMMANDS | {"reload": True, "verify": False}, {}, "reload", {"verify": True}, {}),
        ({"cert_days_renewal": "10-15"}, {}, "cert_days_renewal", {}, {"renewal_days": "10-15"}),
        (
            {"certificate_keyfile_no_generate": True},
            {"key_renewal": "renew"},
            "key_renewal",
            {"certificate_keyfile_no_generate": False},
            {},
        ),
    ],
)
def test_warning_names_the_missing_setting_and_ends_once_it_is_set(
    tmp_path, common, entry, key, common_remedy, entry_remedy
):
    ((where, message),) = warnings_for(tmp_path, common, entry).items()
    assert where.endswith(key)
    (needed,) = common_remedy | entry_remedy
    assert needed in message
    assert warnings_for(tmp_path, common | common_remedy, entry | entry_remedy) == {}


def test_unused_sections_and_file_settings_of_a_device_key_warn(tmp_path):
    sections = {"storage": {"vault": VAULT}, "destinations": [{"name": "nas", "program": "ssh"}]}
    assert set(warnings_for(tmp_path, {}, {}, **sections)) == {"storage.vault", "destinations[0]"}
    entry = {"destinations": ["nas"], "device_key": True, "formats": ["der"]}
    assert set(warnings_for(tmp_path, {"certificate_backup": True}, entry, **sections)) == {"certificate[0].formats"}


def test_entry_of_the_install_command_causes_no_warning(tmp_path):
    entry = {"san": "example.com", "key_type": "rsa2048", "days": 30, "formats": ["fullchain"], "post_cmd_run": "true"}
    assert warnings_for(tmp_path, COMMANDS, entry, pull=True) == {}


async def test_pull_only_plan_names_request_fields_that_differ_from_the_server(host):
    host.configure(WWW, backup=True)
    await host.run()
    host.configure(WWW | {"key_type": "rsa2048"}, {"domain": "new.example.com", "issuer": "ca"})
    reasons = {result.step.identity: result.step.reason for result in (await host.run(pull_only=True)).step_results}
    assert "key_type in the configuration is ignored with --client.pull-only" in reasons["ca/www.example.com"]
    assert "not requested, because the agent runs with --client.pull-only" in reasons["ca/new.example.com"]
    assert "token update TOKEN_ID --install" in reasons["ca/new.example.com"]


@pytest.mark.parametrize(
    ("flags", "remedy"),
    [
        ({"tls_skip_verify": True, "tls_pinned_key": "x"}, "remove --client.tls-skip-verify"),
        ({"tls_ca_file": "ca.pem", "tls_pinned_key": "x"}, "remove either flag"),
        ({"cleanup_interval": 60.0}, "add --client.cleanup-enabled"),
        ({"max_deletions": "5", "pull_only": True}, "add --client.cleanup-enabled"),
        ({"tls_cert_file": "a.pem", "listen_address": ""}, "set --server.listen-address"),
    ],
)
def test_flags_without_effect_warn(flags, remedy):
    (warning,) = find_ineffective_flags(AgentFlags(**flags))
    assert remedy in warning


def test_config_check_prints_the_warnings_and_succeeds(tmp_path, capsys):
    warnings_for(tmp_path, {}, {"key_renewal": "renew"})
    flags = [f"--client.config-path={tmp_path}/client-config.yml", "--client.pull-only", "--client.cleanup-interval=1m"]
    assert main(["--config-check", *flags]) == 0
    flag_warning, setting_warning, result = capsys.readouterr().out.splitlines()
    assert "--client.cleanup-interval" in flag_warning
    assert "reuse_key" in setting_warning
    assert result == "config file is valid"


@pytest.mark.parametrize(
    ("folder", "config_path", "warnings"),
    [("/tmp/certs", "/etc/agent.yml", 1), ("/tmp/certs", "/tmp/agent.yml", 0), ("/tmpl", "/etc/agent.yml", 0)],
)
def test_temporary_certificate_dir_gets_a_warning(folder: str, config_path: str, warnings: int) -> None:
    common = CommonSection(certificate_dir=Path(folder))
    assert len(list(warn_about_temporary_folder(common, Path(config_path)))) == warnings
