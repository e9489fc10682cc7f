"""Creates, lists and ends the silences of alerts, with the viewer's permissions."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence

import attrs
import msgspec

from acme_manager.common.errors import AdministratorsOnly, Conflict, MissingScope, NotFound
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import OwnerData
from acme_manager.domain.access.token import Scope
from acme_manager.domain.alerts.active_alert import ActiveAlert
from acme_manager.domain.alerts.problem import Problem
from acme_manager.domain.alerts.silence import (
    AlertExtent,
    AlertSubject,
    Silence,
    find_covering_silence,
    parse_silence_duration,
    parse_silence_reason,
    record_levels,
)
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.times import format_rfc3339, format_utc_time
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.alerts import (
    VisibleAlerts,
    collect_all_visible_alerts,
    compute_alert_id,
    find_visible_alert,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.monitoring.alerts.rules.host_alerts import OMITTED_HOSTS_ALERT_KEY
from acme_manager.server.services.monitoring.alerts.system import NO_LEADER_ALERT_KEY

_ID_BYTES = 6
# A summary of other alerts, and the alerts during which no silence can be stored.
_UNSILENCEABLE_KEYS = frozenset({OMITTED_HOSTS_ALERT_KEY, NO_LEADER_ALERT_KEY, "storage"})
_MAX_STORED_TEXT_CHARACTERS = 200


@attrs.frozen(kw_only=True)
class SilenceParams:
    """How long to silence an alert, such as `12h` and at most `30d`, and why."""

    duration: str = ""
    reason: str = ""


class SilenceResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A silence. `title` is the alert's title when it was silenced. `owner` is empty for an administrator's silence."""

    id: str
    alert_id: str
    title: str
    owner: str
    reason: str
    created_by: str
    created_at: str
    expires_at: str


def build_silence_response(silence: Silence) -> SilenceResponse:
    """Return a silence as the API shows it."""
    return SilenceResponse(
        id=silence.id,
        alert_id=silence.alert_id,
        title=silence.title,
        owner=silence.owner,
        reason=silence.reason,
        created_by=silence.created_by,
        created_at=format_rfc3339(silence.created_at),
        expires_at=format_rfc3339(silence.expires_at),
    )


def list_visible_silences(viewer: Viewer) -> Sequence[Silence]:
    """Return the silences that the viewer may read. Titles and reasons can name any certificate of their owner."""
    silences = () if viewer.public else current_services().monitoring.silences.list_active()
    return [silence for silence in silences if viewer.read_access.covers(OwnerData(silence.owner))]


def can_manage_silences(viewer: Viewer, owner: str) -> bool:
    """Return True if the viewer may silence an owner's alerts. Alerts without an owner are for administrators."""
    if viewer.admin:
        return True
    return bool(owner) and viewer.has_scope(Scope.UPDATE, owner) and viewer.write_access.covers(OwnerData(owner))


def can_silence_alert(viewer: Viewer, alert: ActiveAlert) -> bool:
    """Return True if the viewer is offered to silence an alert."""
    owners = {problem.subject.owner for problem in _select_problems_to_silence(viewer, alert)}
    return bool(owners) and all(can_manage_silences(viewer, owner) for owner in owners)


async def find_silences_by_alert_id(viewer: Viewer, visible: VisibleAlerts) -> Mapping[str, Silence]:
    """Return the silence of each alert that is silenced for the viewer's receivers.

    An owner may learn only the expiry of an administrator's silence.
    """
    silences = [
        silence
        for silence in current_services().monitoring.silences.list_active()
        if silence.owner in {"", viewer.owner}
    ]
    if viewer.public or not silences:
        return {}
    silences_by_alert_id = {}
    async for alert in CooperativeIterator(visible.alerts):
        silence = find_covering_silence(await _list_subjects(viewer, alert, visible), silences)
        if silence is not None:
            silences_by_alert_id[compute_alert_id(alert)] = silence
    return silences_by_alert_id


async def find_alert_to_silence(viewer: Viewer, alert_id: str) -> tuple[str, Sequence[AlertSubject]]:
    """Return the title and the subjects of an alert. Raises NotFound, Conflict, and the errors of missing rights."""
    viewer.require_login()
    visible = await collect_all_visible_alerts(viewer)
    alert = await find_visible_alert(visible, alert_id)
    subjects = await _list_subjects(viewer, alert, visible)
    if not subjects:
        raise Conflict(f"the alert '{alert_id}' can't be silenced: it summarizes alerts, or the cluster is down")
    for owner in {subject.owner for subject in subjects}:
        _require_silence_manager(viewer, owner)
    return alert.summary.title, subjects


async def silence_alert_with_audit(
    viewer: Viewer, alert_id: str, params: SilenceParams, shown_extent: AlertExtent | None = None
) -> Silence:
    """Silence an alert as it is now, unless the alert has grown beyond the `shown_extent` of a form.

    Raises InvalidRequest, Unavailable, and the errors of `find_alert_to_silence`.
    """
    services = current_services()
    request = current_request()
    title, subjects = await find_alert_to_silence(viewer, alert_id)
    if shown_extent is not None and AlertExtent.from_subjects(subjects).exceeds(shown_extent):
        raise Conflict(
            "the alert has become worse since you opened this form, and was not silenced. Check the alert, and submit "
            "the form again to silence the alert as it is now"
        )
    now = services.clock.now()
    silence = Silence(
        id=secrets.token_hex(_ID_BYTES),
        alert_id=alert_id,
        title=title[:_MAX_STORED_TEXT_CHARACTERS],
        owner="" if viewer.admin else viewer.owner,
        reason=parse_silence_reason(params.reason),
        created_by=request.actor_display_name[:_MAX_STORED_TEXT_CHARACTERS],
        created_at=now,
        expires_at=now + parse_silence_duration(params.duration),
        levels=record_levels(subjects),
        refs=services.monitoring.silences.resolve_refs(subjects),
        includes_consequences=True,
    )
    await services.access.tokens.scanner.reject_credentials_in_fields({"reason": (silence.reason,)})
    request.set_audit_subject(Ref(kind=ObjectKind.SILENCE, name=silence.id))
    request.audit_fields = {"alert_title": silence.title}
    request.set_audit_detail(f"until {format_utc_time(silence.expires_at)} ({silence.reason}): {silence.title}")
    await services.monitoring.silences.save(silence)
    return silence


async def end_silence_with_audit(viewer: Viewer, silence_id: str) -> None:
    """End a silence now. Raises NotFound, Unavailable, and the errors of missing rights."""
    _require_silence_manager(viewer, viewer.owner)
    store = current_services().monitoring.silences
    await store.collection.reread(silence_id)
    silence = next((silence for silence in list_visible_silences(viewer) if silence.id == silence_id), None)
    if silence is None:
        raise NotFound(f"there is no silence '{silence_id[:40]}': it may have ended already")
    current_request().set_audit_subject(Ref(kind=ObjectKind.SILENCE, name=silence.id))
    _require_silence_manager(viewer, silence.owner)
    current_request().audit_fields = {"alert_title": silence.title}
    current_request().set_audit_detail(silence.title)
    await store.remove(silence.id)


def _require_silence_manager(viewer: Viewer, owner: str) -> None:
    if can_manage_silences(viewer, owner):
        return
    if owner and owner == viewer.owner and not viewer.has_scope(Scope.UPDATE):
        raise MissingScope(Scope.UPDATE)
    if owner and owner == viewer.owner and viewer.write_access.is_restricted:
        raise AdministratorsOnly(
            "a token that is limited to certain names, issuers or certificates can't create or end silences, because a "
            f"silence applies to all of '{owner}': use an unrestricted token of that owner, or ask an administrator"
        )
    viewer.require_admin()


def _select_problems_to_silence(viewer: Viewer, alert: ActiveAlert) -> Sequence[Problem]:
    """Return the problems that a silence of an alert is for. An owner can silence its own part of a shared cause."""
    if alert.roots[0].key in _UNSILENCEABLE_KEYS:
        return ()
    if viewer.admin or not viewer.owner or alert.roots[0].subject.owner:
        return alert.problems
    return [problem for problem in alert.problems if problem.subject.owner == viewer.owner] or alert.problems


async def _list_subjects(viewer: Viewer, alert: ActiveAlert, visible: VisibleAlerts) -> Sequence[AlertSubject]:
    subjects = visible.problems.iter_silence_subjects(_select_problems_to_silence(viewer, alert))
    return [subject async for subject in CooperativeIterator(subjects)]
