"""The cause of a failed or blocked renewal, as a certificate's page shows it."""

from __future__ import annotations

import msgspec

from acme_manager.domain.alerts.active_alert import ActiveAlert, describe_who_can_fix
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.visibility import can_see
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.domain.health.status import select_main_reason
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import build_reader
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.monitoring.alerts.health.obstacles import HIDDEN_KEY
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry


class RenewalCause(msgspec.Struct, frozen=True, kw_only=True):
    """What must be fixed before a renewal can work."""

    alert_key: str = ""
    sentence: str = ""
    replaced_sentence: str = ""  # the condition's sentence that `sentence` would repeat
    explains_condition: bool = False  # if not, the cause only threatens a later renewal


def describe_renewal_cause(viewer: Viewer, entry: CatalogueEntry, root: Problem) -> RenewalCause:
    """Describe a cause that lies outside the certificate, as far as the viewer may see the cause."""
    now = current_services().clock.now()
    reader = build_reader(viewer)
    explains_condition = select_main_reason(entry.health).code != ReasonCode.RENEWAL_BLOCKED
    if not can_see(reader, root.subject):
        sentence = describe_who_can_fix(entry.condition.runbook_key)
        return RenewalCause(alert_key=HIDDEN_KEY, explains_condition=explains_condition, sentence=sentence)
    alert = ActiveAlert(roots=[root], reader=reader, at=now).summary
    is_repeated = root.code == "failed DNS credentials"
    return RenewalCause(
        replaced_sentence=format_as_sentence(get_runbook_entry("credentials").title) if is_repeated else "",
        alert_key=root.key,
        explains_condition=explains_condition,
        sentence=format_as_sentence(alert.title),
    )
