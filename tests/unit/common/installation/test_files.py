"""Installation paths in suggested commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.common.installation.files import ServerInstallationPaths


def test_suggested_command_includes_only_non_default_paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert ServerInstallationPaths.from_flags("config.yml", ".env").path_flags_suffix == ""
    flags = " --config-path='/some where/config.yml' --env-config-path='/some where/.env'"
    assert ServerInstallationPaths.from_flags("/some where/config.yml", ".env").path_flags_suffix == flags
