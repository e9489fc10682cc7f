"""The pages that add, edit, test and delete DNS credentials."""

from __future__ import annotations

import re

import msgspec
from quart import Blueprint, Response

from acme_manager.common.build import format_install_command
from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    DnsCredentialsUpdateParams,
    normalize_dns_credentials_update,
)
from acme_manager.common.errors import (
    Conflict,
    InvalidRequest,
    SettingsTestFailed,
    ValidationError,
    raise_validation_errors,
)
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.dns import DnsTestResult
from acme_manager.server.actions.dns_credentials import (
    DnsCredentialsSettingsResponse,
    analyze_dns_credentials_deletion,
    analyze_dns_credentials_updates,
    delete_dns_credentials_with_audit,
    get_dns_credentials,
    list_provider_forms,
    run_dns_credentials_test,
    save_dns_credentials_with_audit,
)
from acme_manager.server.actions.get_started import has_user_certificates
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.web.issuer_settings.saving import keep_audit_entry, require_editable
from acme_manager.server.web.rendering.forms import (
    SECRET_FIELD_PREFIX,
    Form,
    check_no_concurrent_edit,
    form_handler,
    form_page,
    rebase_form,
)
from acme_manager.server.web.rendering.impact_confirmation import get_unconfirmed_impact, require_confirmed_impact
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_dns_credentials", __name__, url_prefix="/ui")

_PROVIDER_FIELD_PREFIX = "fields."


@form_page(routes, "dns-credentials-edit", admin=True)
async def show_dns_credentials_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form for the credentials `edited`, or for new credentials of a `provider`, or offer the providers."""
    providers = {provider.name: provider for provider in list_provider_forms()}
    edited = _get_editable_credentials(form["edited"]) if form["edited"] else None
    if edited is not None:
        provider = providers.get(edited.provider)
        if provider is None:
            raise Conflict(
                f"the DNS provider '{edited.provider}' is not installed. To install the provider on each node: "
                f"{format_install_command('lego')}"
            )
        form = rebase_form(form if error else _credentials_to_form(edited), _credentials_to_form(edited), error)
    else:
        require_editable("new DNS credentials")
        providers = {name: provider for name, provider in providers.items() if not provider.edit_only}
        provider = providers.get(form["provider"])
        if provider is None:
            return await render_page(
                "dns/choose.html",
                viewer,
                providers=providers.values(),
                missing_titles=[missing.title for name, missing in DNS_PROVIDER_FORMS.items() if name not in providers],
                install_command=format_install_command("lego"),
                zones=form["zones"],
                failure=error,
            )
        if not error:  # a link must not be able to choose the address that receives the secret
            form = Form({}).with_values(zones=form["zones"])
    return await render_page(
        "dns/credentials_form.html",
        viewer,
        edited=edited,
        provider=provider,
        input_names={
            field.name: (SECRET_FIELD_PREFIX if field.secret else _PROVIDER_FIELD_PREFIX) + field.name
            for field in provider.fields
        },
        form=form,
        owners=sorted(current_services().access.owners.list_owners()),
        has_failed_test=isinstance(error, SettingsTestFailed),
        unconfirmed=get_unconfirmed_impact(error),
        failure=error,
    )


@show_dns_credentials_form.on_submit("dns_credentials.change")
async def submit_save_dns_credentials(viewer: Viewer, form: Form) -> Response:
    """Add DNS credentials, or save the changes to the credentials `edited`. Then test the credentials."""
    params = _parse_credentials_form(form)
    name = form["edited"] or form["name"] or _build_default_name(params)
    if form["edited"]:
        check_no_concurrent_edit(form, _credentials_to_form(get_dns_credentials(name)))
        update = DnsCredentialsUpdateParams(id=name, zones=params.zones, owners=params.owners)
        (impact,) = await analyze_dns_credentials_updates([update])
        require_confirmed_impact(form, impact)
    elif name in current_services().settings.config.dns_credentials:
        raise InvalidRequest(f"The DNS credentials '{name}' exist. Edit them, or choose another name.", "name")
    try:
        saved, _ = await save_dns_credentials_with_audit(name, params, keep_working=not form.is_checked("save_anyway"))
    except InvalidRequest as error:
        raise_validation_errors([_adapt_error_to_form(field_error, form) for field_error in error.validation_errors])
        raise
    except SettingsTestFailed as error:
        error.args = (_replace_variables_with_labels(str(error), params.provider),)
        raise
    with keep_audit_entry():
        result = await run_dns_credentials_test(name) if saved.test is msgspec.UNSET else saved.test
        return await _render_test_result(viewer, name, result, was_saved=True)


@form_handler(routes, "dns-credentials-test", "dns.test", admin=True)
async def submit_test_dns_credentials(viewer: Viewer, form: Form) -> Response:
    """Test DNS credentials in each of their zones, and show the result."""
    return await _render_test_result(
        viewer, form["name"], await run_dns_credentials_test(form["name"]), was_saved=False
    )


async def _render_test_result(viewer: Viewer, name: str, result: DnsTestResult, *, was_saved: bool) -> Response:
    credentials = get_dns_credentials(name)
    return await render_page(
        "dns/credentials_test.html",
        viewer,
        result=msgspec.structs.replace(
            result, error=_replace_variables_with_labels(result.error, credentials.provider)
        ),
        credentials=credentials,
        permissions=next((form.permissions for form in list_provider_forms() if form.name == credentials.provider), ""),
        was_saved=was_saved,
        is_new_installation=not has_user_certificates(),
    )


@form_page(routes, "dns-credentials-delete", admin=True)
async def show_delete_dns_credentials_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what deleting DNS credentials would do, and ask for confirmation."""
    name = _get_editable_credentials(form["name"]).name
    impact = await analyze_dns_credentials_deletion(name)
    return await render_page("dns/credentials_delete.html", viewer, name=name, impact=impact, failure=error)


@show_delete_dns_credentials_form.on_submit("dns_credentials.delete")
async def submit_delete_dns_credentials(_viewer: Viewer, form: Form) -> Response:
    """Delete DNS credentials. Credentials that are in use are deleted only if the page has said so."""
    form.require_typed_confirmation(form["name"])
    await delete_dns_credentials_with_audit(form["name"], force=form.is_checked("in_use"))
    return redirect_to("dns", flash="dns-credentials-deleted")


def _get_editable_credentials(name: str) -> DnsCredentialsSettingsResponse:
    credentials = get_dns_credentials(name)
    require_editable(f"the DNS credentials '{name}'", credentials.source)
    return credentials


def _credentials_to_form(credentials: DnsCredentialsSettingsResponse) -> Form:
    """Return the form with the saved values. Empty fields are included, so that a concurrent edit is noticed."""
    fields = {
        _PROVIDER_FIELD_PREFIX + field.name: (credentials.fields.get(field.name, ""),)
        for provider in list_provider_forms()
        if provider.name == credentials.provider
        for field in provider.fields
    }
    return Form(fields).with_values(zones=" ".join(credentials.zones), owners=" ".join(credentials.owners))


def _build_default_name(params: DnsCredentialsParams) -> str:
    """Return the first zone as it would be stored. Raises InvalidRequest for missing or invalid zones."""
    return normalize_dns_credentials_update(DnsCredentialsUpdateParams(id="", zones=params.zones)).zones[0]


def _parse_credentials_form(form: Form) -> DnsCredentialsParams:
    fields = {
        name.removeprefix(_PROVIDER_FIELD_PREFIX): value
        for name, value in form.items()
        if name.startswith(_PROVIDER_FIELD_PREFIX)
    }
    return DnsCredentialsParams(
        provider=form["provider"],
        zones=form.get_words("zones"),
        owners=form.get_words("owners"),
        fields={name: value for name, value in {**fields, **form.secrets}.items() if value},
    )


def _adapt_error_to_form(error: ValidationError, form: Form) -> ValidationError:
    """Return a validation error with the form's input names and labels."""
    variable = error.where.removeprefix(_PROVIDER_FIELD_PREFIX)
    input_name = SECRET_FIELD_PREFIX + variable if variable in form.secrets else error.where
    message = error.message.removeprefix(f"{variable}: ").removeprefix(f"{variable} ")
    return ValidationError(input_name, _replace_variables_with_labels(message, form["provider"]))


def _replace_variables_with_labels(message: str, provider: str) -> str:
    fields = DNS_PROVIDER_FORMS[provider].fields if provider in DNS_PROVIDER_FORMS else ()
    for field in fields:
        message = re.sub(rf"'?\b{field.name}\b'?", f"'{field.label}'", message)
    return message
