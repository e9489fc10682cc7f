"""The forms that create the token of a manually configured agent, and the token of an ACME client."""

from __future__ import annotations

import attrs
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.token_scopes import list_default_agent_scopes
from acme_manager.domain.access.holder import MachineKind
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import audit_token_change
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.access.tokens.lifetime import LIMITED_MACHINE_DAYS
from acme_manager.server.web.access.token_forms import (
    enforce_team_token_rules,
    find_form_certificate,
    get_token_form_choices,
    parse_token_form,
    preview_coverage,
    render_new_secret_page,
)
from acme_manager.server.web.acme_server import render_eab_credentials_page
from acme_manager.server.web.rendering.forms import Form, form_page
from acme_manager.server.web.rendering.page import render_page

routes = Blueprint("ui_machine_tokens", __name__, url_prefix="/ui")


@form_page(routes, "agent-token-create", restorable=True)
async def show_agent_token_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for an agent's token. With `certificate`, the agent installs that certificate."""
    viewer.require_token_manager(viewer.owner)
    certificate = find_form_certificate(viewer, form)
    if certificate is not None and "installs" not in form.fields:
        form = form.with_values(
            username=certificate.owner,
            installs=certificate.key.partition("/")[2],
            purpose=f"agent with {format_certificate_title(certificate)}"[:100],
        )
    params = _parse_machine_form(viewer, form, MachineKind.AGENT)
    return await render_page(
        "tokens/agent_form.html",
        viewer,
        params=params,
        default_duration=_get_default_duration(viewer, params),
        is_for_agent=True,
        is_copied=form.is_checked("copied"),
        certificate=certificate,
        coverage=await preview_coverage(attrs.evolve(params, machine=MachineKind.AGENT), None, ()),
        failure=error,
        **get_token_form_choices(viewer),
    )


@show_agent_token_form.on_submit("token.create")
async def submit_create_agent_token(viewer: Viewer, form: Form) -> Response:
    """Create an agent's token, and show its secret this once."""
    viewer.require_token_manager(viewer.owner)
    params = _parse_machine_form(viewer, form, MachineKind.AGENT)
    if params.issuers and not params.domains:
        raise InvalidRequest("allowed issuers apply only to allowed names: add names, or remove issuers", "issuers")
    if not (params.machine or params.domains or params.installs):  # an ordinary token would read all certificates
        raise InvalidRequest(
            "a token whose secret does not rotate needs certificates or allowed names: add either, or create a token "
            "for each machine",
            "installs",
        )
    token, bearer = await _create_token(viewer, params)
    return await render_new_secret_page(viewer, token, bearer, find_form_certificate(viewer, form), is_for_agent=True)


@form_page(routes, "acme-client-create", restorable=True)
async def show_acme_client_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for an ACME client's token, or how to enable the ACME server."""
    viewer.require_token_manager(viewer.owner)
    params = _parse_machine_form(viewer, form, MachineKind.ACME_CLIENT)
    return await render_page(
        "acme_clients/form.html",
        viewer,
        params=params,
        default_duration=_get_default_duration(viewer, params),
        failure=error,
        **get_token_form_choices(viewer),
    )


@show_acme_client_form.on_submit("token.create")
async def submit_create_acme_client(viewer: Viewer, form: Form) -> Response:
    """Create an ACME client's token, and show its EAB credentials. Nobody sees the token's own secret."""
    viewer.require_token_manager(viewer.owner)
    if not current_services().settings.config.acme_server.url:
        raise InvalidRequest("the ACME server is disabled: set acme_server.url in config.yml, and restart all nodes")
    params = _parse_machine_form(viewer, form, MachineKind.ACME_CLIENT)
    if not params.domains:
        raise InvalidRequest("enter the names that the ACME client may order, such as *.shop.example.com", "domains")
    token, _ = await _create_token(viewer, params)
    current_request().audit_detail += "; EAB credentials shown"
    return await render_eab_credentials_page(viewer, token)


def _parse_machine_form(viewer: Viewer, form: Form, kind: MachineKind) -> TokenParams:
    """Return the requested token: an ordinary token if its secret must not rotate."""
    params = parse_token_form(viewer, form)
    return attrs.evolve(
        params,
        machine="" if form.is_checked("copied") else kind,
        scope=_choose_scopes(kind, params),
    )


def _choose_scopes(kind: MachineKind, params: TokenParams) -> tuple[Scope, ...]:
    if kind is MachineKind.ACME_CLIENT:
        return (Scope.CREATE,)
    return tuple(map(Scope, list_default_agent_scopes(has_domains=bool(params.domains))))


def _get_default_duration(viewer: Viewer, params: TokenParams) -> str:
    """Return the lifetime of a token whose form has no duration; empty if the token does not expire."""
    tokens = current_services().access.tokens
    if params.machine:
        return tokens.lifetimes.apply_machine_lifetime(params, viewer.origin).duration
    if viewer.admin and tokens.lifetimes.may_create_lasting(params.username, viewer.origin):
        return ""
    return tokens.lifetimes.apply_default_lifetime(params, LIMITED_MACHINE_DAYS).duration


async def _create_token(viewer: Viewer, params: TokenParams) -> tuple[Token, str]:
    duration = params.duration or _get_default_duration(viewer, params)
    params = attrs.evolve(params, duration="" if duration.lower() == "never" else duration)
    token, bearer = await current_services().access.tokens.create_token(
        enforce_team_token_rules(viewer, params), origin=viewer.origin
    )
    audit_token_change(token)
    return token, bearer
