"""Compares declared issuers and DNS credentials with the saved settings, and validates the differences.

Declarations have no secrets. A secret that saving would need is therefore no error, but is listed in the result.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import attrs

from acme_manager.common.config.dns_provider_forms import DNS_PROVIDER_FORMS
from acme_manager.common.config.model import VAULT_PKI, DnsCredentials
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    DnsCredentialsUpdateParams,
    build_dns_credentials,
    normalize_dns_credentials_update,
    select_fields,
)
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.common.errors import InvalidRequest, ValidationError
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.server.actions.dns_credentials import list_dns_credentials, validate_dns_credentials
from acme_manager.server.actions.issuer_settings import (
    analyze_issuer_settings,
    analyze_new_issuer,
    list_inheritance_warnings,
    list_issuer_settings,
    validate_issuer,
)
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.certificates.declarations import DeclarationResult

_SECRET_ADVICE = (
    "is a secret: remove it from the declaration, and use 'acme-manager apply --file FILE --secret-dir DIR'"  # noqa: S105
)


@attrs.frozen(kw_only=True)
class IssuerDeclaration(IssuerParams):
    """All settings of an issuer, as in PUT `/api/v1/issuers/{name}`, but with `default` and without `hmac`."""

    name: str = ""
    restricted: bool = False
    default: bool = False


@attrs.frozen(kw_only=True)
class DnsCredentialsDeclaration(DnsCredentialsParams):
    """All settings of DNS credentials, as in PUT `/api/v1/dns/credentials/{name}`, but without secret fields."""

    name: str = ""


async def check_dns_credentials_declarations(
    declarations: Sequence[DnsCredentialsDeclaration],
) -> list[DeclarationResult]:
    """Return a result for each declaration."""
    if not declarations:
        return []
    saved = {entry.name: entry for entry in list_dns_credentials() if entry.source == "storage"}
    secret_fields = {field.name for form in DNS_PROVIDER_FORMS.values() for field in form.fields if field.secret}
    results = []
    async for declared in CooperativeIterator(declarations):
        values = {field: getattr(declared, field) for field in attrs.fields_dict(DnsCredentialsParams)}
        result = DeclarationResult(id=declared.name, exists=declared.name in saved)
        with result.collect_errors():
            normalized = validate_dns_credentials(declared.name, DnsCredentialsParams(**values))
            values |= {"zones": normalized.zones, "fields": select_fields(normalized, secret=False)}
        result.changed_fields = _list_changed_fields(values, saved.get(declared.name))
        _separate_required_secrets(result, secret_fields)
        if "fields" in result.changed_fields and not result.errors:  # another key ID or user name has another secret
            form = DNS_PROVIDER_FORMS[declared.provider]
            result.required_secrets = [field.name for field in form.fields if field.secret]
        for field in sorted(secret_fields.intersection(declared.fields)):
            result.errors.append(ValidationError("fields", f"{field} {_SECRET_ADVICE}"))
        results.append(result)
    return results


async def check_issuer_declarations(
    declarations: Sequence[IssuerDeclaration], declared_credentials: Sequence[DnsCredentialsDeclaration]
) -> list[DeclarationResult]:
    """Return a result for each declaration, given the DNS credentials of the same plan."""
    planned_credentials = {
        declared.name: _plan_credentials(declared) async for declared in CooperativeIterator(declared_credentials)
    }
    saved = {entry.name: entry for entry in list_issuer_settings() if entry.source == "storage"}
    first_default = next((declared.name for declared in declarations if declared.default), "")
    planned_issuers = {declared.name for declared in declarations}
    takeovers = await current_services().issuer_settings.change_impact.describe_takeovers(planned_issuers)
    results = []
    async for declared in CooperativeIterator(declarations):
        values = {field: getattr(declared, field) for field in attrs.fields_dict(IssuerParams) if field != "hmac"}
        result = DeclarationResult(id=declared.name, exists=declared.name in saved)
        with result.collect_errors():
            normalized = validate_issuer(
                declared.name,
                IssuerParams(**values),
                planned_issuers=planned_issuers,
                planned_credentials=planned_credentials,
            )
            values = {field: getattr(normalized, field) for field in values}
            impact = await analyze_issuer_settings(declared.name, normalized, planned_credentials.values())
            result.warnings.extend(impact.warnings)
            admission = await analyze_new_issuer(declared.name, normalized)
            if admission is not None:
                result.confirmation_reason = admission.summary
            if declared.name in takeovers:
                result.warnings.append(takeovers[declared.name])
            result.warnings.extend(await list_inheritance_warnings(declared.name, normalized))
            if declared.default:
                current_services().issuer_settings.validator.require_default_issuer_support()
        if declared.default and declared.name != first_default:
            message = f"only one issuer can be the default: remove this key here, or from '{first_default}'"
            result.errors.append(ValidationError("default", message))
        values["default"] = declared.default
        result.changed_fields = _list_changed_fields(values, saved.get(declared.name))
        if declared.type == VAULT_PKI and not declared.restricted:
            result.warnings.append("without 'restricted: true', unrestricted tokens can get any name from this CA")
        _separate_required_secrets(result, {"hmac"})
        if declared.hmac:
            result.errors.append(ValidationError("hmac", f"hmac {_SECRET_ADVICE}"))
        results.append(result)
    return results


def _plan_credentials(declared: DnsCredentialsDeclaration) -> DnsCredentials:
    """Return declared credentials without their secrets. The declaration's own check reports invalid zones."""
    update = DnsCredentialsUpdateParams(id=declared.name, zones=declared.zones, owners=declared.owners)
    try:
        update = normalize_dns_credentials_update(update)
    except InvalidRequest:
        update = DnsCredentialsUpdateParams(id=declared.name)
    return build_dns_credentials(declared.name, attrs.evolve(declared, zones=update.zones, owners=update.owners))


def _list_changed_fields(values: Mapping[str, object], saved: object | None) -> list[str]:
    if saved is None:
        return []
    declared = {field: list(value) if isinstance(value, tuple) else value for field, value in values.items()}
    return [field for field, value in declared.items() if value != getattr(saved, field)]


def _separate_required_secrets(result: DeclarationResult, secret_fields: Collection[str]) -> None:
    """Move the errors about missing secrets to `required_secrets`, and report `fields.NAME` as `fields`."""
    errors = []
    for error in result.errors:
        field = error.where.removeprefix("fields.")
        if field in secret_fields:
            result.required_secrets.append(field)
        elif field != error.where:
            errors.append(ValidationError("fields", error.message))
        else:
            errors.append(error)
    result.errors = errors
