"""Determines the owner for which a request acts, and validates the name of a new owner."""

from __future__ import annotations

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.session import describe_invalid_owner_name
from acme_manager.server.http_server.requests.ignored_input import list_ignored_query_parameters
from acme_manager.server.http_server.requests.request import current_request, current_services


def require_default_owner(field: str = "owner") -> str:
    """Return the owner for an administrator's request that omits `field`. Raises InvalidRequest and StillStarting.

    An unknown field may be a misplaced owner, whose keys and tokens must not go to the default owner.
    """
    owner = current_services().access.owners.require_default_owner(field)
    request = current_request()
    if request.ignored_fields or list_ignored_query_parameters(request):
        raise InvalidRequest(f"missing '{field}' parameter: add it, or remove the unknown fields and parameters", field)
    return owner


def check_new_owner(owner: str) -> None:
    """Raise InvalidRequest if an owner does not exist yet, and its name is invalid or resembles another owner's."""
    owners = current_services().access.owners
    if owner not in owners.list_owners():
        validation_error = describe_invalid_owner_name(owner)
        if validation_error:
            raise InvalidRequest(f"'owner' {validation_error}", "owner")
    owners.check_new_owner_name(owner, "owner")
