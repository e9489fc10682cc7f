"""A large host has few names verified, so that the server's rate limit refuses none of its commands."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.server.errors import TooManyRequests
from acme_manager.agent.setup.obtain.order_limits import OrderCapacity
from acme_manager.agent.setup.sync.decisions import NameChecks
from acme_manager.agent.setup.sync.model import SyncTask
from acme_manager.agent.setup.sync.name_checks import check_task_names
from acme_manager.domain.hosts.migration import MAX_PROPOSED_CERTIFICATES
from acme_manager.domain.hosts.sync import MAX_SYNCED_CERTIFICATES, MAX_SYNCED_NAMES, NameResult, NameStatus
from acme_manager.server.services.hosts.access.name_verifier import NAME_BURST_PER_TOKEN

NAMES = [f"site{number}.test" for number in range(1000)]


@attrs.define
class Server:
    """Verifies names until the allowance is used up."""

    allowance: int = NAME_BURST_PER_TOKEN
    statuses: dict[str, NameStatus] = attrs.field(factory=dict)

    def check(self, names) -> NameChecks:
        if len(names) > self.allowance:
            raise TooManyRequests("too many names were verified")
        self.allowance -= len(names)
        return NameChecks({name: NameResult(status=self.statuses.get(name, NameStatus.REACHES_HOST)) for name in names})


def list_tasks(installed_count: int) -> list[SyncTask]:
    unchanged = [SyncTask(installed=HostEnrollment("web", [name], {}, "")) for name in NAMES[:installed_count]]
    return [*(SyncTask(added_names=[name]) for name in NAMES[installed_count:]), *unchanged]


def test_each_command_for_many_new_sites_verifies_only_its_own_orders():
    server = Server()
    for installed_count in range(0, len(NAMES), MAX_PROPOSED_CERTIFICATES):
        checks, notices = check_task_names(list_tasks(installed_count), server.check, OrderCapacity.for_request())
        assert (list(checks.results), notices) == (NAMES[installed_count:][:MAX_PROPOSED_CERTIFICATES], ())


@pytest.mark.parametrize("status", [NameStatus.NOT_ALLOWED, NameStatus.MISSING, NameStatus.ELSEWHERE])
def test_names_that_are_not_ready_keep_no_later_order_from_its_check(status):
    server = Server(statuses={NAMES[0]: status})
    checks, _ = check_task_names(list_tasks(0), server.check, OrderCapacity.for_request())
    assert NAMES[MAX_PROPOSED_CERTIFICATES] in checks.results


def test_unchanged_names_are_verified_while_a_new_site_waits_for_dns():
    server = Server(statuses={NAMES[-1]: NameStatus.ELSEWHERE})
    checks, _ = check_task_names(list_tasks(len(NAMES) - 1), server.check, OrderCapacity.for_request())
    assert checks.results.keys() == set(NAMES)


def test_rate_limit_fails_only_a_command_with_orders():
    checks, (notice,) = check_task_names(
        list_tasks(len(NAMES)), Server(allowance=600).check, OrderCapacity.for_request()
    )
    assert (list(checks.results), NAMES[500] in notice.message, notice.is_failure) == (NAMES[:500], True, False)
    with pytest.raises(TooManyRequests):
        check_task_names(list_tasks(0), Server(allowance=10).check, OrderCapacity.for_request())


def test_largest_permitted_plan_leaves_the_allowance_for_its_orders():
    names_per_site = MAX_SYNCED_NAMES // MAX_SYNCED_CERTIFICATES
    tasks = [
        SyncTask(added_names=[f"{label}.site{number}.test" for label in range(names_per_site)])
        for number in range(2 * MAX_SYNCED_CERTIFICATES)
    ]
    server = Server()
    checks, _ = check_task_names(tasks, server.check, OrderCapacity.for_permitted_sync())
    assert len(checks.results) == MAX_SYNCED_NAMES < server.allowance
