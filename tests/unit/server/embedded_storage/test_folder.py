from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from acme_manager.common.errors import EmbeddedStorageUnusable
from acme_manager.common.util.service_manager import KUBERNETES_HOST_VARIABLE
from acme_manager.server.embedded_storage.folder import DataMarker, open_storage_folder


async def test_a_folder_with_other_files_is_left_alone(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir(mode=0o755)
    (tmp_path / "data" / "thesis.txt").write_text("x")
    with pytest.raises(EmbeddedStorageUnusable, match="contains other files"):
        async with open_storage_folder(tmp_path):
            pass
    assert (tmp_path / "data" / "thesis.txt").exists()


async def test_only_complete_data_is_kept(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    async with open_storage_folder(tmp_path) as folder:
        folder.reset_data()
        assert folder.data_marker is None
        folder.write_data_marker(DataMarker(node_id="a"))
    async with open_storage_folder(tmp_path) as folder:
        assert folder.data_marker == DataMarker(node_id="a")
        folder.reset_data()
        assert folder.data_marker is None
        assert list(folder.data.iterdir()) == []


async def test_pod_uses_the_folder_of_another_user_only_through_its_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, mode in (("group", 0o770), ("everybody", 0o777)):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
    monkeypatch.setattr(Path, "chmod", Mock(side_effect=PermissionError))
    monkeypatch.setenv(KUBERNETES_HOST_VARIABLE, "127.0.0.1")
    async with open_storage_folder(tmp_path / "group"):
        pass
    with pytest.raises(EmbeddedStorageUnusable, match="restore runAsUser"):
        async with open_storage_folder(tmp_path / "everybody"):
            pass
    monkeypatch.delenv(KUBERNETES_HOST_VARIABLE)
    with pytest.raises(EmbeddedStorageUnusable, match="chown"):
        async with open_storage_folder(tmp_path / "group"):
            pass
