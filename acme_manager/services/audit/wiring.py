"""Creates the audit log, and registers the background tasks."""

from __future__ import annotations

from functools import partial

from acme_manager.ports.acme_clients import AcmeClients
from acme_manager.services.audit.log import Audit, AuditMetrics, ObjectOwners
from acme_manager.services.runtime.dependencies import Base

_UPKEEP_INTERVAL = 3600.0  # seconds


def make_audit(base: Base, acme_clients: AcmeClients) -> Audit:
    """Make the log."""
    context, duties = base.context, base.duties
    owners = ObjectOwners(base.state, acme_clients.owner_of_account)
    audit = Audit(base, AuditMetrics(context.registry), owners)
    duties.follow(audit.following)
    forget_old = partial(audit.forget_old, context.flags.audit_keep)
    duties.always.run(audit.run, duties.leading.worker(_UPKEEP_INTERVAL, "audit upkeep", forget_old))
    duties.terms.append(audit)
    return audit
