"""A folder for tests in which other system users read files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """Provide a folder that all users can traverse, unlike pytest's temporary folders."""
    with TemporaryDirectory() as name:
        folder = Path(name).resolve()
        folder.chmod(0o755)
        if not all(parent.stat().st_mode & 1 for parent in folder.parents):
            pytest.skip("only the owner of the folder for temporary files can pass through it")
        yield folder
