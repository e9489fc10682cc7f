"""Tests the layout of scripts/ and config/. test_package.py checks the installed paths."""

from __future__ import annotations

import os
from pathlib import Path

from scripts.packages.builder import PROGRAMS
from tests.support.public_paths import COMMANDS, CONFIG_FILES, FILES_BY_PACKAGE

ROOT = Path(__file__).parents[3]


def test_checkout_has_the_public_paths() -> None:
    assert [name for name in CONFIG_FILES if not (ROOT / "config" / name).is_file()] == []
    assert [name for name in COMMANDS if not (ROOT / "scripts" / name).is_file()] == []


def test_packages_list_the_public_files() -> None:
    for program in PROGRAMS:
        assert {Path(name).name for name in program.shared} >= set(FILES_BY_PACKAGE[program.package])


def test_top_of_scripts_has_only_commands() -> None:
    files = filter(Path.is_file, (ROOT / "scripts").glob("[!.]*"))
    assert [file.name for file in files if not os.access(file, os.X_OK)] == [], "move helpers into a subfolder"
