"""Fixtures for the plugin tests. Each module tests one plugin, and runs it many times."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from acme_manager.common.plugin_runner import locate_shipped_plugin
from tests.support.preloaded_script import preloaded
from tests.unit.plugins import helpers


@pytest.fixture(scope="module", autouse=True)
def quick_starts(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Load the plugin's dependencies only once. tests/contracts starts plugins as the server does."""
    name = request.module.__name__.rpartition("test_")[2]
    if name in {"exec", "shared"}:  # a program that becomes another one, and none
        yield
        return
    with (
        preloaded(
            tmp_path_factory.mktemp(name), locate_shipped_plugin(name), "import acme_manager.shipped_plugin"
        ) as script,
        pytest.MonkeyPatch.context() as patched,
    ):
        patched.setattr(
            helpers,
            "locate_shipped_plugin",
            lambda plugin_name: script if plugin_name == name else locate_shipped_plugin(plugin_name),
        )
        yield
