"""`/api/v1/impact`: what stops working if something is deleted, revoked, replaced or retired."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.config.stored_dns_credentials import DnsCredentialsUpdateParams
from acme_manager.common.config.stored_issuer import IssuerUpdateParams
from acme_manager.common.errors import CertificateNotFound, InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import OwnerData
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, CertificateParams
from acme_manager.domain.certificates.keys import parse_key_type
from acme_manager.domain.limits.sizes import MAX_CSR_BYTES, limited_text_field, validate_field_sizes
from acme_manager.domain.request_bodies import parse_revocation_reason
from acme_manager.domain.text.sanitize import normalize_pasted_csr
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.access.tokens import TokenUpdateParams, analyze_token_update
from acme_manager.server.actions.dns_credentials import (
    analyze_dns_credentials_deletion,
    analyze_dns_credentials_updates,
)
from acme_manager.server.actions.issuer_settings import analyze_issuer_deletion, analyze_issuer_update
from acme_manager.server.api.certificates.default_revocation import warn_about_default_revocation
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.impact.model import Impact, ImpactAction, build_missing_impact

routes = Blueprint("impact", __name__, url_prefix="/api/v1")

_MAX_OBJECTS_PER_REQUEST = 1000
_FIELDS_BY_ACTION = {
    ImpactAction.DELETE: ("certificates", "no_revoke", "tokens", "teams", "issuers", "dns_credentials"),
    ImpactAction.REVOKE: ("certificates", "tokens", "teams", "serials"),
    ImpactAction.REVOKE_EARLIER: ("certificates",),
    ImpactAction.REPLACE: ("certificates", "tokens", "end_tokens"),
    ImpactAction.REPLACE_KEEPING_ACCOUNTS: ("tokens",),
    ImpactAction.RENAME: ("certificates",),
    ImpactAction.TRANSFER: ("certificates",),
    ImpactAction.RETIRE: ("root",),
    ImpactAction.UPDATE: ("certificate_updates", "token_updates", "dns_credentials_updates", "issuer_updates"),
}


@attrs.frozen(kw_only=True)
class CertificateUpdateParams:
    """A certificate's ID, and all names that the certificate would have.

    - `issuer`: the new issuer, if the update changes the issuer.
    - `move_to`: the update's `move_to`, if any.
    - `key_type` or `csr`: the new value, if the update changes the key.
    - `reuse_key`: the new value, if the update changes this setting.
    - `revocation_reason`: set this if the update revokes the old certificate.
    """

    id: str = ""
    names: tuple[str, ...] = ()
    issuer: str = ""
    move_to: str = ""
    key_type: str = ""
    csr: str = limited_text_field(MAX_CSR_BYTES, converter=normalize_pasted_csr)
    reuse_key: bool | None = None
    revocation_reason: str = ""


@attrs.frozen(kw_only=True)
class ImpactParams:
    """The body of POST `/api/v1/impact`.

    - `action`: `delete`, `revoke`, `revoke_earlier`, `replace`, `replace_keeping_accounts`, `retire`, `rename`,
      `transfer` or `update`.
    - `certificates`: certificate IDs, `OWNER/NAME` or `OWNER/ISSUER/DOMAIN`. `replace` replaces the key, and revokes
      the old certificate.
    - `no_revoke`: for `delete`, assume that the deletions of certificates set `revoke` to false.
    - `tokens`: token IDs. `replace` gives the token a new secret, and ends its ACME accounts.
      `replace_keeping_accounts` only gives it a new secret.
    - `end_tokens`: for `replace`, the IDs of tokens that are revoked before the keys are replaced.
    - `teams`: the owners of teams that are deleted together with their tokens.
    - `issuers`, `dns_credentials`: for `delete`, the names of issuers and of DNS credentials. Their impact leaves out
      the `certificates` of the same request.
    - `serials`: for `revoke`, serial numbers of the private CA `issuer`.
    - `root`: for `retire`, the SHA-256 fingerprint of a root of the private CA `issuer`.
    - `certificate_updates`, `token_updates`: for `update`, the new names of certificates and new rights of tokens.
    - `dns_credentials_updates`: for `update`, the new zones and owners of DNS credentials.
    - `issuer_updates`: for `update`, the new CA, challenge and lifetimes of issuers.
    """

    action: str = ""
    certificates: tuple[str, ...] = ()
    no_revoke: bool = False
    tokens: tuple[str, ...] = ()
    end_tokens: tuple[str, ...] = ()
    teams: tuple[str, ...] = ()
    issuers: tuple[str, ...] = ()
    dns_credentials: tuple[str, ...] = ()
    issuer: str = ""
    serials: tuple[str, ...] = ()
    root: str = ""
    certificate_updates: tuple[CertificateUpdateParams, ...] = ()
    token_updates: tuple[TokenUpdateParams, ...] = ()
    dns_credentials_updates: tuple[DnsCredentialsUpdateParams, ...] = ()
    issuer_updates: tuple[IssuerUpdateParams, ...] = ()


class ImpactResponse(msgspec.Struct, frozen=True, kw_only=True):
    """One impact for each object, grouped by kind, and within a kind in the order of the request."""

    impacts: Sequence[Impact]


@routes.post("/impact")
@describe_route(
    {200: ImpactResponse},
    body=ImpactParams,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 408, 413, 500, 503),
    is_dry_run=True,
)
async def analyze_impact() -> Response:
    """Show what stops working after a deletion, revocation, replacement or retirement (dry run).

    The answer comes from the hosts' last reports, the orders of ACME clients, the downloads of the last 90 days, and
    the token uses of the last 32 days. Nothing is changed, so a read-only API key is enough. A token can ask only about
    the certificates that it can see. A request can name up to 1,000 objects.
    """
    viewer = await require_viewer(is_dry_run=True)
    params = await read_json_body(ImpactParams, strict=True)
    action = _validate_params(params)
    server_settings = (params.issuer, params.issuers, params.dns_credentials, params.dns_credentials_updates)
    tokens = (params.tokens, params.end_tokens, params.token_updates)
    if any((*tokens, params.teams, params.issuer_updates, *server_settings)):
        viewer.require_admin_or_auditor()
    private_cas = current_services().features.private_cas
    impacts = await _analyze_certificates(viewer, params, action)
    impacts += await _analyze_tokens(params.end_tokens, ImpactAction.REVOKE, impacts)
    impacts += [await _analyze_certificate_update(viewer, update) for update in params.certificate_updates]
    impacts += [await analyze_token_update(update) for update in params.token_updates]
    impacts += await _analyze_tokens(params.tokens, action)
    impacts += await _analyze_teams(params.teams)
    deleted_keys = frozenset(params.certificates)
    impacts += [await analyze_issuer_deletion(name, deleted_keys) for name in params.issuers]
    impacts += [
        await analyze_dns_credentials_deletion(name, deleted_keys, params.dns_credentials)
        for name in params.dns_credentials
    ]
    impacts += await analyze_dns_credentials_updates(params.dns_credentials_updates)
    impacts += [await analyze_issuer_update(update) for update in params.issuer_updates]
    if params.serials:
        impacts += await private_cas.analyze_revocations(params.issuer, params.serials)
    if params.root:
        impacts.append(await private_cas.analyze_retirement(params.issuer, params.root))
    return json_response(ImpactResponse(impacts=impacts))


def _validate_params(params: ImpactParams) -> ImpactAction:
    """Return the action. Raises InvalidRequest for an object that the action does not apply to."""
    if params.action not in _FIELDS_BY_ACTION:
        raise InvalidRequest(f"'action' must be one of: {', '.join(ImpactAction)}", "action")
    action = ImpactAction(params.action)
    for field, value in attrs.asdict(params).items():
        if value and field not in {"action", "issuer", *_FIELDS_BY_ACTION[action]}:
            accepted = ", ".join(_FIELDS_BY_ACTION[action])
            raise InvalidRequest(f"the action '{action}' does not apply to '{field}', but only to: {accepted}", field)
    if bool(params.issuer) != bool(params.serials or params.root):
        raise InvalidRequest("'serials' and 'root' need 'issuer', and 'issuer' needs one of them", "issuer")
    object_ids = {
        "certificates": [*params.certificates, *(update.id for update in params.certificate_updates)],
        "tokens": [*params.tokens, *params.end_tokens, *(update.id for update in params.token_updates)],
        "teams": params.teams,
        "issuers": [*params.issuers, *(update.id for update in params.issuer_updates)],
        "dns_credentials": [*params.dns_credentials, *(update.id for update in params.dns_credentials_updates)],
        "serials": params.serials,
    }
    if sum(map(len, object_ids.values())) > _MAX_OBJECTS_PER_REQUEST:
        raise InvalidRequest(f"the request names more than {_MAX_OBJECTS_PER_REQUEST} objects: send several requests")
    for field, ids in object_ids.items():
        if len(set(ids)) < len(ids):
            raise InvalidRequest(f"the request names one of its {field} twice: remove the duplicate", field)
    return action


async def _analyze_certificates(viewer: Viewer, params: ImpactParams, action: ImpactAction) -> list[Impact]:
    services = current_services()
    keys = params.certificates
    certificates = {}
    for key in keys:
        with suppress(CertificateNotFound):
            certificates[key] = services.certificates.actions.get_metadata(
                CertificateId.from_key(key), viewer.read_access
            )
    impacts = await services.impact.analyze_certificates(
        list(certificates.values()), action, viewer.read_access, frozenset(params.end_tokens)
    )
    impact_by_key = dict(zip(certificates, impacts, strict=True))
    if action is ImpactAction.DELETE and not params.no_revoke:
        impact_by_key = await _apply_default_revocations(viewer, certificates, impact_by_key)
    return [impact_by_key.get(key) or await _analyze_missing_certificate(viewer, key, action) for key in keys]


async def _apply_default_revocations(
    viewer: Viewer, certificates: Mapping[str, Certificate], deletion_impacts: Mapping[str, Impact]
) -> dict[str, Impact]:
    """Return the impacts of deletions that omit `revoke`, given the impacts of deletions that revoke nothing."""
    services = current_services()
    impacts = {}
    revoked = {}
    async for key, certificate in CooperativeIterator(certificates.items()):
        if await services.certificates.deletion.revokes_by_default(certificate):
            revoked[key] = certificate
        else:
            impacts[key] = warn_about_default_revocation(deletion_impacts[key], certificate)
    revocations = await services.impact.analyze_certificates(
        list(revoked.values()), ImpactAction.REVOKE, viewer.read_access
    )
    for key, impact in zip(revoked, revocations, strict=True):
        impacts[key] = msgspec.structs.replace(impact, revokes=True)
    return impacts


async def _analyze_missing_certificate(viewer: Viewer, key: str, action: ImpactAction) -> Impact:
    certificate_id = CertificateId.from_key(key)
    if action is ImpactAction.REVOKE and viewer.read_access.covers(OwnerData(certificate_id.owner)):
        return await current_services().impact.analyze_revocation_after_deletion(certificate_id)
    return build_missing_impact("certificate", key)


async def _analyze_certificate_update(viewer: Viewer, update: CertificateUpdateParams) -> Impact:
    services = current_services()
    names = ",".join(update.names)
    validate_field_sizes(CertificateParams(san=names, csr=update.csr, key_type=update.key_type))
    try:
        certificate = services.certificates.actions.get_metadata(CertificateId.from_key(update.id), viewer.read_access)
    except CertificateNotFound:
        return build_missing_impact("certificate", update.id)
    impact = await services.update_impact.analyze_certificate_update(
        certificate,
        viewer.read_access,
        caller_id=viewer.get_acting_token(certificate.owner).id,
        names=update.names,
        issuer=update.issuer,
        move_to=update.move_to,
        key_type=parse_key_type(update.key_type) if update.key_type else "",
        csr=update.csr,
        reuse_key=update.reuse_key,
        revoke=parse_revocation_reason(update.revocation_reason),
    )
    return impact if update.revocation_reason else warn_about_default_revocation(impact, certificate)


async def _analyze_tokens(
    token_ids: Sequence[str], action: ImpactAction, combined_with: Sequence[Impact] = ()
) -> list[Impact]:
    if not token_ids:
        return []
    services = current_services()
    wanted_ids = set(token_ids)
    tokens = [token for token in services.access.tokens.list_tokens() if token.id in wanted_ids]
    impact_by_id = {impact.id: impact for impact in await services.impact.analyze_tokens(tokens, action, combined_with)}
    return [impact_by_id.get(token_id) or build_missing_impact("token", token_id) for token_id in token_ids]


async def _analyze_teams(owners: Sequence[str]) -> list[Impact]:
    if not owners:
        return []
    services = current_services()
    teams = services.access.teams.list_teams()
    impacts = await services.impact.analyze_team_deletions([owner for owner in owners if owner in teams])
    impact_by_owner = {impact.id: impact for impact in impacts}
    return [impact_by_owner.get(owner) or build_missing_impact("team", owner) for owner in owners]
