"""`/api/v1/restore-review`: the credentials that a restore of storage may have brought back."""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.restore_review import complete_restore_review
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.backup.inventory import (
    RestoredEntries,
)

routes = Blueprint("restore_review", __name__, url_prefix="/api/v1/restore-review")


class RestoredTokenResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A token, valid or expired, whose secret is from before the restore.

    - `used_since`: true if the token was used after the restore. Use by its ACME accounts is not recorded.
    - `acme_accounts`: the number of ACME accounts that can order with the token's permissions.
    - `held_certificates`: the certificates on hold that the token can access.
    """

    id: str
    owner: str
    label: str
    created_by: str
    used_since: bool
    acme_accounts: int
    held_certificates: list[str]


class RestoreReviewResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The open review of a restore.

    `teams` are up to 100 deleted teams that a snapshot has brought back under running nodes.
    `suspended_users` were made viewers by the restore, and need new invitation links, also after the review.
    `held_certificates` were revoked after the backup. Their names get no new certificate until the review is complete.
    `unknown_serials` has the serial numbers of up to 100 revoked certificates that the backup lacks. Their keys can't
    be blocked. If there are any, tokens from before the restore get no new names from a private CA until then.
    `entries` are the tokens, certificates and other entries that the restore has changed, or may have changed.
    """

    restored_at: str
    tokens: list[RestoredTokenResponse]
    teams: list[str]
    suspended_users: list[str]
    held_certificates: list[str]
    unknown_serials: list[str]
    entries: list[RestoredEntries]


@routes.get("")
@describe_admin_route({200: RestoreReviewResponse}, problems=(401, 404, 503))
async def show_restore_review() -> Response:
    """List the tokens to review after a restore.

    The response is 404 if no review is open.
    """
    services = current_services()
    review = services.access.restore_reviews.require_open_review()
    tokens = [
        RestoredTokenResponse(
            id=restored.token.id,
            owner=restored.token.username,
            label=restored.token.token_name or restored.token.purpose,
            created_by=restored.token.creator,
            used_since=restored.was_used_since,
            acme_accounts=len(services.acme_clients.get_active_account_origins(restored.token.id)),
            held_certificates=list(restored.held_certificates),
        )
        for restored in await services.access.restore_reviews.list_restored_tokens(review)
    ]
    response = RestoreReviewResponse(
        restored_at=format_rfc3339(review.restored_at),
        tokens=tokens,
        teams=list(review.teams),
        suspended_users=services.access.restore_reviews.list_suspended_users(),
        held_certificates=services.access.restore_reviews.list_held_certificates(),
        unknown_serials=list(review.unknown_serials),
        entries=await services.access.restore_reviews.list_restored_entries(review),
    )
    return json_response(response)


@routes.post("/complete")
@runs_on_leader("storage.review")
@describe_admin_route({204: Nothing}, problems=(401, 403, 404, 503, 504), preview="GET /api/v1/restore-review")
async def complete_review() -> Response:
    """Complete the review of a restore.

    The alert ends, and the certificates on hold can be replaced. Revoke the tokens that must stay invalid first.
    """
    await complete_restore_review(Viewer.from_api_key(require_api_key()))
    return Response(b"", 204)
