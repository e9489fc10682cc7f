"""Prompts and flags that name a file which can't be read."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.common.cli.prompts import load_environment_with_file, parse_flag_value, prompt_until_valid
from acme_manager.common.errors import ConfigInvalid


def _read_file(name: str) -> str:
    return Path(name).read_text()


def test_flag_error_names_the_file_and_the_reason(tmp_path: Path) -> None:
    missing = str(tmp_path / "missing")
    with pytest.raises(ConfigInvalid, match="missing: No such file or directory"):
        parse_flag_value("--ca-bundle", _read_file, missing)
    with pytest.raises(ConfigInvalid, match="missing can't be read: No such file or directory"):
        load_environment_with_file(missing)


def test_prompt_is_repeated_after_a_missing_file(tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "present").write_text("content")
    answers = iter(("missing", "present"))
    monkeypatch.setattr("builtins.input", lambda _prompt: str(tmp_path / next(answers)))
    assert prompt_until_valid("--ca-bundle", "Which file?", _read_file) == "content"
    assert "missing: No such file or directory" in capsys.readouterr().out
