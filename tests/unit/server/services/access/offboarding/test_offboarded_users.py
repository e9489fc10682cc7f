from datetime import timedelta

import pytest

from acme_manager.server.services.access.offboarding.offboarded_users import OFFBOARDINGS
from acme_manager.server.services.collections.offline import OfflineCollection
from tests.unit.server.services.harness import MovableClock, open_harness

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("is_readmitted", [False, True])
async def test_decision_after_a_restore_outranks_the_decisions_that_the_backup_lacks(is_readmitted: bool) -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as lost:
        users = lost.services.access.offboarding.users
        await users.offboard("ann", "admin")
        await users.readmit("ann", "admin")
        if is_readmitted:
            await users.offboard("ann", "admin")
        surviving_copy = await lost.base.collections.open(OFFBOARDINGS).stored.read_all()
    clock.at += timedelta(hours=1)
    async with open_harness(clock=clock) as restored:
        users = restored.services.access.offboarding.users
        await users.offboard("ann", "admin")
        if is_readmitted:
            await users.readmit("ann", "admin")
        await OfflineCollection(OFFBOARDINGS, restored.base.storage, "certificates").merge_entries(
            surviving_copy.encoded
        )
        await restored.base.collections.reconcile(after_rollback=True)
        assert users.is_offboarded("ann") != is_readmitted
