from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import attrs
import pytest
import structlog.testing
import trio
import trio.testing
from prometheus_client import CollectorRegistry

from acme_manager.common.config.api_key_rotation import ApiKeyReplacement
from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig, VaultConfig
from acme_manager.common.errors import ConfigInvalid, ValidationError
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.server.services.settings import Settings
from acme_manager.server.workers.config_watcher import ConfigWatcher
from tests.unit.server.services.harness import audit_on

CA = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", hmac="a secret")
VAULT = VaultConfig(url="https://vault", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
FIRST = Config(common=CommonConfig(), issuers={"le": CA}, vault=VAULT, digest="00000000000a" + 52 * "f")
SECOND = attrs.evolve(
    FIRST,
    common=CommonConfig(cert_timeout=60.0),
    issuers={"le": attrs.evolve(CA, hmac="another secret")},
    digest="00000000000b" + 52 * "f",
)
BROKEN = ConfigInvalid("config.yml", [ValidationError("issuer", "is empty"), ValidationError("common", "is wrong")])


@attrs.define
class FailingComponent:
    """A component whose reconfiguration can be delayed or made to fail."""

    error: Exception | None = None
    prepare_seconds: float = 0.0

    @asynccontextmanager
    async def prepare_reconfiguration(self, _old: Config, _new: Config) -> AsyncIterator[Callable[[], None]]:
        await trio.sleep(self.prepare_seconds)
        if self.error is not None:
            raise self.error
        yield lambda: None


class WatcherHarness:
    """A ConfigWatcher whose reads return the entries of `files` in order, repeating the last entry."""

    def __init__(self, *configs: Config | ConfigInvalid) -> None:
        self.files = list(configs)
        self.settings = Settings(FIRST)
        self.part = FailingComponent()
        self.registry = CollectorRegistry()
        self.reload_requested = WakeupEvent()
        self.watcher = ConfigWatcher(
            self.settings, self._read, [self.part], self.registry, self.reload_requested, audit_on()
        )

    def _read(self) -> Config:
        config = self.files.pop(0) if len(self.files) > 1 else self.files[0]
        if isinstance(config, ConfigInvalid):
            raise config
        return config

    async def check_for_changes(self, config: Config | ConfigInvalid | None = None) -> list[str]:
        """Run one check for changes and return its log messages."""
        if config is not None:
            self.files = [config]
        with structlog.testing.capture_logs() as logged:
            await self.watcher.check_and_apply_changes()
        self.audited = [line for line in logged if line["event"] == "audit"]
        return [
            " ".join(str(line[key]) for key in ("event", "where", "err", "changed") if key in line)
            for line in logged
            if line["event"] != "audit"
        ]

    def metric_value(self, name: str) -> float | None:
        return self.registry.get_sample_value(f"acme_manager_config_{name}")

    def figures(self) -> tuple[float | None, ...]:
        return self.metric_value("reload"), self.metric_value("error"), self.metric_value("restart_required")


async def test_change_is_applied_and_logged_without_secrets(autojump_clock: trio.testing.MockClock) -> None:
    harness = WatcherHarness(FIRST)
    started = harness.metric_value("last_reload_timestamp_seconds") or 0
    assert started > 0
    assert await harness.check_for_changes() == []
    assert (harness.figures(), harness.metric_value("hash")) == ((0, 0, 0), 0xA)
    assert harness.metric_value("last_reload_timestamp_seconds") == started
    expected = "configuration applied common.cert_timeout: 240 -> 60; issuer.le.hmac: changed"
    # Remaining warnings are repeated, so that administrators don't assume that they are fixed.
    warning, applied = await harness.check_for_changes(SECOND)
    assert (warning.partition(" common")[0], applied) == ("nobody can log in as an administrator", expected)
    (audited,) = harness.audited
    assert (audited["action"], audited["actor"]) == ("config.reload", "system")
    assert (audited["detail"], "error" in audited) == ("common.cert_timeout, issuer.le.hmac", False)
    assert harness.settings.config == SECOND
    assert (harness.figures(), harness.metric_value("hash")) == ((1, 0, 0), 0xB)
    assert (harness.metric_value("last_reload_timestamp_seconds") or 0) > started
    assert await harness.check_for_changes(SECOND) == []
    assert harness.figures() == (1, 0, 0)


async def test_invalid_config_is_not_applied_and_is_logged_once(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = WatcherHarness(FIRST)
    expected = [
        "configuration not applied, keeping the old one until this error is fixed issuer is empty",
        "configuration not applied, keeping the old one until this error is fixed common is wrong",
    ]
    assert await harness.check_for_changes(BROKEN) == expected
    assert await harness.check_for_changes(BROKEN) == []
    assert (harness.settings.config, harness.figures()) == (FIRST, (0, 1, 0))
    harness.reload_requested.notify()
    assert await harness.check_for_changes(BROKEN) == expected
    assert (await harness.check_for_changes(FIRST))[0] == "configuration in use matches the files"
    assert harness.figures() == (0, 0, 0)


@pytest.mark.parametrize("prepare_seconds", [0.0, 61.0])
async def test_reload_waits_until_every_component_is_ready(
    prepare_seconds: float, autojump_clock: trio.testing.MockClock
) -> None:
    harness = WatcherHarness(FIRST)
    harness.part.error = ConfigInvalid("config", [ValidationError("storage.vault", "the new login fails")])
    harness.part.prepare_seconds = prepare_seconds
    reason = (
        "this node could not apply the new configuration within 60 s"
        if prepare_seconds
        else "storage.vault the new login fails"
    )
    *_, line = await harness.check_for_changes(SECOND)
    assert line.split() == f"configuration not applied, keeping the old one until this error is fixed {reason}".split()
    assert (harness.settings.config, harness.figures()) == (FIRST, (0, 1, 0))
    harness.part.error = None
    harness.part.prepare_seconds = 0.0
    *_, line = await harness.check_for_changes()
    assert line.startswith("configuration applied")
    assert harness.figures() == (1, 0, 0)


async def test_setting_that_needs_a_restart_blocks_the_whole_reload(autojump_clock: trio.testing.MockClock) -> None:
    harness = WatcherHarness(FIRST)
    moved = attrs.evolve(SECOND, vault=attrs.evolve(VAULT, url="https://other", secret_id="t"))
    (line,) = await harness.check_for_changes(moved)
    assert line.endswith("to apply the changes storage.vault.url: https://vault -> https://other")
    assert await harness.check_for_changes() == []
    assert (harness.settings.config, harness.figures(), harness.metric_value("hash")) == (FIRST, (0, 0, 1), 0xA)
    await harness.check_for_changes(BROKEN)
    assert harness.figures() == (0, 1, 0)
    await harness.check_for_changes(FIRST)
    assert harness.figures() == (0, 0, 0)


async def test_partially_written_file_is_skipped_until_the_next_check(
    autojump_clock: trio.testing.MockClock,
) -> None:
    half = attrs.evolve(SECOND, issuers={})
    harness = WatcherHarness(half, SECOND)
    assert await harness.check_for_changes() == [
        "configuration is still being written, reading it again at the next check for changes"
    ]
    assert (harness.settings.config, harness.figures()) == (FIRST, (0, 0, 0))
    harness.files = [BROKEN, SECOND]
    await harness.check_for_changes()
    assert harness.figures() == (0, 0, 0)
    await harness.check_for_changes(SECOND)
    assert harness.settings.config == SECOND


async def test_comment_change_updates_the_hash_without_a_reload(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = WatcherHarness(attrs.evolve(FIRST, digest="00000000000c" + 52 * "f"))
    assert await harness.check_for_changes() == []
    assert (harness.figures(), harness.metric_value("hash")) == ((0, 0, 0), 0xC)


async def test_component_exception_sets_the_config_error_metric(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = WatcherHarness(SECOND)
    harness.part.error = RuntimeError("boom")
    with pytest.raises(RuntimeError):
        await harness.check_for_changes()
    assert (harness.settings.config, harness.figures()) == (FIRST, (0, 1, 0))


async def test_requested_reload_logs_a_result_even_without_changes() -> None:
    harness = WatcherHarness(FIRST)
    harness.reload_requested.notify()
    result, warning = await harness.check_for_changes()
    assert result == "configuration in use matches the files"
    assert warning.startswith("nobody can log in as an administrator")  # as before
    assert await harness.check_for_changes() == []


async def test_reload_requested_during_a_write_is_answered_by_the_next_check(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = WatcherHarness(attrs.evolve(SECOND, issuers={}), SECOND)
    harness.reload_requested.notify()
    assert [await harness.watcher.check_and_apply_changes() for _ in range(3)] == [False, True, False]


async def test_settings_expose_reload_errors_until_they_are_fixed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    harness = WatcherHarness(FIRST)
    settings = harness.settings
    await harness.check_for_changes(BROKEN)
    assert (settings.reload_error, settings.pending_restart) == ("issuer: is empty; common: is wrong", "")
    await harness.check_for_changes(attrs.evolve(FIRST, vault=attrs.evolve(VAULT, url="https://other")))
    assert (settings.reload_error, settings.pending_restart) == (
        "",
        "storage.vault.url: https://vault -> https://other",
    )
    await harness.check_for_changes(FIRST)
    assert (settings.reload_error, settings.pending_restart) == ("", "")


async def test_removing_the_last_api_key_warns_once(autojump_clock: None) -> None:
    harness = WatcherHarness(FIRST)
    with_key = attrs.evolve(FIRST, common=CommonConfig(api_key_hash="1" * 64))
    assert await harness.check_for_changes(with_key) == ["configuration applied common.api_key_hash: changed"]
    assert harness.metric_value("locked_out") == 0
    first, _ = await harness.check_for_changes(FIRST)
    assert first.startswith("nobody can log in as an administrator common.api_keys is missing")
    assert harness.metric_value("locked_out") == 1
    assert await harness.check_for_changes() == []


async def test_config_hash_is_equal_for_a_replaced_api_key_and_its_replacement(autojump_clock: None) -> None:
    harness = WatcherHarness(FIRST)
    hashes = list[float | None]()
    harness.settings.replaced_keys = {"1" * 64: ApiKeyReplacement("2" * 64, 0)}
    for key in "123":
        await harness.check_for_changes(attrs.evolve(FIRST, common=CommonConfig(api_key_hash=key * 64)))
        hashes.append(harness.metric_value("hash"))
    assert hashes[0] == hashes[1] != hashes[2]
