"""Creates the activity services, and registers their background tasks."""

from __future__ import annotations

import attrs

from acme_manager.services.activity.attempts import Attempts, IssuanceProgress
from acme_manager.services.activity.counters import Counters
from acme_manager.services.activity.fetches import Fetches
from acme_manager.services.activity.host_reports import HOSTS, HostRecords, Reports
from acme_manager.services.activity.long_poll import Changes
from acme_manager.services.activity.node_status import NodeWatch
from acme_manager.services.activity.plain_http import PlainHttp
from acme_manager.services.activity.signals import Signals
from acme_manager.services.discovery.inventory import Sightings
from acme_manager.services.discovery.wiring import make_sightings
from acme_manager.services.runtime.background_tasks import WorkerRuns
from acme_manager.services.runtime.dependencies import Base

_HOSTS_INTERVAL = 60.0


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ActivityServices:
    """The services that record recent events and notify subscribers."""

    progress: IssuanceProgress
    attempts: Attempts
    counters: Counters
    changes: Changes
    signals: Signals
    reports: Reports
    host_records: HostRecords
    worker_runs: WorkerRuns
    fetches: Fetches
    node_watch: NodeWatch
    plain: PlainHttp
    sightings: Sightings


def make_activity(base: Base) -> ActivityServices:
    """Create the services that record events on this node and on others."""
    context = base.context
    ring = base.ring
    state = base.state
    tasks = base.duties
    clock = context.clock
    progress = IssuanceProgress()
    reports = Reports(ring, clock)
    worker_runs = tasks.runs
    discovery = make_sightings(base)
    services = ActivityServices(
        progress=progress,
        attempts=Attempts(ring, progress, clock),
        counters=Counters(ring, state, progress, clock),
        changes=Changes(state, clock),
        signals=Signals(state, ring, context.findings),
        reports=reports,
        host_records=HostRecords(base=base, reports=reports, forget=discovery.forget),
        worker_runs=worker_runs,
        fetches=Fetches(ring, state, clock),
        node_watch=NodeWatch(ring, context.settings),
        plain=PlainHttp(ring, clock, context.registry),
        sightings=discovery,
    )

    async def persist_host_reports() -> None:
        services.host_records.begin()
        await tasks.leading.worker(_HOSTS_INTERVAL, HOSTS, services.host_records.run_once)()

    tasks.follow(
        services.attempts.following,
        services.counters.following,
        services.changes.following,
        services.signals.following,
        reports.following,
        services.fetches.following,
    )
    tasks.always.run(
        services.attempts.run,
        services.counters.run,
        services.signals.run,
        worker_runs.run,
        services.fetches.run,
        reports.run,
        services.plain.run,
        services.node_watch.run,
    )
    tasks.leading.run(persist_host_reports)
    tasks.upkeep += (services.counters.add_up_gone, services.attempts.forget_old, services.fetches.forget_old)
    tasks.upkeep += (reports.forget_unreadable, worker_runs.forget_old)
    return services
