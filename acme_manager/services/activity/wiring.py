"""Makes the parts of this package, and says what a node does with them by itself."""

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

_HOSTS_INTERVAL = 60.0  # seconds


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ActivityServices:
    """What has happened lately, and who wants to hear of it."""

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
    """Make everything that records what happens on this node and others."""
    context, ring, state, duties = base.context, base.ring, base.state, base.duties
    clock, progress = context.clock, IssuanceProgress()
    reports, worker_runs, sightings = Reports(ring, clock), duties.runs, make_sightings(base)
    services = ActivityServices(
        progress=progress,
        attempts=Attempts(ring, progress, clock),
        counters=Counters(ring, state, progress, clock),
        changes=Changes(state, clock),
        signals=Signals(state, ring, context.findings),
        reports=reports,
        host_records=HostRecords(base=base, reports=reports, forget=sightings.forget),
        worker_runs=worker_runs,
        fetches=Fetches(ring, state, clock),
        node_watch=NodeWatch(ring, context.settings),
        plain=PlainHttp(ring, clock, context.registry),
        sightings=sightings,
    )

    async def keep_reports() -> None:
        services.host_records.begin()
        await duties.leading.worker(_HOSTS_INTERVAL, HOSTS, services.host_records.run_once)()

    records = (services.attempts, services.counters, services.changes, services.signals, reports, services.fetches)
    duties.follow(*(one.following for one in records))
    duties.always.run(
        *(one.run for one in (services.attempts, services.counters, services.signals, worker_runs, services.fetches)),
        reports.run,
        services.plain.run,
        services.node_watch.run,
    )
    duties.leading.run(keep_reports)
    duties.upkeep += (services.counters.add_up_gone, services.attempts.forget_old, services.fetches.forget_old)
    duties.upkeep += (reports.forget_unreadable, worker_runs.forget_old)
    return services
