"""Commonly mistyped values either work, or are refused with the cause."""

from __future__ import annotations

import hashlib
from pathlib import Path
from textwrap import indent

import pytest

from acme_manager.common.config.flags import Flags
from acme_manager.common.config.load import ConfigSources
from acme_manager.common.config.model import CommonConfig, Config
from acme_manager.common.errors import ConfigInvalid, ValidationError
from tests.support.tls import self_signed
from tests.unit.common.config.samples import CLEAN


def read(folder: Path, old: str = "", new: str = "", env: str | None = "") -> Config:
    (folder / "config.yml").write_text(CLEAN.replace(old, new) if old else CLEAN)
    if env is not None:
        (folder / ".env").write_bytes(env.encode())
    flags = Flags(config_path=str(folder / "config.yml"), env_config_path=str(folder / ".env"))
    return ConfigSources.from_flags(flags, {}).load_config()


def list_errors(folder: Path, old: str = "", new: str = "", env: str = "") -> tuple[ValidationError, ...]:
    with pytest.raises(ConfigInvalid) as caught:
        read(folder, old, new, env)
    return caught.value.validation_errors


def test_clean_config_has_no_warnings(tmp_path: Path) -> None:
    assert read(tmp_path, env="A=1\nB=$A\n").warnings == ()


@pytest.mark.parametrize("new", ["url: http://127.0.0.1", "allow_plain_http: true\n    url: http://vault.example.com"])
def test_plain_http_is_accepted_on_this_host_and_elsewhere_if_configured(tmp_path: Path, new: str) -> None:
    assert read(tmp_path, "url: https://vault.example.com", new).warnings == ()


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("old", "new", "where", "expected_message"),
    [
        ("role_id: role", "role_id: “role”", "storage.vault.role_id", "typographic quotes"),
        ("secret_id: secret", "secret_id: \u2018secret\u2019", "storage.vault.secret_id", "typographic quotes"),
        ("secret_id: secret", "secret_id: ${VAULT_SECRET_ID}", "storage.vault.secret_id", "is a placeholder"),
        ("secret_id: secret", "secret_id: '{{ vault_secret_id }}'", "storage.vault.secret_id", "is a placeholder"),
        ("https://vault", "https://${VAULT_HOST}", "storage.vault.url", "is a placeholder"),
        ("you@example.com", "you", "issuer.letsencrypt.contact", "e-mail address"),
        (
            "common:",
            "common:\n  plugins: [{name: p, path: /bin/true, checksum: 0}]",
            "common.plugins[0].checksum",
            "file is not verified",
        ),
        (
            "common:",
            "common:\n  notifications: [{name: n, to: 'mailtos://m.test?to=a@m.test;b.m.test'}]",
            "common.notifications[0].to",
            "'b.m.test' is not an email address",
        ),
        ("you@example.com", "you@", "issuer.letsencrypt.contact", "e-mail address"),
        (
            "    contact",
            ("    http_challenge: bultin\n    contact"),
            "issuer.letsencrypt.http_challenge",
            "mean 'builtin'",
        ),
        ("https://vault", "http://vault", "storage.vault.url", "allow_plain_http: true"),
        ("limit: 18", "limit: 022", "issuer.letsencrypt.overall_request_limit", "begins with 0"),
        (
            "  server",
            "  notifications: [{name: a, to: 'mailto://joe:secret@mail.example.com?to=a@b.example'}]\n  server",
            "common.notifications[0].to",
            "mailtos://",
        ),
        ("  server", "  rootpath_account: $HOME/x\n  server", "common.rootpath_account", "variables are not expanded"),
        ("storage:", "backup: {folders: [/mnt/nas]}\nstorage:", "backup", "needs embedded storage"),
        ("storage:", "backup: {daily: true}\nstorage:", "backup", "needs embedded storage"),
    ],
)
def test_misleading_settings_are_refused(tmp_path: Path, old: str, new: str, where: str, expected_message: str) -> None:
    [error] = list_errors(tmp_path, old, new)
    assert error.where == where
    assert expected_message in error.message
    assert "secret" not in error.message


def test_daily_backups_may_be_turned_off_with_vault(tmp_path: Path) -> None:
    assert not read(tmp_path, "storage:", "backup: {daily: false}\nstorage:").backup.daily


def test_group_that_acts_as_the_server_is_refused(tmp_path: Path) -> None:
    group = "{group: a, owner: acme-server, scope: [read]}"
    oidc = f"{{issuer_url: https://login.example.com, client_id: a, owners: [{group}]}}"
    ui = f"ui:\n  external_url: https://acme.example.com\n  oidc: {oidc}\nstorage:"
    assert [error.where for error in list_errors(tmp_path, "storage:", ui)] == ["ui.oidc.owners[0].owner"]


def test_limit_left_empty_by_a_template_is_refused(tmp_path: Path) -> None:
    for empty in ("", '""'):
        group = f"{{group: a, owner: a, scope: [read], names: {empty}}}"
        oidc = f"{{issuer_url: https://login.example.com, client_id: a, owners: [{group}]}}"
        ui = f"ui:\n  external_url: https://acme.example.com\n  oidc: {oidc}\n"
        dns = f"dns_credentials:\n  main: {{provider: exec, env: {{A: b}}, owners: {empty or '[]'}}}\n"
        notifications = f"  notifications: [{{name: a, to: 'mailtos://a@b.example', owners: {empty}}}]\n"
        errors = list_errors(tmp_path, CLEAN[8:], f"{notifications}{CLEAN[8:]}{dns}{ui}")
        limits = ["ui.oidc.owners[0].names", "common.notifications[0].owners", "dns_credentials.main.owners"]
        assert [error.where for error in errors] == limits


OIDC = """\
ui:
  external_url: https://acme.example.com
  oidc: {{issuer_url: https://login.example.com, client_id: a, admin_groups: [a], ca_file: {}}}
storage:"""


@pytest.mark.parametrize(
    ("old", "new", "where"),
    [
        ("    contact", "    ca_bundle: {}\n    contact", "issuer.letsencrypt.ca_bundle"),
        ("storage:", OIDC, "ui.oidc.ca_file"),
    ],
)
def test_damaged_ca_file_gets_a_warning(tmp_path: Path, old: str, new: str, where: str) -> None:
    file, _ = self_signed(tmp_path)
    pem = file.read_text()
    for text, readable in ((pem + pem, True), (pem.strip() + pem, True), (indent(pem, "  "), True), (pem[:300], False)):
        file.write_text(text)
        warnings = read(tmp_path, old, new.format(file)).warnings
        assert [warning.where for warning in warnings] == ([] if readable else [where])


def test_damaged_ca_file_of_vault_is_refused(tmp_path: Path) -> None:
    file, _ = self_signed(tmp_path)
    file.write_text(file.read_text()[:300])
    [error] = list_errors(tmp_path, "    role_id", f"    ca_file: {file}\n    role_id")
    assert error.where == "storage.vault.ca_file"


def test_a_tilde_is_the_home_folder_unless_there_is_a_folder_of_that_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/alice")
    replacement = "  server", "  rootpath_certificate: ~/certs\n  server"
    config = read(tmp_path, *replacement)
    assert (config.common.rootpath_certificate, config.warnings) == (Path("/home/alice/certs"), ())
    Path("~/certs").mkdir(parents=True)
    assert "write the absolute path" in list_errors(tmp_path, *replacement)[0].message


@pytest.mark.parametrize(
    ("written", "contacts"),
    [
        ("mailto:you@example.com", ("you@example.com",)),
        ("you@example.com, mailto:them@example.com", ("you@example.com", "them@example.com")),
        (
            "'mailto: you@example.com; them@example.com x@example.com'",
            ("you@example.com", "them@example.com", "x@example.com"),
        ),
        ("''", ()),
    ],
)
def test_common_contact_spellings_are_accepted(tmp_path: Path, written: str, contacts: tuple[str, ...]) -> None:
    config = read(tmp_path, "you@example.com", written)
    assert (config.issuers["letsencrypt"].contacts, config.warnings) == (contacts, ())


@pytest.mark.parametrize("written", ["|\n      secret", "' secret '", "secret\u00a0"])
def test_a_secret_may_have_blanks_around_it(tmp_path: Path, written: str) -> None:
    config = read(tmp_path, "secret_id: secret", f"secret_id: {written}")
    assert (config.vault.secret_id, config.warnings) == ("secret", ())


def test_any_value_may_be_a_block_of_one_line(tmp_path: Path) -> None:
    key, digest = "A" * 43 + "=", "0" * 64
    blocks = f"common:\n  api_key_hash: |\n    {digest}\n  ring_keys:\n    - >\n      {key}\n"
    common = read(tmp_path, "common:\n", blocks).common
    assert (common.api_key_hash, common.ring_keys) == (digest, (key,))


@pytest.mark.parametrize("written", ["8200", "8200/", "8200/v1", "8200/v1/"])
def test_the_url_of_vault_may_have_the_path_of_its_api(tmp_path: Path, written: str) -> None:
    assert read(tmp_path, "8200", written).vault.url == "https://vault.example.com:8200"


@pytest.mark.parametrize(("written", "value"), [("0", False), ("1", True), ("false", False), ("", True)])
def test_a_boolean_may_be_a_number(tmp_path: Path, written: str, value: bool) -> None:
    assert read(tmp_path, "keys: true", f"keys: {written}").common.server_managed_keys is value


@pytest.mark.parametrize(("character", "name"), [("\t", "a tab"), ("\xa0", "a no-break space")], ids=["tab", "nbsp"])
def test_invisible_characters_are_named(tmp_path: Path, character: str, name: str) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        read(tmp_path, "  server_managed", f"{character}server_managed")
    assert name in str(caught.value.validation_errors[0])


def test_a_no_break_space_before_a_value_is_named_with_its_line(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigInvalid, match=r"a no-break space where only a normal space is allowed \(line 2, column 16\)"
    ):
        read(tmp_path, "common:\n", "common:\n  cert_timeout:\xa0240\n")


def test_variables_that_lose_a_part_are_named_without_their_value(tmp_path: Path) -> None:
    errors = list_errors(tmp_path, env="KEY=abc$DEF123xyz==\nQUOTED=“value”\nFINE='a$B'\n")
    assert [(error.where, error.message.split(",")[0]) for error in errors] == [
        ("KEY", "refers to $DEF123"),
        ("QUOTED", "is in typographic quotes"),
    ]


def test_env_file_with_carriage_returns_is_read(tmp_path: Path) -> None:
    assert {"A": "1", "B": "2"}.items() <= read(tmp_path, env="A=1\rB=2\r").environ.items()


def test_a_file_with_variables_must_exist_unless_it_is_the_usual_one(tmp_path: Path) -> None:
    assert read(tmp_path, env=None).warnings == ()  # as `init` leaves it without a DNS provider
    flags = Flags(config_path=str(tmp_path / "config.yml"), env_config_path=str(tmp_path / "variables"))
    [warning] = ConfigSources.from_flags(flags, {}).load_config().warnings
    assert "does not exist" in warning.message


def test_quotation_marks_pasted_from_a_chat_are_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigInvalid, match=r"pasted a code block, remove its ``` lines \(line 1"):
        read(tmp_path, "common:\n", "```yaml\ncommon:\n")


@pytest.mark.parametrize("key", [b"", b"\n"])
def test_hash_of_an_empty_key_is_no_administrator(key: bytes) -> None:
    config = Config(common=CommonConfig(api_key_hash=hashlib.sha256(key).hexdigest()), issuers={}, vault=None)
    assert "hash of an empty key" in str(config.admin_lockout_error)
