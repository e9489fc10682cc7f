"""Creates the audit log, and registers the background tasks."""

from __future__ import annotations

from functools import partial

from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.services.audit.log import Audit, AuditMetrics, ObjectOwners
from acme_manager.services.runtime.dependencies import Base

_UPKEEP_INTERVAL = 3600.0


def make_audit(base: Base, acme_clients: AcmeClients) -> Audit:
    """Create the audit log, and register its background tasks."""
    context = base.context
    tasks = base.duties
    owners = ObjectOwners(base.state, acme_clients.owner_of_account)
    audit = Audit(base, AuditMetrics(context.registry), owners)
    tasks.follow(audit.following)
    purge_expired = partial(audit.forget_old, context.flags.audit_keep)
    tasks.always.run(audit.run, tasks.leading.worker(_UPKEEP_INTERVAL, "audit upkeep", purge_expired))
    tasks.terms.append(audit)
    return audit
