from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from acme_manager.common.sandbox import run


@pytest.fixture(autouse=True)
def temporary(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Path]:  # pytest's own folder comes first
    """Provide a temporary folder that no other process uses, and that all users can traverse."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o711)
        monkeypatch.setattr(tempfile, "tempdir", folder)
        yield Path(folder)


@pytest.fixture(autouse=True)
def long_cleanup_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Raise the cleanup timeout above the timeout of any test."""
    monkeypatch.setattr(run, "_CLEANUP_TIMEOUT_SECONDS", 1000.0)
