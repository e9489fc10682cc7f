"""Creates the activity services, and registers their background tasks."""

from __future__ import annotations

from functools import partial

import attrs
import trio

from acme_manager.server.services.activity.attempts import IssuanceAttemptLog, IssuanceStepPublisher
from acme_manager.server.services.activity.counters import CertificateEventCounter
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.activity.long_poll import CertificateLongPoll
from acme_manager.server.services.activity.node_status import NodeStatusExchange
from acme_manager.server.services.activity.plain_http import PlainHttpMonitor
from acme_manager.server.services.activity.refused_agents import RefusedAgentMonitor
from acme_manager.server.services.activity.removed_hosts import RemovedHostTokens
from acme_manager.server.services.activity.signals import UiChangeNotifier
from acme_manager.server.services.runtime.background_tasks import WorkerRunTracker, run_and_save_on_shutdown
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ActivityServices:
    """The services that record recent events and notify subscribers."""

    progress: IssuanceStepPublisher
    attempts: IssuanceAttemptLog
    counters: CertificateEventCounter
    changes: CertificateLongPoll
    signals: UiChangeNotifier
    worker_runs: WorkerRunTracker
    fetches: CertificateFetchLog
    node_status: NodeStatusExchange
    plain_http: PlainHttpMonitor
    refused_agents: RefusedAgentMonitor
    removed_hosts: RemovedHostTokens


def build_activity_services(deps: NodeDeps) -> ActivityServices:
    """Create the services that record events on this node and on others."""
    context = deps.context
    ring = deps.ring
    state = deps.state
    tasks = deps.tasks
    clock = context.clock
    progress = IssuanceStepPublisher()
    worker_runs = tasks.runs
    removed_hosts = RemovedHostTokens(deps)
    services = ActivityServices(
        progress=progress,
        attempts=IssuanceAttemptLog(ring, progress, clock),
        counters=CertificateEventCounter(ring, state, progress, clock, context.registry),
        changes=CertificateLongPoll(state, clock),
        signals=UiChangeNotifier(state, ring, context.issuer_health),
        worker_runs=worker_runs,
        fetches=CertificateFetchLog(deps),
        node_status=NodeStatusExchange(ring, context.settings),
        plain_http=PlainHttpMonitor(ring, clock, context.registry),
        refused_agents=RefusedAgentMonitor(ring, clock, removed_hosts.is_refusal_intended),
        removed_hosts=removed_hosts,
    )

    tasks.add_subscriptions(
        services.attempts.subscribed,
        services.counters.subscribed,
        services.changes.subscribed,
        services.signals.subscribed,
        services.fetches.subscribed,
    )
    tasks.on_every_node.add_loops(
        services.attempts.publish_slow_steps_forever,
        services.counters.flush_forever,
        services.signals.poll_cluster_and_issuers_forever,
        worker_runs.publish_periodically,
        services.fetches.flush_forever,
        services.plain_http.publish_callers_forever,
        services.refused_agents.publish_forever,
        services.node_status.sample_and_publish_forever,
    )
    tasks.on_leader.add_loops(
        partial(run_and_save_on_shutdown, ring, services.fetches.store_pending, trio.sleep_forever)
    )
    tasks.map_cleanups += (
        services.counters.aggregate_deleted_certificates,
        services.attempts.delete_expired_attempts,
        services.fetches.remove_orphaned_records,
    )
    tasks.map_cleanups.append(worker_runs.remove_expired_runs)
    return services
