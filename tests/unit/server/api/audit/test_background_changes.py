"""No periodic worker changes a certificate, a credential or a permission without an audit entry."""

from __future__ import annotations

from contextlib import suppress

import pytest

from acme_manager.common.errors import Unavailable
from acme_manager.common.storage import keys
from acme_manager.common.storage.guarded import GuardedStorage
from acme_manager.server.services.audit.context import get_current_change
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from tests.unit.server.growth.filled_node import OWNER, open_filled_node
from tests.unit.server.services.harness import token_params

pytestmark = pytest.mark.exhaustive

AUDITED_KINDS = (
    keys.ACME_ACCOUNT,
    keys.APPROVAL,
    keys.DELETED_CERTIFICATE,
    keys.OFFBOARDED_USER,
    keys.RECEIVER,
    keys.TEAM,
)
AUDITED_FOLDERS = ("tokens/", *(kind.build_path("certificates") + "/" for kind in AUDITED_KINDS))


async def test_workers_change_user_data_only_inside_an_audited_change(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    guard_change = GuardedStorage._guard_and_report_change
    recorded = set()
    unrecorded = set()

    def observe_change(storage, path, is_change_present):
        if path.startswith(AUDITED_FOLDERS) or keys.parse_certificate_path("certificates", path):
            if get_current_change() is None:
                unrecorded.add((worker, path))
            else:
                recorded.add(worker)
        return guard_change(storage, path, is_change_present)

    async def drop_notification(*_arguments: object, **_options: object) -> None:
        raise Unavailable("this test sends no notifications")

    monkeypatch.setattr(Notifier, "send", drop_notification)
    async with open_filled_node(4) as node:
        name = "host0.example"
        unbound = token_params(username=OWNER, purpose=f"host {name}", domains=(name,), issuers=("test",))
        await node.api.harness.tokens.create_token(unbound, host=name)
        monkeypatch.setattr(GuardedStorage, "_guard_and_report_change", observe_change)
        node.workers["storage upgrade"] = node.api.harness.upgrade.storage.run_due_steps
        for worker in node.workers:
            with suppress(Unavailable):
                await node.workers[worker]()
    assert not unrecorded, "make these changes inside record_system_change"
    assert recorded >= {"token expiry", "storage upgrade"}
