"""The pages that add, edit, test and delete an issuer."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from quart import Blueprint, Response

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.config.model import AUTO, VAULT_PKI
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.common.errors import InvalidRequest, SettingsTestFailed
from acme_manager.common.portable.existing_root import CRL_REMINDER, EXISTING_ROOT_INSTRUCTIONS
from acme_manager.domain.private_ca.builtin import MAX_LEAF_DAYS
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.get_started import has_user_certificates
from acme_manager.server.actions.issuer_settings import (
    IssuerSettingsResponse,
    analyze_issuer_deletion,
    analyze_issuer_settings,
    analyze_new_issuer,
    delete_issuer_with_audit,
    get_issuer_settings,
    inherit_issuer_grants_with_audit,
    run_issuer_test,
    save_issuer_with_audit,
    set_default_issuer_with_audit,
    validate_issuer,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.issuers.private_ca_roles import DEFAULT_ROLE_MAX_DAYS
from acme_manager.server.web.issuer_settings.saving import keep_audit_entry, require_editable
from acme_manager.server.web.rendering.forms import Form, check_no_concurrent_edit, form_handler, form_page, rebase_form
from acme_manager.server.web.rendering.impact_confirmation import get_unconfirmed_impact, require_confirmed_impact
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_issuer_setup", __name__, url_prefix="/ui")

_OTHER_CA = "other"
_PRIVATE_CA = "private"
_TEXT_FIELDS = (
    "ca_dir_url",
    "contact",
    "kid",
    "ca_bundle",
    "role",
    "description",
    "preferred_chain",
    "default_profile",
    "default_key_type",
)


@form_page(routes, "issuer-edit", admin=True)  # not restorable, because that would put secrets into a URL
async def show_issuer_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for the issuer `edited`, or for a new issuer at a `ca`. Without either, offer the CAs."""
    config = current_services().settings.config
    edited = _get_editable_issuer(form["edited"]) if form["edited"] else None
    if edited is not None:
        ca = _PRIVATE_CA if edited.type == VAULT_PKI else _OTHER_CA
        form = rebase_form(form if error else _issuer_to_form(edited), _issuer_to_form(edited), error)
    else:
        require_editable("new issuers")
        ca = form["ca"]
        if ca not in {*KNOWN_CAS, _OTHER_CA, _PRIVATE_CA}:
            return await render_page(
                "issuers/choose.html",
                viewer,
                known_cas=KNOWN_CAS.values(),
                has_private_ca=bool(config.embedded),
                failure=error,
            )
        form = form if error else _build_initial_form(ca)
    return await render_page(
        "issuers/form.html",
        viewer,
        edited=edited,
        ca=ca,
        known_ca=KNOWN_CAS.get(ca),
        directory_urls=[known.ca_dir_url for known in KNOWN_CAS.values()],
        form=form,
        challenge_options=_list_challenge_options(form["challenge"]),
        private_ca_days={"usual_limit": DEFAULT_ROLE_MAX_DAYS, "highest_limit": MAX_LEAF_DAYS},
        existing_root={"instructions": EXISTING_ROOT_INSTRUCTIONS, "crl_reminder": CRL_REMINDER},
        other_issuers=[name for name in sorted(config.issuers) if edited is None or name != edited.name],
        has_failed_test=isinstance(error, SettingsTestFailed),
        unconfirmed=get_unconfirmed_impact(error),
        failure=error,
    )


@show_issuer_form.on_submit("issuer.change")
async def submit_save_issuer(viewer: Viewer, form: Form) -> Response:
    """Add an issuer, or save the changes to the issuer `edited`. Then test the issuer."""
    name = form["edited"] or form["name"]
    params = _parse_issuer_form(form)
    if form["edited"]:
        check_no_concurrent_edit(form, _issuer_to_form(get_issuer_settings(name)))
        require_confirmed_impact(form, await analyze_issuer_settings(name, validate_issuer(name, params)))
    elif name in current_services().settings.issuers:
        raise InvalidRequest("An issuer with this name exists. Edit that issuer, or choose another name.", "name")
    elif params.type == VAULT_PKI:
        impact = await analyze_new_issuer(name, validate_issuer(name, params))
        if impact is not None:
            require_confirmed_impact(form, impact)
    keep_working = not form.is_checked("save_anyway")
    saved, _ = await save_issuer_with_audit(name, params, keep_working=keep_working, allow_in_use=True)
    with keep_audit_entry():
        return await _test_and_render_result(viewer, saved, was_saved=True)


@form_handler(routes, "issuer-default", "issuer.set_default", admin=True)
async def submit_default_issuer(_viewer: Viewer, form: Form) -> Response:
    """Make an issuer the default, or with `unset` end that."""
    is_default = not form.is_checked("unset")
    await set_default_issuer_with_audit(form["name"], is_default=is_default)
    return redirect_to("issuers", flash="default-issuer-set" if is_default else "default-issuer-unset")


@form_handler(routes, "issuer-inherit", "issuer.change", admin=True)
async def submit_inherit_grants(_viewer: Viewer, form: Form) -> Response:
    """Give an issuer the grants for earlier issuers with its name."""
    await inherit_issuer_grants_with_audit(form["name"])
    return redirect_to("issuers", flash="issuer-inherited")


@form_handler(routes, "issuer-test", "issuer.test", admin=True)
async def submit_test_issuer(viewer: Viewer, form: Form) -> Response:
    """Test an issuer, and show the result."""
    return await _test_and_render_result(viewer, get_issuer_settings(form["name"]), was_saved=False)


async def _test_and_render_result(viewer: Viewer, issuer: IssuerSettingsResponse, *, was_saved: bool) -> Response:
    return await render_page(
        "issuers/test.html",
        viewer,
        result=await run_issuer_test(issuer.name),
        issuer=issuer,
        was_saved=was_saved,
        has_impact=issuer.impact is not msgspec.UNSET,
        is_new_installation=not has_user_certificates(),
    )


@form_page(routes, "issuer-delete", admin=True)
async def show_delete_issuer_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting an issuer would do, and ask for confirmation."""
    issuer = _get_editable_issuer(form["name"])
    impact = await analyze_issuer_deletion(issuer.name)
    return await render_page("issuers/delete.html", viewer, issuer=issuer, impact=impact, failure=error)


@show_delete_issuer_form.on_submit("issuer.delete")
async def submit_delete_issuer(_viewer: Viewer, form: Form) -> Response:
    """Delete an issuer. An issuer that is in use is deleted only if the page has said so."""
    form.require_typed_confirmation(form["name"])
    await delete_issuer_with_audit(form["name"], force=form.is_checked("in_use"))
    return redirect_to("issuers", flash="issuer-deleted")


def _get_editable_issuer(name: str) -> IssuerSettingsResponse:
    issuer = get_issuer_settings(name)
    require_editable(f"the issuer '{name}'", issuer.source)
    return issuer


def _build_initial_form(ca: str) -> Form:
    if ca == _PRIVATE_CA:
        return Form({}).with_values(role="servers", restricted="on")
    if ca in KNOWN_CAS:
        return Form({}).with_values(name=ca, ca_dir_url=KNOWN_CAS[ca].ca_dir_url)
    return Form({})


def _issuer_to_form(issuer: IssuerSettingsResponse) -> Form:
    challenge = ""
    if issuer.dns_challenge:
        challenge = f"dns:{issuer.dns_challenge}"
    elif issuer.http_challenge:
        challenge = f"http:{issuer.http_challenge}"
    return Form({name: (getattr(issuer, name),) for name in _TEXT_FIELDS}).with_values(
        default_key_type=issuer.default_key_type.upper(),
        challenge=challenge,
        restricted="on" if issuer.restricted else "",
        default_days=str(issuer.default_days or ""),
        max_days=str(issuer.max_days or ""),
        fallback=" ".join(issuer.fallback),
    )


def _parse_issuer_form(form: Form) -> IssuerParams:
    form.reject_zero_limits("max_days")
    challenge_type, _, challenge = form["challenge"].partition(":")
    return IssuerParams(
        type=VAULT_PKI if form["ca"] == _PRIVATE_CA else "acme",
        hmac=form["hmac"],
        dns_challenge=challenge if challenge_type == "dns" else "",
        http_challenge=challenge if challenge_type == "http" else "",
        restricted=form.is_checked("restricted"),
        default_days=form.get_int("default_days"),
        max_days=form.get_int("max_days"),
        fallback=form.get_words("fallback"),
        **{name: form[name] for name in _TEXT_FIELDS},
    )


def _list_challenge_options(selected: str) -> Sequence[tuple[str, str]]:
    """Return the values and labels of the default challenges, including a value that was set through the API."""
    options = {
        "": "Automatic",
        "http:builtin": "HTTP-01",
        "http:tls-alpn-01": "TLS-ALPN-01",
        f"dns:{AUTO}": "DNS-01, with the credentials of each zone",
    }
    for name in sorted(current_services().settings.config.dns_credentials):
        options[f"dns:{name}"] = f"DNS-01, with the credentials {name}"
    options.setdefault(selected, selected)
    return list(options.items())
