"""Fixtures of the unit tests."""

from importlib import import_module

import pytest


@pytest.fixture
def full_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the pages show every feature, as in a large installation."""
    features = import_module("acme_manager.web.rendering.features")  # most tests never load the server
    monkeypatch.setattr(features, "_detect_features", lambda _viewer: features.FeaturesInUse())
