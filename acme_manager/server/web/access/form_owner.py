"""The owner field of the forms that create certificates, endpoints and tokens."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.rendering.forms import Form


@attrs.frozen
class OwnerChoices:
    """The owners that the field suggests. Without a `default`, the field is required."""

    names: Sequence[str]
    default: str


def get_owner_choices(viewer: Viewer) -> OwnerChoices | None:
    """Return the choices of an administrator. Other viewers can't choose an owner."""
    if not viewer.admin:
        return None
    owners = current_services().access.owners
    return OwnerChoices(sorted(owners.list_owners() - {SERVER_OWNER}), owners.find_default_owner())


def parse_form_owner(viewer: Viewer, form: Form, field: str = "owner") -> str:
    """Return the entered owner, the viewer's owner, or the default owner. Empty if the viewer has yet to choose."""
    owners = current_services().access.owners
    return owners.resolve_owner_name(form.sent.get(field, "")) or viewer.owner or owners.find_default_owner()
