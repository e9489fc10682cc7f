"""Adds to a host's sites what only the server knows: the proposals, decisions and orders of the host's commands."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import trio
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.hosts.migration import MigrationState, OrderState
from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.waiting import WaitingProposal
from acme_manager.server.services.hosts.status.evaluator import HostStatus
from acme_manager.server.services.hosts.status.sites import HostSite, SiteProgress

_STORAGE_TIMEOUT_SECONDS = 3.0
_PROGRESS_BY_ORDER = {
    OrderState.FAILED: SiteProgress.ORDER_FAILED,
    OrderState.AWAITING_APPROVAL: SiteProgress.AWAITING_APPROVAL,
}


class _NameProgress(NamedTuple):
    progress: SiteProgress | None
    order_error: str = ""


async def list_waiting_proposals(viewer: Viewer, host: HostStatus) -> Sequence[WaitingProposal]:
    """Return those proposals of a host that wait for a person, and that the viewer may open."""
    if not _may_see_proposals(viewer, host.owner):
        return []
    return await current_services().features.migrations.waiting.list_of_host(host.owner, host.name)


async def add_site_progress(viewer: Viewer, host: HostStatus) -> HostStatus:
    """Return a host whose sites have their progress. While storage fails, the sites stay as the agent reports them."""
    if not (host.sites and _may_see_proposals(viewer, host.owner)):
        return host
    if not (any(site.needs_sync for site in host.sites) or await list_waiting_proposals(viewer, host)):
        return host
    migrations: Sequence[Migration] = ()
    with trio.move_on_after(_STORAGE_TIMEOUT_SECONDS), suppress(AcmeManagerError):  # storage has its own alert
        migrations = await current_services().features.migrations.store.list_of_owner(host.owner, host.name)
    progress_by_name = dict[str, _NameProgress]()
    for migration in sorted(migrations, key=lambda item: item.sync.created_at if item.sync else item.last_step_at):
        progress_by_name.update(_iter_name_progress(migration))
    return replace(host, sites=[_add_progress(site, progress_by_name) for site in host.sites])


def _may_see_proposals(viewer: Viewer, owner: str) -> bool:
    return viewer.is_admin_or_auditor or viewer.can_manage_tokens(owner)


def _iter_name_progress(migration: Migration) -> Iterator[tuple[str, _NameProgress]]:
    """Yield the proposed names with their progress. The last result for a name counts."""
    state = current_services().features.migrations.rights.determine_state(migration)
    is_withdrawn = migration.is_declined and bool(migration.selections)
    is_open = not (state is MigrationState.ENDED or migration.is_replaced or is_withdrawn)
    progress = None
    if state is MigrationState.PROPOSED:
        progress = SiteProgress.PROPOSED
    elif is_open and migration.sync:  # the agent learns of the decision only with its next `sync`
        progress = SiteProgress.LEFT_OUT
    for proposed in migration.proposal.certificates:
        yield from ((name, _NameProgress(progress)) for name in proposed.names)
    for selection in migration.selections if is_open else ():
        selected = _describe_selection(migration, selection)
        yield from ((name, selected) for name in selection.names)


def _describe_selection(migration: Migration, selection: Selection) -> _NameProgress:
    if selection.order in _PROGRESS_BY_ORDER:
        return _NameProgress(_PROGRESS_BY_ORDER[selection.order], selection.error)
    is_confirmed = selection.outcome is None and not migration.uses_permission
    return _NameProgress(SiteProgress.CONFIRMED if is_confirmed else None)


def _add_progress(site: HostSite, progress_by_name: Mapping[str, _NameProgress]) -> HostSite:
    reported = site.reported
    lacks_names = reported.status == SiteStatus.NEW or bool(reported.added_names)
    if not (lacks_names or reported.is_skipped or reported.status == SiteStatus.NAMES_CHANGED):
        return site
    results = [progress_by_name.get(name, _NameProgress(None)) for name in reported.added_names or reported.names]
    for progress in SiteProgress if lacks_names else (SiteProgress.PROPOSED,):
        matches = [result for result in results if result.progress is progress]
        is_partly_left_out = progress is SiteProgress.LEFT_OUT and len(matches) < len(results)
        if matches and not is_partly_left_out:
            return replace(site, progress=progress, order_error=matches[0].order_error)
    return site
