"""Fixtures of the unit tests."""

from collections.abc import Sequence
from importlib import import_module

import pytest

from acme_manager.common.util.pki_files import PkiFile
from acme_manager.common.util.pki_key_reader import FileContents, read_file_contents
from acme_manager.server.services.features.imports import uploads


@pytest.fixture
def full_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the pages show every feature, as in a large installation."""
    features = import_module("acme_manager.server.web.rendering.features")  # most tests never load the server
    monkeypatch.setattr(features, "_detect_features", lambda _viewer: features.FeaturesInUse())


@pytest.fixture
def reused_alert_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the sidebar reuse a recent alert count, as in a large installation. Counting takes half of a page's time."""
    monkeypatch.setattr("acme_manager.server.actions.alerts._MAX_OBJECTS_FOR_FRESH_COUNT", 0)


@pytest.fixture(autouse=True)
def key_reader_in_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read uploaded keys without starting a Python process for each upload."""

    def read_keys(files: Sequence[uploads.UploadedFile], password: str) -> list[FileContents]:
        return [
            read_file_contents(file.name, PkiFile(file.content, name=file.name, password=password)) for file in files
        ]

    monkeypatch.setattr(uploads, "_run_key_reader", read_keys)
