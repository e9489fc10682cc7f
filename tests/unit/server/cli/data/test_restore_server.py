"""One backup file and the storage secret rebuild a server, and anything else changes nothing."""

from __future__ import annotations

import gzip
import io
import json
import random
from base64 import b64encode
from contextlib import nullcontext
from pathlib import Path

import pyrage
import pytest
from msgspec.structs import replace

from acme_manager.common.cli import prompts
from acme_manager.common.config.embedded import SECRET_VARIABLE, StorageSecret
from acme_manager.common.config.model import Flags
from acme_manager.common.errors import BackupInvalid, ConfigInvalid, Conflict
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.cli.data import backup_keys, restore, restore_server
from acme_manager.server.cli.data.storage_flags import RestoreFlags
from acme_manager.server.services.backup import server_backup
from acme_manager.server.services.backup.backup import BackupCreator, get_backup_prefixes
from acme_manager.server.services.backup.encryption import derive_recipient_keys, parse_private_keys
from acme_manager.server.services.backup.secret_keys import compute_backup_mac, derive_key_file
from acme_manager.server.setup.installed_config import load_installed_config
from tests.fakes.storage import MemoryStorage
from tests.unit.server.cli.data.backup_commands import CERTIFICATE, create_storage
from tests.unit.server.services.backup.helpers import START, create_backup_bytes

SECRET = StorageSecret(bytes(32))
SECRET_TEXT = b64encode(SECRET.value).decode()
OTHER_SECRET_TEXT = b64encode(b"x" * 32).decode()
KEY_FILE = derive_key_file(SECRET)
CONFIG_TEXT = """\
# The administrator's comment.
common:
  ring_members: [10.0.0.1, 10.0.0.2]
  rootpath_certificate: FOLDER/certificates
storage:
  embedded:
    path: FOLDER/storage
    secret_file: FOLDER/rotated.secret
    members: [10.0.0.1, 10.0.0.2]
tls:
  secret: {from_file: tls.secret}
"""


def load_config_in(folder):
    return load_installed_config(ServerInstallationPaths.from_flags(str(folder / "config.yml"), ".env"))


def replace_in_file(file, old, new):
    file.write_text(file.read_text().replace(old, new))


class Recovery:
    """The directories of a lost server and of a new machine, whose storage is in memory."""

    def __init__(self, folder):
        self.lost = folder / "lost"
        self.new = folder / "new"
        self.file = folder / "backup.age"
        self.secret_file = folder / "kept-secret"
        self.key_file = folder / "own-key"
        self.storage = MemoryStorage(SystemClock())
        self.lost.mkdir()
        self.new.mkdir()
        self.secret_file.write_text(SECRET_TEXT)
        (self.lost / "config.yml").write_text(CONFIG_TEXT.replace("FOLDER", str(self.lost)))
        (self.lost / "rotated.secret").write_text(SECRET_TEXT)
        (self.lost / "tls.secret").write_bytes(b64encode(b"t" * 32))
        (self.lost / ".env").write_text(f"DNS_KEY_FILE={self.lost}/dns.key\n")
        (self.lost / "dns.key").write_text("key")
        (self.lost / "unrelated.key").write_text("key")

    async def back_up(self, recipients=(), config=None):
        config = config or load_config_in(self.lost)
        flags = Flags(config_path=str(self.lost / "config.yml"), env_config_path=str(self.lost / ".env"))
        creator = BackupCreator(storage=create_storage("a" * 16), prefixes=get_backup_prefixes(config.vault))
        with self.file.open("w+b") as output:
            await server_backup.write_server_backup(output, creator, START, config, flags, recipients)

    async def restore(self, **options):
        options.setdefault("backup_secret_file", str(self.secret_file))
        flags = RestoreFlags(config_path=str(self.new / "config.yml"), **options)
        if (self.new / "config.yml").exists():
            await restore.restore_backup(load_config_in(self.new), flags, self.file)
        else:
            await restore_server.restore_server(flags, self.file)

    async def assert_rejected(self, message, error=BackupInvalid, **options):
        files = set(self.new.iterdir())
        with pytest.raises(error, match=message):
            await self.restore(**options)
        assert set(self.new.iterdir()) == files
        assert not await self.storage.list("certificates")

    async def assert_restored(self):
        assert (await self.storage.get(CERTIFICATE)).value == {"cert": "certificate"}
        config = load_config_in(self.new)
        assert config.tls.secret == b"t" * 32
        return config


@pytest.fixture
async def recovery(tmp_path, monkeypatch):
    recovery = Recovery(tmp_path)
    monkeypatch.setattr(restore, "open_storage", lambda *_, **_options: nullcontext(recovery.storage))
    monkeypatch.setattr(restore, "audit_command", lambda *_: nullcontext())
    monkeypatch.setattr(restore, "PackingStorage", lambda storage: storage)
    await recovery.back_up()
    return recovery


def test_key_derivations_never_change():
    assert str(derive_recipient_keys(KEY_FILE)[0]) == "age1gn2s3w26w30a0sfs95s46waf0gmzmermdm2k6emr0ucudgwqqffsww25tj"
    assert compute_backup_mac(SECRET, bytes(32), 33).startswith("a0d14ca741efbdee350f88d752510a29")


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_test_copy", [False, True])
async def test_file_and_secret_restore_configuration_identity_and_data(recovery, is_test_copy):
    await recovery.restore(backup_test_copy=is_test_copy)

    config = await recovery.assert_restored()
    assert config.common.test_copy is is_test_copy
    assert config.embedded.secret == SECRET
    assert config.embedded.path == recovery.new / "storage"
    assert config.common.ring_members == config.embedded.members == ()
    assert config.environ["DNS_KEY_FILE"] == str(recovery.new / "dns.key")
    modes = {file.name: file.stat().st_mode & 0o777 for file in recovery.new.iterdir()}
    assert modes == dict.fromkeys(("config.yml", ".env", "storage.secret", "tls.secret", "dns.key"), 0o600)
    assert "administrator's comment" in (recovery.new / "config.yml").read_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_terminal", [False, True])
async def test_secret_is_read_from_standard_input_or_a_hidden_prompt(recovery, monkeypatch, is_terminal):
    stdin = io.TextIOWrapper(io.BytesIO(f" {SECRET_TEXT}\r\n".encode()))
    stdin.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stdin", stdin)
    monkeypatch.setattr(prompts, "getpass", lambda _: SECRET_TEXT)
    await recovery.restore(backup_secret_file="" if is_terminal else "-")
    await recovery.assert_restored()


async def test_dry_run_writes_nothing(recovery, capsys):
    await recovery.restore(dry_run=True)
    assert str(recovery.new / "config.yml") in capsys.readouterr().out
    assert not list(recovery.new.iterdir())
    assert not await recovery.storage.list("certificates")


async def test_wrong_or_missing_secret_changes_nothing(recovery):
    recovery.secret_file.write_text(OTHER_SECRET_TEXT)
    await recovery.assert_rejected("the secret is wrong.*Nothing was changed")
    await recovery.assert_rejected("is missing", ConfigInvalid, backup_secret_file="")
    with pytest.raises(ConfigInvalid) as rejection:
        await recovery.restore(backup_secret_file=SECRET_TEXT)
    assert SECRET_TEXT not in str(rejection.value)


async def test_missing_backup_is_reported_before_the_secret_is_needed(recovery):
    recovery.file.unlink()
    await recovery.assert_rejected("does not exist", backup_secret_file="")


@pytest.mark.exhaustive
async def test_damaged_file_changes_nothing(recovery):
    content = recovery.file.read_bytes()
    generator = random.Random(1)
    damaged_copies = [b"", content + b"\n", content * 2]
    for _ in range(40):
        position = generator.randrange(len(content))
        flipped = bytearray(content)
        flipped[position] ^= 1 << generator.randrange(8)
        damaged_copies += [flipped, content[:position], content[:position] + content[position + 1 :]]
    for damaged in damaged_copies:
        recovery.file.write_bytes(damaged)
        await recovery.assert_rejected("damaged.*Nothing was changed")


async def test_content_that_is_only_encrypted_for_the_right_key_changes_nothing(recovery):
    plaintext = gzip.decompress(pyrage.decrypt(recovery.file.read_bytes(), parse_private_keys(KEY_FILE)))
    header, *records, footer = map(json.loads, plaintext.splitlines())
    for lines in (
        [header | {"configuration": header["configuration"] | {"env": ""}}, *records, footer],
        [header, records[0] | {"key": "other"}, *records[1:], footer],
        [header, footer | {"secrets": 0}],
        [header, *records, footer | {"format": 2}],
        [header, *records, footer | {"mac": None}],
        [header, *records, footer | {"mac": "ü"}],
        [header, *records, footer | {"secrets": len(records) + 1}, records[0]],
        [header, 1],
    ):
        content = gzip.compress("".join(f"{json.dumps(line)}\n" for line in lines).encode())
        recovery.file.write_bytes(pyrage.encrypt(content, derive_recipient_keys(KEY_FILE)))
        await recovery.assert_rejected("Nothing was changed")


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["../a.pem", "sub/a.pem", "client-config.yml", "token", "a.pem\n"])
async def test_files_outside_the_fixed_list_are_never_written(recovery, monkeypatch, name):
    read = server_backup.read_node_configuration
    monkeypatch.setattr(
        server_backup, "read_node_configuration", lambda *arguments: replace(read(*arguments), files={name: b""})
    )
    await recovery.back_up()
    await recovery.assert_rejected("never writes")


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", [".env", "storage.secret", "tls.secret"])
async def test_existing_files_and_links_are_never_overwritten(recovery, name):
    file = recovery.new / name
    file.symlink_to(recovery.new / "missing")
    await recovery.assert_rejected("never overwrites", Conflict)
    file.unlink()
    file.write_text(OTHER_SECRET_TEXT)
    await recovery.assert_rejected("never overwrites", Conflict)
    assert file.read_text() == OTHER_SECRET_TEXT


async def test_missing_file_is_listed_and_the_same_command_continues(recovery, tmp_path, capsys):
    outside = (recovery.lost / "tls.secret").rename(tmp_path / "outside.secret")
    replace_in_file(recovery.lost / "config.yml", "tls.secret", str(outside))
    await recovery.back_up()
    kept = outside.rename(tmp_path / "kept")
    with pytest.raises(Conflict, match="run the command again"):
        await recovery.restore()
    assert f"Provide them: {outside}" in capsys.readouterr().out
    kept.rename(outside)
    await recovery.restore()
    await recovery.assert_restored()


async def test_unfinished_edit_prevents_neither_backup_nor_restore(recovery):
    config = load_config_in(recovery.lost)
    replace_in_file(recovery.lost / "config.yml", "tls:", "[tls:")
    await recovery.back_up(config=config)
    with pytest.raises(Conflict, match="was invalid when the backup was made"):
        await recovery.restore()
    replace_in_file(recovery.new / "config.yml", "[tls:", "tls:")
    await recovery.restore()
    await recovery.assert_restored()


@pytest.mark.exhaustive
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_configuration_with_aliases_and_the_secret_in_a_variable(recovery, encoding):
    (recovery.lost / ".env").write_text(f"{SECRET_VARIABLE}={SECRET_TEXT}\n")
    (recovery.lost / "config.yml").write_text(
        "common: {ring_members: &nodes [10.0.0.1]}\r\n"
        f"storage: {{embedded: {{members: *nodes, path: {recovery.lost}/storage}}}}\r\n"
        "tls: {secret: {from_file: tls.secret}}\r\n",
        encoding=encoding,
    )
    await recovery.back_up()
    await recovery.restore()
    config = await recovery.assert_restored()
    assert config.common.ring_members == config.embedded.members == ()


async def test_own_recipient_needs_its_key_and_the_secret(recovery):
    key = pyrage.x25519.Identity.generate()
    recovery.key_file.write_text(str(key))
    key_flag = {"backup_identity_file": str(recovery.key_file)}
    await recovery.back_up([key.to_public()])
    await recovery.assert_rejected("backup.identity-file")
    await recovery.assert_rejected("is missing", ConfigInvalid, backup_secret_file="", **key_flag)
    recovery.secret_file.write_text(OTHER_SECRET_TEXT)
    await recovery.assert_rejected("does not authenticate", **key_flag)
    recovery.secret_file.write_text(SECRET_TEXT)
    await recovery.restore(**key_flag)
    await recovery.assert_restored()


async def test_data_backup_keeps_its_fields_and_needs_a_configuration(recovery):
    content = await create_backup_bytes(create_storage("a" * 16))
    header, *_, footer = map(json.loads, gzip.decompress(content).splitlines())
    assert [*header, *footer] == ["acme_manager_backup", "id", "made", "cluster", "secrets", "format"]
    recovery.file.write_bytes(pyrage.encrypt(content, derive_recipient_keys(KEY_FILE)))
    recovery.key_file.write_bytes(KEY_FILE)
    await recovery.assert_rejected("only data", backup_secret_file="", backup_identity_file=str(recovery.key_file))


@pytest.mark.exhaustive
async def test_restore_with_a_retired_secret_is_undone_with_the_current_secret(recovery, capsys):
    await recovery.restore()
    (recovery.new / "storage").mkdir()
    (recovery.new / "storage.secret").write_text(OTHER_SECRET_TEXT)
    recovery.storage = create_storage("b" * 16, "newer")
    with pytest.raises(BackupInvalid, match="at the time of the backup"):
        await recovery.restore(backup_secret_file="", backup_replace=True)
    await recovery.restore(backup_replace=True)
    await recovery.assert_restored()
    assert "without --backup.secret-file" in capsys.readouterr().out

    (recovery.file,) = (recovery.new / "storage").iterdir()
    await recovery.restore(backup_secret_file="", backup_replace=True)
    assert (await recovery.storage.get(CERTIFICATE)).value == {"cert": "newer"}


async def test_existing_configuration_stays_and_another_identity_is_reported(recovery, capsys):
    recovery.new = recovery.lost
    (recovery.new / "tls.secret").write_text(OTHER_SECRET_TEXT)
    await recovery.assert_rejected("never changes that file", ConfigInvalid, backup_test_copy=True)
    await recovery.restore()
    assert "will refuse this server" in capsys.readouterr().err
    assert (recovery.new / "tls.secret").read_text() == OTHER_SECRET_TEXT


def test_backup_key_prints_only_the_key(tmp_path: Path, capfd, monkeypatch):
    monkeypatch.setattr(prompts.logs, "configure_logging", lambda *_: None)
    (tmp_path / "secret").write_text(SECRET_TEXT)
    assert backup_keys.main([f"--backup.secret-file={tmp_path / 'secret'}"]) == 0
    assert capfd.readouterr().out.encode() == KEY_FILE
