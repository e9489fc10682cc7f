"""Selects the names that the server verifies for a plan, so that a large host stays within the server's rate limit."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import copy

from acme_manager.agent.server.errors import TooManyRequests
from acme_manager.agent.setup.obtain.order_limits import OrderCapacity, split_into_requests
from acme_manager.agent.setup.sync.decisions import NameChecks
from acme_manager.agent.setup.sync.model import SyncAction, SyncNotice, SyncTask
from acme_manager.domain.hosts.sync import MAX_NAMES_PER_VERIFICATION, NameStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list

CheckNames = Callable[[Sequence[str]], NameChecks]


def check_task_names(
    tasks: Sequence[SyncTask], check_names: CheckNames, capacity: OrderCapacity
) -> tuple[NameChecks, Sequence[SyncNotice]]:
    """Return the checks for a plan, and a notice about the names that the rate limit has kept from their check.

    The names of a large host's unchanged certificates wait for a command without new names, because the orders need
    the allowance. Raises the errors of `check_names`.
    """
    all_names = _list_names(task for task in tasks if not task.is_unused)
    if len(all_names) <= MAX_NAMES_PER_VERIFICATION:
        return check_names(all_names), ()
    orders = [task for task in tasks if task.needs_order]
    checks = _check_orders(orders, check_names, copy(capacity))
    added_names = [name for task in orders for name in task.added_names]
    has_new_names = bool(checks.select(added_names, NameStatus.REACHES_HOST, NameStatus.NOT_CHECKED))
    checks = checks.merge(check_names(_list_names(task for task in tasks if task.action is SyncAction.REPAIR)))
    unchanged_names = [] if has_new_names else _list_names(task for task in tasks if task.action is SyncAction.KEEP)
    for start in range(0, len(unchanged_names), MAX_NAMES_PER_VERIFICATION):
        try:
            checks = checks.merge(check_names(unchanged_names[start : start + MAX_NAMES_PER_VERIFICATION]))
        except TooManyRequests:
            return checks, [_describe_unchecked_names(unchanged_names[start:])]
    return checks, ()


def _check_orders(orders: Sequence[SyncTask], check_names: CheckNames, capacity: OrderCapacity) -> NameChecks:
    """Check the orders that fit into one plan. An order whose names are not ready takes no place."""
    checks = NameChecks()
    for batch in split_into_requests(orders, lambda task: task.names):
        if not capacity.fits(batch[0].names):
            break
        checks = checks.merge(check_names(_list_names(batch)))
        for task in batch:
            if not checks.is_waiting(task):
                capacity.add(task.names)
    return checks


def _describe_unchecked_names(names: Sequence[str]) -> SyncNotice:
    message = (
        f"The server has not checked whether {format_truncated_name_list(names)} still point to this host, because "
        "the server limits how many names a host can have verified. To check these names, run this command again "
        "later, or with some of the names."
    )
    return SyncNotice(subjects=(), message=message)


def _list_names(tasks: Iterable[SyncTask]) -> Sequence[str]:
    return [name for task in tasks for name in task.names]
