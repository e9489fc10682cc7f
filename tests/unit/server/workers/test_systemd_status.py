from __future__ import annotations

import trio
import trio.testing

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.util.systemd import SystemdNotifier
from acme_manager.server.services.runtime.readiness import HealthResults, NodeHealthChecker
from acme_manager.server.workers.process import report_status_to_systemd
from tests.fakes.clock import elapsed
from tests.unit.server.services.harness import settings_with


class RecordingNotifier(SystemdNotifier):
    """Records each systemd notification with the second in which it was sent."""

    def __init__(self) -> None:
        super().__init__({})
        self.lines: list[tuple[int, str]] = []

    def _send_notification(self, *lines: str) -> None:
        self.lines.append((int(elapsed()), " ".join(lines)))


async def test_node_without_storage_extends_the_start_timeout_and_reports_why(
    autojump_clock: trio.testing.MockClock,
) -> None:
    errors: dict[str, str | None] = {"state": "nothing has been read yet", "storage": "Vault is sealed"}

    async def state() -> str | None:
        return errors["state"]

    async def others() -> HealthResults:
        return {"storage": errors["storage"]}

    systemd = RecordingNotifier()
    health = NodeHealthChecker({"state": state}, [others])
    settings = settings_with(CommonConfig())
    await health.refresh()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(report_status_to_systemd, systemd, health, settings)
        await trio.sleep(300)
        waiting = [line for line in systemd.lines if "EXTEND_TIMEOUT_USEC=60000000" in line[1]]
        assert systemd.lines == waiting
        assert {second for second, _ in waiting} >= set(range(299))
        assert waiting[-1][1].startswith(
            "STATUS=not ready yet: state: nothing has been read yet; storage: Vault is sealed"
        )
        errors["state"] = errors["storage"] = None
        await health.refresh()
        await trio.sleep(1)
        errors["storage"] = "Vault is sealed"
        await health.refresh()
        await trio.sleep(5)
        errors["storage"] = None
        settings.reload_error = "common: is wrong"
        await health.refresh()
        await trio.sleep(5)
        nursery.cancel_scope.cancel()
    assert [line for _, line in systemd.lines[len(waiting) :]] == [
        "READY=1 STATUS=all health checks pass",
        "STATUS=storage: Vault is sealed",
        "STATUS=config.yml is not applied: common: is wrong",
    ]


async def test_hanging_health_checks_do_not_block_notifications(autojump_clock: trio.testing.MockClock) -> None:
    async def never() -> str | None:
        await trio.sleep_forever()
        raise AssertionError

    systemd = RecordingNotifier()
    with trio.move_on_after(60):
        await report_status_to_systemd(systemd, NodeHealthChecker({"ring": never}), settings_with(CommonConfig()))
    assert len(systemd.lines) == 5
    assert "STATUS=not ready yet: checks: health checks did not finish within 10 s" in systemd.lines[0][1]
