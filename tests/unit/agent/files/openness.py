"""A folder for tests in which other users than ours read files."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """A folder that everybody can pass through, unlike those of pytest."""
    with TemporaryDirectory() as name:
        folder = Path(name).resolve()
        folder.chmod(0o755)
        if not all(one.stat().st_mode & 1 for one in folder.parents):
            pytest.skip("only the owner of the folder for temporary files can pass through it")
        yield folder
