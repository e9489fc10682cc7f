"""Makes an edit form show the impact of a change before the change is saved."""

from __future__ import annotations

import hashlib

import msgspec

from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.web.rendering.forms import Form
from acme_manager.server.web.rendering.page import ConfirmationRequired


class ImpactNotConfirmed(ConfirmationRequired):
    """A change has an impact that the user has not seen. The form shows `impact`, and sends `digest` back."""

    def __init__(self, impact: Impact, digest: str) -> None:
        super().__init__("nothing was saved yet: check the impact of this change below, and save again to confirm")
        self.impact = impact
        self.digest = digest


def require_confirmed_impact(form: Form, impact: Impact) -> None:
    """Raise ImpactNotConfirmed unless a change is harmless, or the form has shown the same impact."""
    if not (impact.in_use or impact.warnings):
        return
    effects = sorted((dependent.label, dependent.certificate, dependent.effect) for dependent in impact.dependents)
    digest = hashlib.sha256(msgspec.json.encode([effects, impact.dependent_count, impact.warnings])).hexdigest()
    if form["confirmed_impact"] != digest:
        current_request().skip_audit_as_unchanged()  # a preview: nothing was changed or rejected
        raise ImpactNotConfirmed(impact, digest)


def get_unconfirmed_impact(error: BaseException | None) -> ImpactNotConfirmed | None:
    """Return the error of a form if it asks for a confirmation."""
    return error if isinstance(error, ImpactNotConfirmed) else None
