"""Fixtures of the web UI's tests."""

import pytest

from acme_manager.web.rendering import features


@pytest.fixture
def full_layout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the pages show every feature, as in a large installation."""
    monkeypatch.setattr(features, "_detect_features", lambda _viewer: features.FeaturesInUse())
