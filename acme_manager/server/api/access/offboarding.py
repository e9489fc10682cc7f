"""`/api/v1/access-review` and `/api/v1/users`: what a person, token or team has obtained, and offboarding."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from operator import attrgetter

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.audit.entries import AuditGap
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.times import format_rfc3339, format_unix_milliseconds
from acme_manager.server.actions.access.offboarding import (
    AccessReviewQuery,
    demote_user,
    offboard_person,
    parse_person,
    readmit_user,
    review_access,
)
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json
from acme_manager.server.services.access.offboarding.access_review import AccessReview
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardingRecord
from acme_manager.server.services.access.offboarding.service import OffboardingResult

routes = Blueprint("offboarding", __name__, url_prefix="/api/v1")

_MAX_LISTED_CERTIFICATES = 10_000


class ObtainedToken(msgspec.Struct, frozen=True, kw_only=True):
    """A token in an access review.

    - `hosts`: the hosts that have reported with the token.
    - `endpoint_count`: the number of monitored endpoints that these hosts check.
    - `in_use`: true if hosts, ACME clients or API clients depend on the token, as in POST `/api/v1/impact`.
    - `last_used_at`: the last recorded use, give or take a day.
    - `usage_unknown`: true if the token may have other users, because records of use are lost or unreadable.
    - `keeps_secret`: true if a hand-over keeps the secret, because the server has never shown it to the person.
    - `sync_issuer`: the issuer from which the token's host may get certificates for its sites; otherwise empty.
    """

    id: str
    owner: str
    label: str
    origin: CredentialOrigin
    hosts: list[str]
    endpoint_count: int
    in_use: bool
    last_used_at: datetime | None
    usage_unknown: bool
    keeps_secret: bool
    sync_issuer: str


class ObtainedAcmeAccount(msgspec.Struct, frozen=True, kw_only=True):
    """An ACME account in an access review, with the IDs of its certificates. `origin` is null if it is unknown."""

    id: str
    owner: str
    token_id: str
    origin: CredentialOrigin | None
    client: str
    certificates: list[str]


class ObtainedInstallCommand(msgspec.Struct, frozen=True, kw_only=True):
    """An open install command in an access review."""

    id: str
    certificate_id: str
    expires_at: str


class CertificateIdList(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates, and the IDs of the first 10,000."""

    total: int
    ids: list[str]


class ChangedSetting(msgspec.Struct, frozen=True, kw_only=True):
    """A team, or a stored receiver, issuer or set of DNS credentials. `kind` is a label for people."""

    kind: str
    name: str


class AccessReviewResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The credentials of a person, token or team, and the certificates whose private keys they may have.

    - `downloadable_keys`: certificates with a server-generated key that they could have downloaded, or with a key on
      a host that one of their tokens belongs to.
    - `own_keys`: certificates that they have requested with a key of their own.
    - `pending_csrs`: CSRs for a key of their own that wait for an imported certificate. An offboarding cancels them.
    - `deleted_certificates`: certificates of both kinds that were deleted without revocation, and are still valid.
      An existing certificate, or another deleted certificate, may have the same ID.
    - `unattributed_tokens`: the IDs of tokens that a person may also know. Either an earlier release did not record
      who obtained the token or one of its ACME accounts, or the token's owner has the person's name.
    - `related_users`: the invited users whom a person has invited, also indirectly, or who have the person's name. The
      person may have their API keys or links, which stay valid after an offboarding.
    - `unused_invitations`: the users who have a valid link from the person. An offboarding ends these links.
    - `api_key_namesake`: true if an admin API key with the name of this SSO user is configured, or has left
      credentials. Review and offboard its holder separately, with `api_key`.
    - `person_unknown`: true if the server has no record of the person, whose name may be misspelled.
    - `changed_settings`: the stored settings that a person has added or edited. An offboarding does not change them.
    - `downloaded_backups`: the backup files that a person has downloaded. With the storage secret or the backup key,
      a file reveals all private keys and secrets of its time.
    - `key_search_complete`: false if other certificates with a downloaded key may be missing. Repeat the request.
    - `history_complete`: false if the search of the audit log ended early, so that older logins and tokens are missing.
    - `history_expired`: true if the oldest audit entries have expired, so that their key downloads are missing.
    - `history_since`: the time of the oldest audit entry that was searched.
    - `history_gaps`: the periods whose key downloads, logins, tokens and requests may be missing, newest first.
    """

    tokens: list[ObtainedToken]
    acme_accounts: list[ObtainedAcmeAccount]
    install_commands: list[ObtainedInstallCommand]
    downloadable_keys: CertificateIdList
    own_keys: CertificateIdList
    pending_csrs: CertificateIdList
    deleted_certificates: CertificateIdList
    unattributed_tokens: list[str]
    related_users: list[str]
    unused_invitations: list[str]
    api_key_namesake: bool
    person_unknown: bool
    changed_settings: list[ChangedSetting]
    downloaded_backups: list[str]
    key_search_complete: bool
    history_complete: bool
    history_expired: bool
    history_since: str | None
    history_gaps: list[AuditGap]


@attrs.frozen(kw_only=True)
class OffboardingParams:
    """The body of POST `/api/v1/users/offboard`.

    - `user`: the username of an SSO user.
    - `api_key`: instead of `user`, the name of an invited user, who is then removed, or of an admin API key that you
      have removed from the configuration.
    - `hand_over`: the IDs of the tokens and ACME accounts that keep working, with you as their creator.
    - `in_use`: `hand_over` or `end`, for the other credentials that are in use, or whose usage is unknown. By default,
      they cause status 409.
    - `force`: offboard a person of whom the server has no record.
    """

    user: str = ""
    api_key: str = ""
    hand_over: tuple[str, ...] = ()
    in_use: str = ""
    force: bool = False


@attrs.frozen(kw_only=True)
class DemotionParams:
    """The body of POST `/api/v1/users/{id}/demote`. Both fields are as in POST `/api/v1/users/offboard`."""

    hand_over: tuple[str, ...] = ()
    in_use: str = ""


class NewTokenSecret(msgspec.Struct, frozen=True, kw_only=True):
    """The new secret of a token that was handed over, and the hosts that need it. It is shown only once."""

    id: str
    token: str
    hosts: list[str]


class OffboardingResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The review from before an offboarding, and the IDs of the credentials that `ended` or were `handed_over`.

    If `error` is not empty, some tokens still have their old secret: save the new secrets, and repeat the request.
    """

    review: AccessReviewResponse
    ended: list[str]
    handed_over: list[str]
    new_secrets: list[NewTokenSecret]
    error: str


@attrs.frozen(kw_only=True)
class ReadmissionParams:
    """The body of POST `/api/v1/users/readmit`: the username of an offboarded `user`."""

    user: str = ""


class OffboardedUserResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An SSO user who can't log in."""

    name: str
    offboarded_at: str
    offboarded_by: str


@routes.get("/access-review")
@describe_admin_route({200: AccessReviewResponse}, query=AccessReviewQuery, problems=(400, 401, 404, 503))
async def show_access_review() -> Response:
    """Show everything that a person, a token or a team has obtained.

    Use this before you offboard a person, after a token has leaked, or after you have deleted a team.
    """
    query = parse_query(AccessReviewQuery)
    review = await review_access(
        Viewer.from_api_key(require_api_key()),
        user=query.user,
        api_key=query.api_key,
        token=query.token,
        team=query.team,
    )
    return json_response(await _convert_review(review))


@routes.post("/users/offboard")
@runs_on_leader("user.offboard")
@describe_admin_route(
    {200: OffboardingResponse},
    body=OffboardingParams,
    problems=(*WRITE_PROBLEMS, 403, 409),
    preview="GET /api/v1/access-review",
)
async def offboard_user() -> Response:
    """Offboard a person.

    Ends the person's sessions, refuses further logins, and ends the tokens, ACME accounts and install commands that
    the person has obtained, except those that you hand over. Certificates stay valid. To see what would end, use
    GET `/api/v1/access-review`. After a failure, repeat the request.
    """
    params = await read_json_body(OffboardingParams, strict=True)
    result = await offboard_person(
        Viewer.from_api_key(require_api_key()),
        parse_person(params.user, params.api_key),
        hand_over=params.hand_over,
        in_use=params.in_use,
        force=params.force,
    )
    return await _respond_with_result(result)


@routes.post("/users/<id>/demote")
@runs_on_leader("user.update")
@describe_admin_route(
    {200: OffboardingResponse},
    body=DemotionParams,
    problems=(*WRITE_PROBLEMS, 403, 404, 409),
    preview="GET /api/v1/access-review",
)
async def demote_invited_user(id: str) -> Response:
    """Make another user a viewer, and end or hand over the user's credentials.

    The user keeps the API key. Tokens, ACME accounts and install commands end as in an offboarding. After a failure,
    repeat the request.
    """
    params = await read_json_body(DemotionParams, strict=True)
    viewer = Viewer.from_api_key(require_api_key())
    return await _respond_with_result(await demote_user(viewer, id, hand_over=params.hand_over, in_use=params.in_use))


async def _respond_with_result(result: OffboardingResult) -> Response:
    new_secrets = [
        NewTokenSecret(id=secret.token.id, token=secret.bearer, hosts=list(secret.hosts))
        for secret in result.new_secrets
    ]
    response = OffboardingResponse(
        review=await _convert_review(result.review),
        ended=result.ended,
        handed_over=result.handed_over,
        new_secrets=new_secrets,
        error=result.error,
    )
    return json_response(response)


@routes.get("/users/offboarded")
@describe_admin_route({200: list[OffboardedUserResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_offboarded_users() -> Response:
    """List the offboarded SSO users, the latest first."""

    def to_response(record: OffboardingRecord) -> OffboardedUserResponse:
        return OffboardedUserResponse(
            name=record.name, offboarded_at=format_rfc3339(record.changed_at), offboarded_by=record.changed_by
        )

    return await paginate_as_json(
        current_services().access.offboarded_users.list_offboarded, attrgetter("sort_key"), to_response
    )


@routes.post("/users/readmit")
@runs_on_leader("user.readmit")
@describe_admin_route(
    {204: Nothing}, body=ReadmissionParams, problems=(*WRITE_PROBLEMS, 403, 404), preview="GET /api/v1/users/offboarded"
)
async def readmit_offboarded_user() -> Response:
    """Let an offboarded SSO user log in again.

    The sessions and credentials that the offboarding has ended stay invalid.
    """
    params = await read_json_body(ReadmissionParams, strict=True)
    await readmit_user(Viewer.from_api_key(require_api_key()), params.user)
    return Response(b"", 204)


async def _convert_review(review: AccessReview) -> AccessReviewResponse:
    credentials = review.credentials
    tokens = [
        ObtainedToken(
            id=reviewed.token.id,
            owner=reviewed.token.username,
            label=reviewed.token.token_name or reviewed.token.purpose,
            origin=reviewed.token.origin,
            hosts=list(reviewed.hosts),
            endpoint_count=reviewed.endpoint_count,
            in_use=reviewed.is_in_use,
            last_used_at=reviewed.last_used_at,
            usage_unknown=reviewed.is_usage_unknown,
            sync_issuer=reviewed.token.sync_permission.issuer if reviewed.token.sync_permission else "",
            keeps_secret=reviewed.keeps_secret_without(review.history.person),
        )
        async for reviewed in CooperativeIterator(credentials.tokens)
    ]
    accounts = [
        ObtainedAcmeAccount(
            id=account.id,
            owner=account.owner,
            token_id=account.token_id,
            origin=account.origin,
            client=account.client,
            certificates=list(account.certificates),
        )
        for account in credentials.accounts
    ]
    commands = [
        ObtainedInstallCommand(
            id=command.id, certificate_id=command.certificate_key, expires_at=format_rfc3339(command.expires_at)
        )
        for command in credentials.install_commands
    ]
    searched_back_to = review.history.searched_back_to
    return AccessReviewResponse(
        tokens=tokens,
        acme_accounts=accounts,
        install_commands=commands,
        downloadable_keys=_list_certificate_ids(review.downloadable_keys),
        own_keys=_list_certificate_ids(review.own_keys),
        pending_csrs=_list_certificate_ids(review.pending_csrs),
        deleted_certificates=_list_certificate_ids(review.deleted_certificates),
        unattributed_tokens=[token.id for token in review.unattributed_tokens],
        related_users=[user.name for user in review.related_users],
        unused_invitations=[user.name for user in review.unused_invitations],
        api_key_namesake=review.has_api_key_namesake,
        person_unknown=review.history.person is not None and review.history.is_complete and not review.is_person_known,
        changed_settings=[
            ChangedSetting(kind=kind, name=name) for kind, name in sorted(review.history.changed_settings)
        ],
        downloaded_backups=sorted(review.history.downloaded_backups),
        key_search_complete=review.is_key_search_complete,
        history_complete=review.history.is_complete,
        history_expired=review.history.has_expired_entries,
        history_since=format_unix_milliseconds(searched_back_to) if searched_back_to else None,
        history_gaps=review.history.gaps,
    )


def _list_certificate_ids(certificates: Sequence[Certificate]) -> CertificateIdList:
    ids = [certificate.key for certificate in certificates[:_MAX_LISTED_CERTIFICATES]]
    return CertificateIdList(total=len(certificates), ids=ids)
