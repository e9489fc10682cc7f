from __future__ import annotations

import stat
from pathlib import Path

import attrs
import pytest
import trio

from acme_manager.server.dev.folder import DevModeFailed, PersistedDevState, open_dev_data_folder
from acme_manager.server.embedded_storage import folder as folders


async def test_temporary_folder_is_removed_with_its_content() -> None:
    async with open_dev_data_folder("") as folder:
        assert not folder.is_persistent
        assert stat.S_IMODE(folder.path.stat().st_mode) == 0o700
        folder.save_state(PersistedDevState())
        (folder.path / "sub").mkdir()
        (folder.path / "sub" / "file").write_text("x")
    assert not folder.path.exists()


async def test_named_folder_keeps_its_state(tmp_path: Path) -> None:
    async with open_dev_data_folder(str(tmp_path / "a" / "b")) as folder:
        saved = attrs.evolve(folder.load_state(), bearer="abc", api_port=1234)
        folder.storage.mkdir()
        folder.save_state(saved)
    async with open_dev_data_folder(str(tmp_path / "a" / "b")) as folder:
        assert folder.is_persistent
        assert folder.load_state() == saved


async def test_files_are_readable_only_by_the_owner(tmp_path: Path) -> None:
    async with open_dev_data_folder(str(tmp_path / "data")) as folder:
        folder.save_state(PersistedDevState())
        folder.save_state(PersistedDevState())
        modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in folder.path.iterdir()}
    assert modes == {"lock": 0o600, "state.json": 0o600}


async def test_every_new_state_has_secrets_of_its_own_and_shows_none() -> None:
    first, second = PersistedDevState(), PersistedDevState()
    secrets = [value for value in attrs.astuple(first) if isinstance(value, str) and value]
    assert len(secrets) == 6
    assert not set(secrets) & set(attrs.astuple(second))
    assert not any(secret in repr(first) for secret in secrets)


async def test_a_copy_without_the_lock_and_a_new_disk_are_recognized(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    async with open_dev_data_folder(str(tmp_path)) as folder:
        folder.save_state(PersistedDevState())
    (tmp_path / "lock").unlink()
    async with open_dev_data_folder(str(tmp_path)) as folder:
        assert folder.is_persistent


async def test_a_folder_with_other_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.txt").write_text("x")
    with pytest.raises(DevModeFailed, match="contains other files"):
        async with open_dev_data_folder(str(tmp_path)):
            pass
    assert not await trio.Path(tmp_path / "lock").exists()


async def test_regular_file_is_rejected_as_the_folder(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    with pytest.raises(DevModeFailed, match="can't be used as a folder"):
        async with open_dev_data_folder(str(tmp_path / "file")):
            pass


async def test_only_one_server_at_a_time_has_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folders, "_LOCK_TIMEOUT_SECONDS", 0.2)
    async with open_dev_data_folder(str(tmp_path / "data")):
        with pytest.raises(DevModeFailed, match=r"in use by another server.*stop that process first"):
            async with open_dev_data_folder(str(tmp_path / "data")):
                pass
    async with open_dev_data_folder(str(tmp_path / "data")):
        pass


@pytest.mark.parametrize("content", ["", "[1]", '{"colour": "red"}', "{"])
async def test_a_damaged_state_is_named(tmp_path: Path, content: str) -> None:
    async with open_dev_data_folder(str(tmp_path / "data")) as folder:
        folder.storage.mkdir()
        (folder.path / "state.json").write_text(content)
        with pytest.raises(DevModeFailed, match=r"state\.json can't be read"):
            folder.load_state()


async def test_a_lost_state_is_not_replaced_by_secrets_that_do_not_fit_the_data(tmp_path: Path) -> None:
    async with open_dev_data_folder(str(tmp_path / "data")) as folder:
        folder.storage.mkdir()
        with pytest.raises(DevModeFailed, match=r"state\.json can't be read"):
            folder.load_state()
