from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from acme_manager.sandbox import run


@pytest.fixture(autouse=True)
def temporary(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Path]:  # pytest's own folder comes first
    """A folder for runs that no other process has runs in, and that every user can pass through."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o711)
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield Path(folder)


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give up what does not end by itself only after longer than any test waits."""
    monkeypatch.setattr(run, "_CLEANUP_TIMEOUT_SECONDS", 1000.0)
