"""`backup` overwrites no unrelated file, and `restore --backup.replace` erases nothing without a copy."""

from __future__ import annotations

import errno
import os
import re
from pathlib import Path

import pyrage
import pytest
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from acme_manager.common.cli import output_file
from acme_manager.common.errors import Conflict
from acme_manager.domain.cluster import formats
from acme_manager.server.cli.data import pre_restore_backup
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from acme_manager.server.services.backup.encryption import derive_recipient_keys, parse_private_keys
from tests.unit.server.cli.data.backup_commands import CERTIFICATE, IDENTITY, Commands, create_storage


@pytest.fixture
def commands(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Commands(tmp_path, monkeypatch)


async def read_certificate(storage):
    return (await storage.get(CERTIFICATE)).value["cert"]


@pytest.mark.parametrize("dry_run", [False, True])
async def test_backup_replaces_only_empty_files_and_backups(commands, dry_run):
    storage = create_storage("a" * 16)
    file = commands.directory / "file"
    link = commands.directory / "link"
    link.symlink_to(file)
    protected_key = (Path(__file__).parents[4] / "data/backup-key.age").read_bytes()
    binary_protected_key = b"age-encryption.org/v1\n-> scrypt c2FsdA 18\nYm9keQ\n--- bWFj\n"
    other_age_file = pyrage.encrypt(b"secret", [commands.key.to_public()])
    for content in (commands.key_file.read_bytes(), protected_key, binary_protected_key, other_age_file):
        file.write_bytes(content)
        for target in (file, link):
            with pytest.raises(Conflict, match="is not a backup"):
                await commands.back_up(storage, target, dry_run=dry_run)
        assert file.read_bytes() == content
    file.write_bytes(b"")
    for target in (file, file, link, Path(os.devnull)):
        await commands.back_up(storage, target, dry_run=dry_run)


def test_pipes_and_descriptors_are_not_inspected(commands):
    os.mkfifo("pipe")
    Path("-").write_text("not standard output")
    with commands.key_file.open("ab") as redirected:
        for name in ("pipe", "-", f"/dev/fd/{redirected.fileno()}"):
            output_file.require_replaceable_output(Path(name), output_file.SNAPSHOT)


@pytest.mark.exhaustive
@pytest.mark.parametrize("storage_id", ["a" * 16, "b" * 16, ""])
async def test_replaced_data_is_saved_and_the_advice_brings_it_back(commands, capsys, storage_id):
    file = commands.directory / "A.age"
    await commands.back_up(create_storage("a" * 16, "of the backup"), file)
    storage = create_storage(storage_id, "existing")
    await commands.restore(file, storage, backup_replace=True, dry_run=True)
    preview = capsys.readouterr()
    assert f"Would first save the existing data to a backup in {commands.directory}" in preview.out
    assert commands.list_files() == {file}
    await commands.restore(file, storage, backup_replace=True)
    output = capsys.readouterr()
    assert ("another cluster" in preview.err) == ("another cluster" in output.err) == (storage_id == "b" * 16)
    assert await read_certificate(storage) == "of the backup"
    (copy,) = re.findall(r"repeat this command with (\S+) as", output.out)
    await commands.restore(Path(copy), storage, backup_replace=True)
    assert await read_certificate(storage) == "existing"
    assert len(commands.list_files()) == 3


@pytest.mark.parametrize("is_any_directory_writable", [True, False])
async def test_unwritable_directories_lose_nothing_and_block_no_restore(
    commands, monkeypatch, is_any_directory_writable
):
    await commands.back_up(create_storage("a" * 16, "of the backup"))
    open_file = pre_restore_backup.open_for_atomic_replace

    def open_unless_read_only(file, privileges):
        if file.parent == commands.directory or not is_any_directory_writable:
            raise OSError(errno.EROFS, "Read-only file system")
        return open_file(file, privileges)

    monkeypatch.setattr(pre_restore_backup, "open_for_atomic_replace", open_unless_read_only)
    storage = create_storage("b" * 16, "existing")
    if not is_any_directory_writable:
        with pytest.raises(Conflict, match=r"add --backup\.skip-safety-copy"):
            await commands.restore(commands.directory, storage, backup_replace=True)
        assert await read_certificate(storage) == "existing"
    await commands.restore(
        commands.directory, storage, backup_replace=True, backup_skip_safety_copy=not is_any_directory_writable
    )
    assert await read_certificate(storage) == "of the backup"
    assert bool(list(commands.directory.parent.glob("before-restore-*.age"))) == is_any_directory_writable


@pytest.mark.parametrize(("state", "copy_count"), [({"format": formats.NEWEST + 1}, 1), ({"restoring": "other"}, 0)])
async def test_storage_that_backup_refuses_can_still_be_replaced(commands, state, copy_count):
    await commands.back_up(create_storage("a" * 16, "of the backup"))
    storage = create_storage("", "existing")
    storage.seed(IDENTITY, identity_to_json(StorageIdentity(id="b" * 16, **state)))
    await commands.restore(commands.directory, storage, backup_replace=True)
    assert await read_certificate(storage) == "of the backup"
    assert len(commands.list_files()) == 1 + copy_count


@pytest.mark.exhaustive
def test_safety_copy_can_be_encrypted_for_ssh_keys():
    rsa_key = rsa.generate_private_key(65537, 2048)
    for key, key_format in (
        (ed25519.Ed25519PrivateKey.generate(), PrivateFormat.OpenSSH),
        (rsa_key, PrivateFormat.OpenSSH),
        (rsa_key, PrivateFormat.TraditionalOpenSSL),
    ):
        content = key.private_bytes(Encoding.PEM, key_format, NoEncryption())
        encrypted = pyrage.encrypt(b"data", derive_recipient_keys(content))
        assert pyrage.decrypt(encrypted, parse_private_keys(content)) == b"data"
