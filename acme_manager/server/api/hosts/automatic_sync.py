"""The part of a host's API response that describes its automatic sync."""

from __future__ import annotations

import msgspec

from acme_manager.domain.hosts.automatic_sync import PendingReload
from acme_manager.server.actions.schemas import DisplayStatusResponse, build_display_status
from acme_manager.server.services.hosts.status.automatic_sync import AutomaticName, AutomaticSyncStatus, LabeledChange


class AutomaticNameResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A name for which automatic sync has work left.

    - `state`: `being_added`, `waits_for_dns`, `waits_for_confirmation`, `failed`, `reverted`, `outdated_copy`,
      `other_client` or `redirect_unconfirmed`. A newer agent may report other values.
    - `detail`: the cause, in the agent's words.
    - `retry_at`: the time of the next attempt after a failure; otherwise null.
    """

    name: str
    state: str
    display_status: DisplayStatusResponse
    detail: str
    since: str
    retry_at: str | None


class AutomaticChangeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A change that automatic sync has made.

    `kind` is `order`, `update`, `repair`, `redirect` or `copy`. A newer agent may report other values.
    """

    id: str
    at: str
    kind: str
    label: str
    names: tuple[str, ...]


class AutomaticSyncResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The automatic sync of a host, which only a command on that host turns on. Times are in RFC 3339.

    - `files_only`: true if automatic sync installs certificates, but edits no site.
    - `pending_reloads`: the web servers with edits that no person has reloaded, for which automatic sync waits.
    - `error`: what stops all runs since `error_since`; otherwise empty.
    - `names`: the names with work left, the most urgent first. `name_count` is the number of all such names,
      even if `nested_limit` or the report's size has shortened the list.
    - `changes`: up to 50 of the most recent changes, the newest first.
    """

    display_status: DisplayStatusResponse
    files_only: bool
    pending_reloads: list[PendingReload]
    error: str
    error_since: str | None
    name_count: int
    names: list[AutomaticNameResponse]
    changes: list[AutomaticChangeResponse]


def convert_automatic_sync(status: AutomaticSyncStatus, nested_limit: int | None) -> AutomaticSyncResponse:
    """Return the response for a host's automatic sync, with at most `nested_limit` names and changes."""
    return AutomaticSyncResponse(
        display_status=build_display_status(status.status),
        files_only=status.files_only,
        pending_reloads=list(status.pending_reloads),
        error=status.error,
        error_since=status.error_since or None,
        name_count=len(status.names) + status.omitted_names,
        names=[_convert_name(name) for name in status.names[:nested_limit]],
        changes=[_convert_change(change) for change in status.changes[:nested_limit]],
    )


def _convert_name(name: AutomaticName) -> AutomaticNameResponse:
    reported = name.reported
    return AutomaticNameResponse(
        name=reported.name,
        state=reported.state,
        display_status=build_display_status(name.status),
        detail=reported.detail,
        since=reported.since,
        retry_at=reported.retry_at or None,
    )


def _convert_change(change: LabeledChange) -> AutomaticChangeResponse:
    reported = change.reported
    return AutomaticChangeResponse(
        id=reported.id, at=reported.at, kind=reported.kind, label=change.label, names=reported.names
    )
