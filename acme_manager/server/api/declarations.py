"""`/api/v1/declarations`: the dry run behind `acme-manager diff` and `acme-manager apply`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import AccessDenied, AdministratorsOnly, InvalidRequest
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.access.team import Team, TeamSettings
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.endpoints.endpoint import EndpointParams
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.actions.access.inheritance import (
    describe_team_inheritance,
    reject_unconfirmed_inheritance,
)
from acme_manager.server.actions.settings_declarations import (
    DnsCredentialsDeclaration,
    IssuerDeclaration,
    check_dns_credentials_declarations,
    check_issuer_declarations,
)
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.auth import has_bearer_authorization, require_api_key, require_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.certificates.declarations import DeclarationResult
from acme_manager.server.services.features.endpoints.declarations import check_endpoint_declarations

routes = Blueprint("declarations", __name__, url_prefix="/api/v1/declarations")

_MAX_DECLARATIONS_PER_LIST = 5000
_LISTS_FOR_TOKENS = frozenset({"certificates", "endpoints", "deleted_certificates", "deleted_endpoints"})


@attrs.frozen(kw_only=True)
class TeamDeclaration(TeamSettings):
    """All settings of a team, as in PUT `/api/v1/team/{owner}`. An omitted field is empty."""

    owner: str = ""

    def to_team(self) -> Team:
        """Return the settings as a team."""
        return Team(**{field: getattr(self, field) for field in attrs.fields_dict(TeamSettings)})


@attrs.frozen(kw_only=True)
class TokenDeclaration(TokenParams):
    """All settings of a named token. An omitted field is empty. `moved_from` is a previous `OWNER/NAME`."""

    moved_from: str = ""


@attrs.frozen(kw_only=True)
class CertificateDeclaration(CertificateParams):
    """All settings of an owner's certificate whose key the server generates. An omitted field is empty.

    `moved_from` is a previous ID of the certificate.
    """

    owner: str = ""
    reuse_key: bool = False
    moved_from: str = ""


@attrs.frozen(kw_only=True)
class DeclarationsParams:
    """The body of POST `/api/v1/declarations/check`. Each token needs `username` and `token_name`.

    `deleted_certificates` and `deleted_endpoints` are the IDs that the same plan deletes. Each ID frees a place in its
    owner's quota, if the object exists and the caller's restrictions cover the object.
    """

    dns_credentials: tuple[DnsCredentialsDeclaration, ...] = ()
    issuers: tuple[IssuerDeclaration, ...] = ()
    teams: tuple[TeamDeclaration, ...] = ()
    tokens: tuple[TokenDeclaration, ...] = ()
    certificates: tuple[CertificateDeclaration, ...] = ()
    endpoints: tuple[EndpointParams, ...] = ()
    deleted_certificates: tuple[str, ...] = ()
    deleted_endpoints: tuple[str, ...] = ()


class DeclarationErrorResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A reason for which the server would refuse a declaration. `field` is empty if no single field is the cause."""

    field: str
    detail: str


class DeclarationResultResponse(msgspec.Struct, frozen=True, kw_only=True):
    """What applying a declaration would do.

    - `id`: the owner of a team, the ID of an existing token, the ID of a certificate, or `OWNER/TITLE` of an endpoint.
    - `changed_fields`: the fields that differ from the existing object. Another spelling of a value is no difference.
    - `replaces`: the existing certificate would be reissued, or the existing token would need a new secret.
    - `moved_from`: the ID from which the object has yet to be renamed. The other fields then describe that object.
    - `required_secrets`: the secret fields without which an issuer or DNS credentials can't be saved.
    - `required_deletions`: the planned deletions that have to come first, because the owner's quota is full.
    - `cancelled_changes`: the changes of a pending edit that the declaration lacks. Cancel that edit's order first.
    - `confirmation_reason`: why a new issuer can be saved only with `allow_in_use`; otherwise empty.
    - `warnings`: signs of a mistake that the server would accept, such as a new owner without a team.
    """

    id: str
    exists: bool
    changed_fields: list[str]
    replaces: bool
    moved_from: str
    required_secrets: list[str]
    required_deletions: list[str]
    cancelled_changes: list[str]
    confirmation_reason: str
    warnings: list[str]
    errors: list[DeclarationErrorResponse]


class DeclarationsCheckResponse(msgspec.Struct, frozen=True, kw_only=True):
    """One result for each declaration, in the order of the request.

    `cluster_id` is the same on all nodes of a cluster, and differs between clusters. It is empty while storage is down.
    """

    cluster_id: str
    dns_credentials: list[DeclarationResultResponse]
    issuers: list[DeclarationResultResponse]
    teams: list[DeclarationResultResponse]
    tokens: list[DeclarationResultResponse]
    certificates: list[DeclarationResultResponse]
    endpoints: list[DeclarationResultResponse]


@routes.post("/check")
@describe_route(
    {200: DeclarationsCheckResponse},
    body=DeclarationsParams,
    security=ANY_CALLER,
    problems=(400, 401, 403, 408, 409, 413, 503),
    is_dry_run=True,
)
async def check_declarations() -> Response:
    """Compare declared resources with the server's state (dry run).

    Returns what would change, and why the server would refuse a change. Tokens and certificates are checked against the
    limits of the teams in the request. Approvals and domain validation are not checked. Nothing is changed, so a
    read-only API key is enough. Each list can have up to 5,000 entries.

    A token can check the certificates and endpoints of its owner, within its own restrictions. Its scopes are not
    checked, so that a read-only token can compute a plan.
    """
    token = _authenticate_caller()
    params = await read_json_body(DeclarationsParams, strict=True)
    for field, declarations in attrs.asdict(params, recurse=False).items():
        if token is not None and declarations and field not in _LISTS_FOR_TOKENS:
            raise AdministratorsOnly
        if len(declarations) > _MAX_DECLARATIONS_PER_LIST:
            raise InvalidRequest(
                f"'{field}' has more than {_MAX_DECLARATIONS_PER_LIST} entries: send several requests", field
            )
    services = current_services()
    checker = services.make_declaration_checker(token)
    credentials = await check_dns_credentials_declarations(params.dns_credentials)
    issuers = await check_issuer_declarations(params.issuers, params.dns_credentials)
    checker.expect_settings(issuers, credentials)
    teams = await checker.check_teams((team.owner, team.to_team()) for team in params.teams)
    for team, result in zip(params.teams, teams, strict=True):
        await _check_team_inheritance(team, result)
    tokens = await checker.check_tokens([(declared, declared.moved_from) for declared in params.tokens])
    certificates = await checker.check_certificates(
        [(declared.owner, declared, declared.moved_from) for declared in params.certificates],
        params.deleted_certificates,
    )
    endpoints = await check_endpoint_declarations(
        services.features.endpoints, checker, params.endpoints, params.deleted_endpoints
    )
    return json_response(
        DeclarationsCheckResponse(
            cluster_id=await checker.read_cluster_id(),
            dns_credentials=await _check_secrets_and_build_results(params.dns_credentials, credentials, {}),
            issuers=await _check_secrets_and_build_results(params.issuers, issuers, {}),
            teams=await _check_secrets_and_build_results(params.teams, teams, {"username": "owner"}),
            tokens=await _check_secrets_and_build_results(params.tokens, tokens, {"owner": "username"}),
            certificates=await _check_secrets_and_build_results(
                params.certificates, certificates, {"username": "owner"}
            ),
            endpoints=await _check_secrets_and_build_results(params.endpoints, endpoints, {"username": "owner"}),
        )
    )


async def _check_team_inheritance(declared: TeamDeclaration, result: DeclarationResult) -> None:
    inheritance = await describe_team_inheritance(declared.owner)
    with result.collect_errors():
        reject_unconfirmed_inheritance(declared.owner, declared.to_team(), inheritance)
        if inheritance:
            result.warnings.append(inheritance)


def _authenticate_caller() -> Token | None:
    """Return the caller's token, or None for an API key, which takes precedence."""
    if "X-API-Key" in current_request().headers or not has_bearer_authorization():
        require_api_key(is_dry_run=True)
        return None
    token = require_token()
    if token.is_limited_to_bindings:
        raise AccessDenied(
            "the token of a host, or for chosen certificates, can't check declarations: use another token"
        )
    return token


async def _check_secrets_and_build_results(
    declarations: Sequence[Any], results: Sequence[DeclarationResult], field_names: Mapping[str, str]
) -> list[DeclarationResultResponse]:
    """Return the results with the field names of the request, and with errors for secrets in the declarations."""
    responses = []
    yielder = PeriodicYielder()
    for declaration, result in zip(declarations, results, strict=True):
        with result.collect_errors():
            await current_services().access.tokens.scanner.reject_credentials_in_fields(
                attrs.asdict(declaration, recurse=False)
            )
        await yielder.yield_if_due()
        errors = []
        for error in result.errors:
            field = field_names.get(error.where, error.where)
            detail = error.message.replace(f"'{error.where}'", f"'{field}'")
            errors.append(DeclarationErrorResponse(field=field, detail=detail))
        responses.append(
            DeclarationResultResponse(
                id=result.id,
                exists=result.exists,
                changed_fields=[field_names.get(field, field) for field in result.changed_fields],
                replaces=result.replaces,
                moved_from=result.moved_from,
                required_secrets=result.required_secrets,
                required_deletions=result.required_deletions,
                cancelled_changes=result.cancelled_changes,
                confirmation_reason=result.confirmation_reason,
                warnings=result.warnings,
                errors=errors,
            )
        )
    return responses
