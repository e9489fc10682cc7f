"""Steps that the forms for issuers and for DNS credentials share."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from acme_manager.common.errors import Conflict
from acme_manager.server.http_server.requests.request import current_request, current_services


def require_editable(description: str, source: str = "storage") -> None:
    """Raise Conflict instead of showing a form that can't be saved."""
    if source != "storage":
        raise Conflict(f"config.yml defines {description}: make the change in that file, on every node")
    if current_services().settings.common.issuers_from_file_only:
        raise Conflict(f"common.issuers_from_file_only is set: define {description} in config.yml, on every node")


@contextmanager
def keep_audit_entry() -> Iterator[None]:
    """Keep a test from changing the request's audit entry: the settings were saved, even if their test fails."""
    request = current_request()
    subject = request.audit_subject
    outcome = (request.audit_detail, request.failure)
    try:
        yield
    finally:
        request.set_audit_subject(subject)
        request.audit_detail, request.failure = outcome
