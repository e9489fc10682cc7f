"""The pages that create, edit, extend, rotate and revoke API tokens.

Administrators manage all tokens, and teams their own. A new secret is shown only once.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

import attrs
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest, TokenNotFound
from acme_manager.common.portable.object_ids import DEFAULT_OWNER
from acme_manager.common.portable.token_scopes import SCOPE_DESCRIPTIONS
from acme_manager.domain.access.holder import MachineKind
from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    Scope,
    Token,
    append_creator_to_purpose,
    compute_latest_token_expiry,
    has_token_expired,
    parse_token_expiry,
    parse_token_lifetime,
    remove_issuer_grants,
)
from acme_manager.domain.access.token_versions import compute_secret_version, compute_token_version
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.actions.access.acme_accounts import list_active_acme_accounts, should_end_acme_accounts
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import (
    TokenUpdateParams,
    add_token_owner_to_audit_entry,
    analyze_token_update,
    audit_ended_acme_accounts,
    audit_token_change,
    extend_token_with_audit,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.access.tokens.lifetime import YEAR_DAYS
from acme_manager.server.services.access.tokens.update_fields import (
    ALL_TOKEN_FIELDS,
    get_sent_installs,
    token_to_params,
)
from acme_manager.server.services.impact.model import Impact, ImpactAction
from acme_manager.server.web.access.token_coverage import restrict_to_chosen_certificates
from acme_manager.server.web.access.token_forms import (
    enforce_team_token_rules,
    find_form_certificate,
    get_token_form_choices,
    parse_submitted_token_form,
    parse_token_form,
    preview_coverage,
    render_new_secret_page,
)
from acme_manager.server.web.access.token_list import get_max_renewal_days
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.impact_confirmation import get_unconfirmed_impact, require_confirmed_impact
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_tokens", __name__, url_prefix="/ui")

_DEFAULT_VALIDITY_DAYS = 90
_EDITABLE_FIELDS = ALL_TOKEN_FIELDS - {"machine"}
_ADMIN_ONLY_FIELDS = frozenset({"token_name", "rate_limit_window", "rate_limit_max_requests"})


@form_page(routes, "token-create", restorable=True)
async def show_create_token_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for a new token, filled in with what was typed before a session ended."""
    viewer.require_token_manager(viewer.owner)
    certificate = find_form_certificate(viewer, form)
    if error or "scope" in form.fields:
        return await _render_token_form(
            viewer,
            parse_token_form(viewer, form),
            error,
            typed_max_requests=form["rate_limit_max_requests"],
            certificate=certificate,
            chosen=_parse_chosen_certificates(form),
        )
    if certificate is None:
        params = TokenParams(username=parse_token_form(viewer, form).username, scope=(Scope.READ,))
        return await _render_token_form(
            viewer, current_services().access.tokens.lifetimes.apply_default_lifetime(params, _DEFAULT_VALIDITY_DAYS)
        )
    purpose = f"scripts with {format_certificate_title(certificate)}"[:100]
    params = TokenParams(username=certificate.owner, scope=(Scope.READ,), purpose=purpose)
    params = current_services().access.tokens.lifetimes.apply_default_lifetime(params, YEAR_DAYS)
    return await _render_token_form(viewer, params, certificate=certificate, chosen=[certificate.key.partition("/")[2]])


@show_create_token_form.on_submit("token.create")
async def submit_create_token(viewer: Viewer, form: Form) -> Response:
    """Create a token, and show its secret this once."""
    viewer.require_token_manager(viewer.owner)
    params = enforce_team_token_rules(viewer, parse_submitted_token_form(viewer, form))
    params, certificate_refs = restrict_to_chosen_certificates(params, _parse_chosen_certificates(form))
    token, bearer = await current_services().access.tokens.create_token(params, certificate_refs, origin=viewer.origin)
    audit_token_change(token)
    return await render_new_secret_page(
        viewer,
        token,
        bearer,
        find_form_certificate(viewer, form),
    )


@form_handler(routes, "token-check", any_node=True)
async def show_token_coverage(viewer: Viewer, form: Form) -> Response:
    """Show which certificates the token in an unfinished form would cover."""
    viewer.require_token_manager(viewer.owner)
    token = _get_managed_token(viewer, form) if form["id"] else None
    params = parse_token_form(viewer, form)
    if form.is_checked("for_agent"):
        params = attrs.evolve(params, machine=MachineKind.AGENT)
    coverage = await preview_coverage(params, token, _parse_chosen_certificates(form))
    return await render_page("tokens/check.html", viewer, coverage=coverage, is_for_agent=form.is_checked("for_agent"))


@form_page(routes, "token-replace", restorable=True)
async def show_replace_token_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form, filled in with a token's current values, or with what was typed before a session ended."""
    token = _get_managed_token(viewer, form)
    if error or "scope" in form.fields:
        expected_version = "" if error else form["known"]
        return await _render_token_form(
            viewer,
            parse_token_form(viewer, form),
            error,
            typed_max_requests=form["rate_limit_max_requests"],
            expected_version=expected_version,
        )
    params = attrs.evolve(
        token_to_params(token),
        duration=""
        if token.rules.is_lasting or token.expires == NEVER_EXPIRES
        else token.duration,  # may predate an extension
        renewable_for=_format_remaining_renewal_days(token),
        keep_secret=current_services().clock.now() < parse_token_expiry(token.expires),
    )
    return await _render_token_form(viewer, params)


def _format_remaining_renewal_days(token: Token) -> str:
    """Return for how many more days a token can be renewed; empty if a new secret would last as long anyway."""
    if token.rules.is_lasting or token.expires == NEVER_EXPIRES or token.renewal is None or not token.renewal.until:
        return ""
    days = (compute_latest_token_expiry(token) - current_services().clock.now()).days
    return f"{days}d" if timedelta(days=days) > parse_token_lifetime(token) else ""


@show_replace_token_form.on_submit("token.replace")
async def submit_replace_token(viewer: Viewer, form: Form) -> Response:
    """Change a token's permissions, and give it a new secret unless `keep_secret` is selected."""
    old_token = _get_managed_token(viewer, form)
    # A browser sends no `scope` if no checkbox is selected.
    submitted_fields = {*form.fields, "scope"} & _EDITABLE_FIELDS
    if not viewer.admin:
        submitted_fields = (submitted_fields | {"purpose"}) - _ADMIN_ONLY_FIELDS
    params = enforce_team_token_rules(viewer, parse_submitted_token_form(viewer, form))
    if old_token.rules.is_lasting and not params.duration:  # the end date stays
        submitted_fields -= {"duration"}
    if params.installs == old_token.installs:
        submitted_fields -= {"installs"}
    installs = get_sent_installs(params, submitted_fields, old_token)
    require_confirmed_impact(form, await _analyze_token_edit(old_token, params, installs))
    token, bearer = await current_services().access.tokens.replace_token(
        params,
        sent_fields=submitted_fields,
        expected_version=form["known"],
        origin=viewer.origin,
        end_acme_accounts=not params.keep_secret and should_end_acme_accounts(old_token),
    )
    audit_token_change(token, old_token)
    return (
        await render_new_secret_page(viewer, token, bearer) if bearer else redirect_to("tokens", flash="token-changed")
    )


async def _analyze_token_edit(token: Token, params: TokenParams, installs: tuple[str, ...] | None) -> Impact:
    """Return the impact of a new secret, or else that of the new rights. Raises InvalidRequest."""
    update = TokenUpdateParams(
        id=token.id, scope=params.scope, domains=params.domains, issuers=params.issuers, installs=installs
    )
    impact_of_rights = await analyze_token_update(update)
    if params.keep_secret:
        return impact_of_rights
    (impact_of_secret,) = await current_services().impact.analyze_tokens([token], ImpactAction.REPLACE)
    return impact_of_secret if impact_of_secret.in_use else impact_of_rights


@form_page(routes, "token-rotate")
async def show_rotate_token_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a token gets a new secret."""
    token = _get_managed_token(viewer, form)
    (impact,) = await current_services().impact.analyze_tokens([token], ImpactAction.REPLACE)
    return await render_page(
        "tokens/rotate.html",
        viewer,
        token=token,
        token_version=compute_token_version(token),
        impact=impact,
        accounts=list_active_acme_accounts(token),
        lost_issuers=() if viewer.admin else _list_issuers_granted_only_to_token(token),
        failure=error,
    )


def _list_issuers_granted_only_to_token(token: Token) -> list[str]:
    """Return the restricted issuers that a token can no longer use once a team member has its secret."""
    authorization = current_services().certificates.authorization
    return [
        issuer
        for issuer in current_services().issuers.names()
        if authorization.may_use_issuer(token, issuer)
        and not authorization.may_use_issuer(remove_issuer_grants(token), issuer)
    ]


@show_rotate_token_form.on_submit("token.rotate")
async def submit_rotate_token(viewer: Viewer, form: Form) -> Response:
    """Give a token a new secret with the same rights and expiry date, and show the secret once."""
    old_token = _get_managed_token(viewer, form)
    purpose = old_token.purpose
    # A host's token keeps its purpose, which names the host.
    if not viewer.admin and not (old_token.rules.is_enrolled and old_token.scope == (Scope.READ,)):
        purpose = append_creator_to_purpose(purpose, viewer.name)
    token, bearer = await current_services().access.tokens.rotate_secret(
        old_token.id,
        expected_version=form["known"],
        origin=viewer.origin,
        purpose=purpose,
        end_acme_accounts=form.is_checked("end_acme_accounts") and should_end_acme_accounts(old_token),
    )
    audit_ended_acme_accounts(token, old_token)
    return await render_new_secret_page(viewer, token, bearer)


@form_page(routes, "token-limit")
async def show_limit_token_reading_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a token's read access is restricted."""
    token = _get_managed_token(viewer, form)
    hosts = current_services().hosts.token_users.list_hosts(token)
    return await render_page("tokens/restrict.html", viewer, token=token, hosts=hosts, failure=error)


@show_limit_token_reading_form.on_submit("token.limit")
async def submit_limit_token_reading(viewer: Viewer, form: Form) -> Response:
    """Restrict a token without `limits_reading` to reading only the certificates that it can change."""
    await current_services().access.tokens.restrict_read_access(_get_managed_token(viewer, form).id)
    return redirect_to("tokens", flash="token-limited")


@form_handler(routes, "token-renewal", "token.allow_renewal")
async def submit_allow_token_renewal(viewer: Viewer, form: Form) -> Response:
    """Let the holder of a token renew it for a year from now on, or for as long as its team allows."""
    old_token = _get_managed_token(viewer, form)
    days = get_max_renewal_days(old_token)
    remaining = parse_token_expiry(old_token.expires) - current_services().clock.now()
    if old_token.rules.is_lasting and remaining > timedelta(days=days):
        raise InvalidRequest(f"the token is already valid for more than {days} days: reload the Tokens page")
    audit_token_change(await current_services().access.tokens.set_renewal_period(old_token.id, f"{days}d"), old_token)
    return redirect_to("tokens", flash="token-extended" if old_token.rules.is_lasting else "token-renewable")


@form_page(routes, "token-extend", admin=True)
async def show_extend_token_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for a token's new lifetime. The token may have expired."""
    token = _get_managed_token(viewer, form)
    return await render_page(
        "tokens/extend.html",
        viewer,
        token=token,
        duration=form["duration"],
        has_expired=has_token_expired(token, current_services().clock.now()),
        failure=error,
    )


@show_extend_token_form.on_submit("token.extend")
async def submit_extend_token(viewer: Viewer, form: Form) -> Response:
    """Give a token a later end date, or none, and keep its secret."""
    token = _get_managed_token(viewer, form)
    if not form["duration"]:
        raise InvalidRequest("enter a duration such as 1y, or 'never'", "duration")
    duration = "" if form["duration"].lower() == "never" else form["duration"]
    await extend_token_with_audit(token.id, duration)
    return redirect_to("token", id=token.id, flash="token-extended")


@form_page(routes, "token-revoke")
async def show_revoke_token_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a token is revoked. A host's token redirects to the page that removes the host."""
    token = _get_managed_token(viewer, form)
    if error is None and token.rules.is_enrolled:
        return redirect_to("host-remove", id=token.id)
    version = compute_secret_version(token)
    (impact,) = await current_services().impact.analyze_tokens([token], ImpactAction.REVOKE)
    return await render_page(
        "tokens/revoke.html",
        viewer,
        confirmation=_get_revocation_confirmation(token),
        token=token,
        token_version=version,
        impact=impact,
        failure=error,
    )


@show_revoke_token_form.on_submit("token.revoke")
async def submit_revoke_token(viewer: Viewer, form: Form) -> Response:
    """Revoke a token permanently."""
    token = _get_managed_token(viewer, form)
    add_token_owner_to_audit_entry(token)
    form.require_typed_confirmation(_get_revocation_confirmation(token))
    await current_services().access.tokens.revoke_token(token.id, expected_version=form["known"])
    return redirect_to("tokens", flash="token-revoked")


def _get_managed_token(viewer: Viewer, form: Form) -> Token:
    """Return the token that a form refers to. Raises TokenNotFound, also if the viewer may not manage the token."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=form["id"]))
    viewer.require_token_manager(viewer.owner)
    token = current_services().access.tokens.get_token(form["id"])
    if not viewer.can_manage_tokens(token.username):
        raise TokenNotFound(token.id)
    return token


def _get_revocation_confirmation(token: Token) -> str:
    """Return the text that the user types to revoke a token."""
    return token.token_name or ("revoke" if token.username == DEFAULT_OWNER else token.username)


def _parse_chosen_certificates(form: Form) -> list[str]:
    return [choice.strip() for choice in form["certificates"].split(",") if choice.strip()]


async def _render_token_form(
    viewer: Viewer,
    params: TokenParams,
    error: BaseException | None = None,
    *,
    typed_max_requests: str = "",
    expected_version: str = "",
    certificate: Certificate | None = None,
    chosen: Sequence[str] = (),
) -> Response:
    """Render the token form. `expected_version` identifies the state of the token when the user opened the form."""
    tokens = current_services().access.tokens
    token = tokens.get_token(params.id) if params.id else None
    return await render_page(
        "tokens/form.html",
        viewer,
        token=token,
        params=params,
        scope_options=[
            (scope, scope.capitalize(), description)
            for scope, description in SCOPE_DESCRIPTIONS.items()
            if token is None or token.is_view_only == (scope == Scope.VIEW)
        ],
        coverage=await preview_coverage(params, token, chosen),
        accounts=list_active_acme_accounts(token) if token else (),
        is_for_agent=False,
        chosen=chosen,
        unconfirmed=get_unconfirmed_impact(error),
        certificate=certificate,
        token_version=expected_version or (compute_token_version(token) if token else ""),
        max_requests=typed_max_requests or params.rate_limit_max_requests or "",
        failure=error,
        **get_token_form_choices(viewer),
    )
