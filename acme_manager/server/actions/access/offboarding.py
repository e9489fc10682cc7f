"""Reviews the access of a person, token or team, and offboards, demotes or readmits a person."""

from __future__ import annotations

from collections.abc import Collection
from http import HTTPStatus
from typing import Annotated

import msgspec
from msgspec import Meta

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.origin import Person
from acme_manager.domain.audit.subjects import AuditSubject
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.users import require_acting_administrator
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
)
from acme_manager.server.services.access.offboarding.access_review import AccessReview
from acme_manager.server.services.access.offboarding.service import InUseDecision, OffboardingRequest, OffboardingResult

_MAX_NAME_CHARACTERS = 200


class AccessReviewQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/access-review`. Give exactly one parameter."""

    user: Annotated[str, Meta(description="The username of an SSO user")] = ""
    api_key: Annotated[str, Meta(description="The name of an invited user or admin API key, never the key")] = ""
    token: Annotated[str, Meta(description="The ID of a token, which may have been revoked")] = ""
    team: Annotated[str, Meta(description="An owner, whose team may have been deleted")] = ""


def parse_person(user: str, api_key: str) -> Person:
    """Return the person that one of the two fields names. Raises InvalidRequest."""
    if bool(user.strip()) == bool(api_key.strip()):
        raise InvalidRequest("give either 'user' (an SSO username) or 'api_key' (the name of an admin API key)", "user")
    field = "user" if user.strip() else "api_key"
    name = user.strip() or api_key.strip()
    if len(name) > _MAX_NAME_CHARACTERS or not name.isprintable():
        raise InvalidRequest(f"'{field}' must have at most {_MAX_NAME_CHARACTERS} printable characters", field)
    current_services().access.tokens.scanner.reject_embedded_credentials(name, field)
    invited_user = current_services().access.user_directory.find_actor(Person(name, has_api_key=True).actor_name)
    if invited_user is not None and current_services().settings.config.ui.oidc is None:  # no SSO user can be meant
        return invited_user.person
    return Person(name, has_api_key=field == "api_key")


async def review_access(viewer: Viewer, *, user: str, api_key: str, token: str, team: str) -> AccessReview:
    """Review the person, token or team that one of the arguments names. Raises InvalidRequest, NotFound."""
    viewer.require_admin_or_auditor()
    if sum(map(bool, (user, api_key, token, team))) != 1:
        raise InvalidRequest("give exactly one of 'user', 'api_key', 'token' and 'team'", "user")
    services = current_services()
    await services.access.freshness.catch_up_with_storage()  # any node may have created an install command
    reviewer = services.access.reviewer
    if token:
        return await reviewer.review_token(token)
    if team:
        return await reviewer.review_team(team)
    return await reviewer.review_person(parse_person(user, api_key))


async def offboard_person(
    viewer: Viewer,
    person: Person,
    *,
    hand_over: Collection[str],
    in_use: str,
    force: bool,
    end: Collection[str] = (),
    demoted_uid: str = "",
) -> OffboardingResult:
    """Offboard a person, with an audit entry for each credential. Raises the errors of `Offboarding.offboard`."""
    operation = "demotion" if demoted_uid else "offboarding"
    request = current_request()
    services = current_services()
    user = services.access.user_directory.find_actor(person.actor_name)
    request.set_audit_subject(user.ref if user else Ref(kind=ObjectKind.USER, name=person.name))
    administrator = require_acting_administrator(viewer)
    try:
        decision = InUseDecision(in_use or InUseDecision.REFUSE)
    except ValueError:
        raise InvalidRequest("'in_use' must be 'hand_over', 'end' or 'refuse'", "in_use") from None

    def record_step(action: str, subject: AuditSubject, owner: str) -> None:
        services.audit.record_action(
            **build_audit_sender_fields(request, services.cluster),
            action=action,
            subject=subject,
            owner=owner,
            status=HTTPStatus.OK.value,
            detail=f"{operation} of {person.name}",
        )

    # A new leader must see every host and certificate, or it would take credentials for unused.
    await services.certificates.actions.wait_until_all_current()
    await services.hosts.changes.load_reports()
    await services.access.freshness.catch_up_with_storage()
    offboarding_request = OffboardingRequest(
        person=person,
        successor=viewer.origin,
        administrator=administrator,
        hand_over=hand_over,
        in_use=decision,
        force=force,
        end=end,
        demoted_uid=demoted_uid,
    )
    result = await services.access.offboarding.offboard(offboarding_request, record_step)
    new_role = "role: viewer; " if demoted_uid else ""
    request.set_audit_detail(f"{new_role}ended: {len(result.ended)}; handed over: {len(result.handed_over)}")
    request.failure = result.error
    return result


async def demote_user(
    viewer: Viewer, uid: str, *, hand_over: Collection[str], in_use: str, end: Collection[str] = ()
) -> OffboardingResult:
    """Make a user a viewer, and end or hand over the user's credentials. Raises the errors of `offboard_person`."""
    viewer.require_admin()
    person = current_services().access.users.get_user(uid).person
    return await offboard_person(
        viewer, person, hand_over=hand_over, in_use=in_use, force=False, end=end, demoted_uid=uid
    )


async def readmit_user(viewer: Viewer, name: str) -> None:
    """Let an offboarded user log in again. Raises AdministratorsOnly, InvalidRequest, NotFound, storage errors."""
    viewer.require_admin()
    person = parse_person(name, "")
    current_request().set_audit_subject(Ref(kind=ObjectKind.USER, name=person.name))
    await current_services().access.offboarded_users.readmit(person.name, viewer.origin.creator)
