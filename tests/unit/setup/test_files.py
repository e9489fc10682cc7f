"""Where the files of an installation are, in words that work as commands."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.setup.files import ServerInstallationPaths


def test_a_command_names_the_files_only_if_it_would_not_look_there(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert ServerInstallationPaths.from_flags("config.yml", ".env").path_flags_suffix == ""
    flags = " -config-path='/some where/config.yml' -env-config-path='/some where/.env'"
    assert ServerInstallationPaths.from_flags("/some where/config.yml", ".env").path_flags_suffix == flags
