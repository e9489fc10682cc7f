"""Creates the audit log, and registers the background tasks."""

from __future__ import annotations

from functools import partial

from acme_manager.server.services.audit.log import AuditLog, AuditMetrics
from acme_manager.server.services.audit.subjects import AuditSubjects
from acme_manager.server.services.runtime.dependencies import NodeDeps

_PURGE_INTERVAL_SECONDS = 3600.0


def build_audit_log(deps: NodeDeps, subjects: AuditSubjects) -> AuditLog:
    """Create the audit log, and register its background tasks."""
    context = deps.context
    tasks = deps.tasks
    audit = AuditLog(deps, AuditMetrics(context.registry), subjects)
    tasks.add_subscriptions(audit.subscribed)
    purge_expired = partial(audit.purge_expired_entries, context.flags.audit_keep)
    tasks.on_every_node.add_loops(
        audit.run_outbox_and_throttle,
        tasks.on_leader.make_periodic_loop(_PURGE_INTERVAL_SECONDS, "audit upkeep", purge_expired),
    )
    tasks.on_leader.add_loops(audit.access_index.maintain)
    tasks.term_tasks.append(audit)
    return audit
