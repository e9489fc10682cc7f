"""`backup` and `restore` with a directory that several clusters use."""

from __future__ import annotations

import os
import random
import re
from datetime import timedelta

import pytest

from acme_manager.common.errors import BackupInvalid, ConfigInvalid
from acme_manager.server.cli.data import backup
from acme_manager.server.services.backup.directory import name_new_backup
from tests.unit.server.cli.data.backup_commands import CERTIFICATE, VAULT, Commands, create_storage


@pytest.fixture
def commands(tmp_path, monkeypatch):
    return Commands(tmp_path, monkeypatch)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 40))])
async def test_no_cluster_loses_or_gets_the_backups_of_another(commands, capsys, seed):
    """The model knows which storage object wrote each file, and never looks at names or IDs."""
    rng = random.Random(seed)
    without_identity = create_storage("")  # its files are named like those of earlier releases
    clusters = [without_identity, create_storage(rng.randbytes(8).hex())]
    written = {}  # by file, oldest first: the storage, and the time
    for _ in range(45):
        commands.now += timedelta(hours=rng.choice([1, 24, 200]))
        action = rng.choice(["backup"] * 6 + ["lose storage", "restore file", "restore directory", "tidy up"])
        if action == "backup" or not written:
            storage = rng.choice([*clusters, clusters[-1], clusters[-1]])
            keep = rng.randint(1, 3)
            keep_for = timedelta(hours=rng.choice([0, 0, 100]))
            flags = {"backup_keep": keep, "backup_keep_for": keep_for.total_seconds()}
            own_files = [file for file, (writer, _) in written.items() if writer is storage is not without_identity]
            surplus = own_files[::-1][keep - 1 :]
            expired = {file for file in surplus if commands.now - written[file][1] > keep_for}
            capsys.readouterr()
            await commands.back_up(storage, dry_run=True, **flags)
            assert set(re.findall(r"Would delete (.+)", capsys.readouterr().out)) == set(map(str, expired))
            assert commands.list_files() == written.keys()
            await commands.back_up(storage, **flags)
            (new_file,) = commands.list_files() - written.keys()
            assert written.keys() - commands.list_files() == expired
            written = {file: origin for file, origin in written.items() if file not in expired}
            written[new_file] = storage, commands.now
            foreign_count = sum(writer is not storage or writer is without_identity for writer, _ in written.values())
            assert sum(map(int, re.findall(r"Kept (\d+) backup", capsys.readouterr().out))) == foreign_count
        elif action == "lose storage":
            clusters.append(create_storage(rng.randbytes(8).hex(), content=""))
        elif action == "restore file":
            clusters.append(await commands.restore(rng.choice(list(written))))
        elif action == "tidy up":
            last_writer, _ = list(written.values())[-1]
            for file in [file for file, (writer, _) in written.items() if writer is not last_writer]:
                file.unlink()
                del written[file]
        else:
            newest_files = {writer: file for file, (writer, _) in written.items()}
            if len(newest_files) == 1:
                clusters.append(await commands.restore(commands.directory))
                assert f"Restoring {list(written)[-1]}" in capsys.readouterr().out
                continue
            with pytest.raises(BackupInvalid, match="several clusters") as refusal:
                await commands.restore(commands.directory)
            assert set(re.findall(r"The newest is (\S+)", str(refusal.value))) == set(map(str, newest_files.values()))
            assert not await commands.storage.list(VAULT.certificate_prefix)


async def test_backups_from_the_future_displace_nothing_and_are_reported(commands, capsys):
    today = commands.now
    for days in (900, 901):
        commands.now = today + timedelta(days=days)
        await commands.back_up(create_storage("a" * 16, "wrong clock"))
    future_files = commands.list_files()
    commands.now = today
    await commands.restore(commands.directory)
    assert "no backup has a plausible date" in capsys.readouterr().err
    for days in range(3):
        commands.now = today + timedelta(days=days)
        for is_dry_run in (True, False):
            await commands.back_up(create_storage("a" * 16, f"day {days}"), backup_keep=2, dry_run=is_dry_run)
            assert capsys.readouterr().err.count("dated in the future") == 2
    assert future_files < commands.list_files()
    assert len(commands.list_files() - future_files) == 2
    restored = await commands.restore(commands.directory)
    assert (await restored.get(CERTIFICATE)).value == {"cert": "day 2"}
    assert capsys.readouterr().err.count("was skipped") == 2


async def test_restore_skips_an_empty_newest_file_with_a_warning(commands, capsys):
    await commands.back_up(create_storage("a" * 16, "yesterday"))
    commands.now += timedelta(days=1)
    empty_file = name_new_backup(commands.directory, commands.now, "a" * 16).path
    empty_file.touch()
    restored = await commands.restore(commands.directory)
    assert (await restored.get(CERTIFICATE)).value == {"cert": "yesterday"}
    assert f"{empty_file} is empty" in capsys.readouterr().err


async def test_retention_neither_counts_nor_deletes_the_daily_backups_of_the_server(commands):
    for _ in range(3):
        commands.now += timedelta(days=1)
        daily_backup = name_new_backup(commands.directory, commands.now - timedelta(hours=1), "a" * 16)
        daily_backup.path.write_text("daily")
        daily_backup.mark_as_made_by_server()
        await commands.back_up(create_storage("a" * 16), backup_keep=2)
    contents = [file.read_bytes() for file in commands.list_files() if file.suffix == ".age"]
    assert len(contents) == 5
    assert contents.count(b"daily") == 3


async def test_refusal_shows_which_cluster_has_the_data(commands):
    await commands.back_up(create_storage("a" * 16))
    await commands.back_up(create_storage("b" * 16, content=""))  # in the same second
    (commands.directory / "acme-manager-20200101T000000Z.age").write_text("damaged")
    with pytest.raises(BackupInvalid) as refusal:
        await commands.restore(commands.directory)
    _, damaged, good, empty, _ = str(refusal.value).splitlines()
    assert "an unknown cluster" in damaged
    assert "certificates: 1" in good
    assert "certificates: 0" in empty
    restored = await commands.restore(commands.directory / re.search(r"The newest is (\S+)", good)[1])
    assert (await restored.get(CERTIFICATE)).value == {"cert": "certificate"}


async def test_advice_lets_the_backups_of_previous_clusters_expire(commands, capsys):
    current = create_storage("c" * 16)
    for storage in (create_storage(""), create_storage("a" * 16), current):
        commands.now += timedelta(days=1)
        capsys.readouterr()
        await commands.back_up(storage, backup_keep=3)
    previous_clusters = tuple(re.findall(r"--backup.previous-cluster=(\w+)", capsys.readouterr().out))
    for foreign_count in (1, 0):
        commands.now += timedelta(days=1)
        await commands.back_up(current, backup_keep=3, backup_previous_cluster=previous_clusters)
        assert len(commands.list_files()) == 3
        assert sum("c" * 16 not in file.name for file in commands.list_files()) == foreign_count


async def test_failing_backups_free_space_but_leave_the_newest_backups_and_other_files(commands, monkeypatch):
    storage = create_storage("a" * 16)
    for _ in range(4):
        commands.now += timedelta(days=1)
        await commands.back_up(storage)
    kept_files = set(sorted(commands.list_files())[2:])
    kept_files |= {commands.directory / name for name in ("Ann's notes", "acme-manager-99999999T000000Z.age")}
    for file in (*kept_files, commands.directory / ".acme-manager-20200101T000000Z.age.x1.new"):
        file.touch()
        os.utime(file, (0, 0))

    async def fail(*_):
        raise OSError("the disk is full")

    monkeypatch.setattr(backup, "encrypt_and_verify", fail)
    for _ in range(2):
        commands.now += timedelta(days=100)
        with pytest.raises(OSError, match="disk is full"):
            await commands.back_up(storage, backup_keep=2, backup_keep_for=3600.0)
        assert commands.list_files() == kept_files


@pytest.mark.parametrize(
    "flags",
    [
        {"backup_keep_for": 3600.0},
        {"backup_previous_cluster": ("unknown",)},
        {"backup_keep": 1, "backup_previous_cluster": ("all",)},
    ],
)
async def test_retention_flags_that_would_have_no_effect_are_refused(commands, flags):
    with pytest.raises(ConfigInvalid):
        await commands.back_up(create_storage("a" * 16), **flags)
    assert not commands.list_files()


async def test_an_empty_file_displaces_no_backup(commands):
    storage = create_storage("a" * 16)
    for _ in range(2):
        commands.now += timedelta(days=1)
        await commands.back_up(storage)
    old_files = commands.list_files()
    max(old_files).write_bytes(b"")
    for remaining_files in (old_files, set()):
        commands.now += timedelta(days=1)
        await commands.back_up(storage, backup_keep=2)
        assert commands.list_files() & old_files == remaining_files
