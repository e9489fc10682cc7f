from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from acme_manager.common.config.model import CommonConfig, Config, VaultConfig
from acme_manager.server.services.settings import reconfigure

VAULT = VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
OLD, NEW = (Config(common=CommonConfig(cert_timeout=limit), issuers={}, vault=VAULT) for limit in (1.0, 2.0))


@attrs.frozen
class Recorder:
    """A component that records its reconfiguration steps."""

    name: str
    events: list[str]
    fails: bool = False

    @asynccontextmanager
    async def prepare_reconfiguration(self, old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        assert (old, new) == (OLD, NEW)
        await trio.lowlevel.checkpoint()
        if self.fails:
            raise ValueError(self.name)
        self.events.append(f"{self.name} ready")
        try:
            yield lambda: self.events.append(f"{self.name} goes")
        finally:
            self.events.append(f"{self.name} left")


async def test_all_components_prepare_before_any_switches() -> None:
    events: list[str] = []
    await reconfigure([Recorder("a", events), Recorder("b", events)], OLD, NEW)
    assert events == ["a ready", "b ready", "a goes", "b goes", "b left", "a left"]


async def test_no_component_switches_if_one_fails_to_prepare() -> None:
    events: list[str] = []
    with pytest.raises(ValueError, match="b"):
        await reconfigure([Recorder("a", events), Recorder("b", events, fails=True), Recorder("c", events)], OLD, NEW)
    assert events == ["a ready", "a left"]
