"""Describes, saves, tests and deletes issuers. Callers check that the viewer is an administrator."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Literal

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.config.model import ACME, VAULT_PKI, DnsCredentials, IssuerConfig
from acme_manager.common.config.stored_issuer import (
    IssuerParams,
    IssuerUpdateParams,
    apply_issuer_update,
    build_issuer_config,
)
from acme_manager.common.errors import Conflict, InvalidRequest, NotFound, SettingsTestFailed, StillStarting
from acme_manager.domain.audit.changes import describe_field_changes, describe_save
from acme_manager.domain.orders.http_challenge import to_display_challenge_name
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.inheritance import describe_issuer_inheritance
from acme_manager.server.actions.issuers import IssuerHealthResponse
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes
from acme_manager.server.services.impact.model import Impact, build_missing_impact

_UNTESTED_HMAC_WARNING = (
    "The new EAB HMAC key can't be tested: the issuer keeps its ACME account, and the CA checks the key only when it "
    "registers an account. To register a new account, enter EAB credentials with a new key ID."
)


class IssuerSettingsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An issuer's settings, without its secret.

    - `source`: `config` for an issuer in `config.yml`, which the API can't change. Its `ca_bundle` is not shown.
    - `overrides_stored_entry`: true if storage has an unused issuer with the same name, which DELETE removes.
    - `default`: true if new requests without an issuer use this issuer.
    - `secrets_set`: the names of the secret fields that have a value.
    - `health`: the leader's latest health check; null before the first check.
    - `warning`: a risk of a change that no test can detect, or the grants that the issuer has not inherited.
    - `impact`: only in the response to a change that puts renewals at risk.
    """

    name: str
    source: Literal["storage", "config"]
    overrides_stored_entry: bool
    default: bool
    type: str
    ca_dir_url: str
    contact: str
    kid: str
    ca_bundle: str
    dns_challenge: str
    http_challenge: str
    role: str
    description: str
    restricted: bool
    preferred_chain: str
    default_profile: str
    default_key_type: str
    default_days: int
    max_days: int
    fallback: list[str]
    secrets_set: list[str]
    health: IssuerHealthResponse | None
    warning: str = ""
    impact: Impact | msgspec.UnsetType = msgspec.UNSET


class IssuerTestResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of contacting a CA: the completed `steps`, and the `error` if `ok` is false."""

    ok: bool
    steps: list[str]
    error: str


def list_issuer_settings() -> list[IssuerSettingsResponse]:
    """Return the settings of all issuers, sorted by name."""
    return [get_issuer_settings(name) for name in sorted(current_services().settings.issuers)]


def get_issuer_settings(name: str) -> IssuerSettingsResponse:
    """Return the settings of an issuer. Raises NotFound."""
    services = current_services()
    issuer = _find_issuer(name)
    health = services.issuer_health.get(name)
    return IssuerSettingsResponse(
        name=name,
        source="storage" if issuer.is_stored else "config",
        overrides_stored_entry=not issuer.is_stored and name in services.settings.stored_entries.issuers,
        default=name == services.settings.chosen_default_issuer,
        type=issuer.type,
        ca_dir_url=issuer.ca_dir_url if issuer.type == ACME else "",
        contact=issuer.contact,
        kid=issuer.kid,
        ca_bundle=issuer.ca_bundle_pem,
        dns_challenge=issuer.dns_challenge,
        http_challenge=to_display_challenge_name(issuer.http_challenge),
        role=issuer.role,
        description=issuer.description,
        restricted=issuer.restricted,
        preferred_chain=issuer.preferred_chain,
        default_profile=issuer.default_profile,
        default_key_type=issuer.default_key_type,
        default_days=issuer.default_days,
        max_days=issuer.max_days,
        fallback=list(issuer.fallback),
        secrets_set=["hmac"] if issuer.hmac else [],
        health=None if health is None else build_struct_from_attributes(IssuerHealthResponse, health),
    )


def validate_issuer(
    name: str, params: IssuerParams, *, planned_issuers: Collection[str] = (), planned_credentials: Collection[str] = ()
) -> IssuerParams:
    """Return an issuer as it would be saved once the planned entries exist. Raises InvalidRequest, Conflict."""
    return current_services().issuer_settings.validator.validate_issuer(
        name, params, planned_issuers, planned_credentials
    )


async def analyze_issuer_settings(
    name: str, validated: IssuerParams, planned_credentials: Collection[DnsCredentials] = ()
) -> Impact:
    """Return the renewals that new settings put at risk, once the planned DNS credentials are saved."""
    analyzer = current_services().issuer_settings.change_impact
    return await analyzer.analyze_issuer_update(build_issuer_config(name, validated), planned_credentials)


async def analyze_new_issuer(name: str, validated: IssuerParams) -> Impact | None:
    """Return the impact of a new issuer whose clients existing services would admit; None for any other issuer."""
    analyzer = current_services().issuer_settings.change_impact
    return await analyzer.analyze_new_issuer(build_issuer_config(name, validated))


async def analyze_issuer_update(update: IssuerUpdateParams) -> Impact:
    """Return the renewals that an update puts at risk. Raises InvalidRequest."""
    services = current_services()
    current = services.settings.issuers.get(update.id)
    if current is None:
        return build_missing_impact("issuer", update.id)
    return await services.issuer_settings.change_impact.analyze_issuer_update(apply_issuer_update(current, update))


async def save_issuer_with_audit(
    name: str, params: IssuerParams, *, keep_working: bool = False, allow_in_use: bool = False
) -> tuple[IssuerSettingsResponse, bool]:
    """Create or replace an issuer, and describe the change in the audit log. Return it, and whether it is new.

    With `keep_working`, raise SettingsTestFailed instead of losing EAB credentials to settings that fail their test.
    Without `allow_in_use`, raise InvalidRequest for a new issuer whose clients existing services would admit.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    if params.type == VAULT_PKI and not allow_in_use:
        await _reject_admitted_clients(name, params)
    warnings: list[str] = []
    impact: Impact | msgspec.UnsetType = msgspec.UNSET
    with suppress(InvalidRequest, Conflict, StillStarting):  # saving validates again, and needs no certificates
        validated = validate_issuer(name, params)
        analysis = await analyze_issuer_settings(name, validated)
        if analysis.in_use or analysis.warnings:
            impact = analysis
            warnings += analysis.warnings
        takeovers = await current_services().issuer_settings.change_impact.describe_takeovers([name])
        warnings += takeovers.values()
        warnings += await list_inheritance_warnings(name, validated)
    if await _replaces_hmac_of_registered_account(name, params):
        warnings.append(_UNTESTED_HMAC_WARNING)
    previous, issuer = await current_services().issuer_settings.actions.save_issuer(name, params)
    current_request().set_audit_detail(describe_save(_describe_change(previous, issuer), is_new=previous is None))
    if keep_working and previous and previous.hmac and (previous.kid, previous.hmac) != (issuer.kid, issuer.hmac):
        # The test may register an account, which can use up the EAB credentials. They are therefore saved first.
        result = await run_issuer_test(name)
        if not result.ok:
            await current_services().issuer_settings.actions.restore_issuer(name, issuer, previous)
            raise SettingsTestFailed(result.error)
    return replace(get_issuer_settings(name), warning=" ".join(warnings), impact=impact), previous is None


async def _reject_admitted_clients(name: str, params: IssuerParams) -> None:
    impact = await analyze_new_issuer(name, validate_issuer(name, params))
    if impact is not None:
        raise InvalidRequest(
            f"the issuer '{name}' was not added. {impact.summary} To keep the clients apart, use a PKI engine with its "
            "own root. To add the issuer anyway, add --allow-in-use (in the API: allow_in_use=true)",
            "allow_in_use",
        )


async def list_inheritance_warnings(name: str, validated: IssuerParams) -> list[str]:
    """Return a warning if saving creates or restricts an issuer that lacks the grants of an earlier issuer."""
    current = current_services().settings.issuers.get(name)
    if current is not None and (current.restricted or not validated.restricted):
        return []
    inheritance = await describe_issuer_inheritance(build_issuer_config(name, validated))
    advice = f"To inherit the grants, open the issuer's page, or run 'acme-manager issuer inherit {name}'."
    return [f"{inheritance} {advice}"] if inheritance else []


async def get_issuer_settings_with_inheritance(name: str) -> IssuerSettingsResponse:
    """Return the settings of an issuer, with a warning about grants that it has not inherited. Raises NotFound."""
    return replace(get_issuer_settings(name), warning=await describe_issuer_inheritance(_find_issuer(name)))


async def inherit_issuer_grants_with_audit(name: str) -> None:
    """Give an issuer the grants for earlier issuers with its name. Raises NotFound."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    _find_issuer(name)
    current_request().set_audit_detail("inherits from earlier issuers with this name")
    await current_services().access.identities.inherit(ObjectKind.ISSUER, name)


async def _replaces_hmac_of_registered_account(name: str, params: IssuerParams) -> bool:
    services = current_services()
    current = services.settings.issuers.get(name)
    if current is None or params.hmac.strip() in {"", current.hmac}:
        return False
    keeps_account = params.ca_dir_url == current.ca_dir_url and current.kid in {"", params.kid.strip()}
    return keeps_account and await services.issuers.has_registered_account(name)


async def set_default_issuer_with_audit(name: str, *, is_default: bool) -> None:
    """Make an issuer the default, or end that, and describe the change in the audit log. Raises NotFound, Conflict."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    previous, current = await current_services().issuer_settings.actions.set_default_issuer(name, is_default=is_default)
    changes = describe_field_changes({"default issuer": previous}, {"default issuer": current})
    current_request().set_audit_detail(changes or "nothing")


async def run_issuer_test(name: str) -> IssuerTestResult:
    """Run an issuer's health check now, which registers the ACME account if necessary. Raises NotFound."""
    services = current_services()
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    issuer = _find_issuer(name)
    if issuer.type != ACME:
        await services.features.private_cas.set_up_builtin_ca()
    services.issuer_health.clear_order_failure(name)
    health = await services.health.issuers.check_issuer(name, services.issuers.get(name), fail_fast=True)
    steps = []
    if health is None:
        error = "The test did not finish, because storage is unavailable or the issuer was changed. Test again."
    else:
        error = health.error or health.chain_defect or health.default_profile_error
    if not error and issuer.type == ACME:
        steps = [f"Read the ACME directory {issuer.ca_dir_url}", "The CA accepts this server's ACME account"]
    elif not error:
        steps = [f"The private CA is ready to sign with the role {issuer.role}"]
    current_request().failure = error
    return IssuerTestResult(ok=not error, steps=steps, error=error)


async def analyze_issuer_deletion(name: str, deleted_keys: Collection[str] = ()) -> Impact:
    """Return what stops working if an issuer is deleted, after the certificates with `deleted_keys`."""
    return await current_services().issuer_settings.change_impact.analyze_issuer(name, deleted_keys)


async def delete_issuer_with_audit(name: str, *, force: bool = False) -> None:
    """Delete a stored issuer, and record its settings in the audit log. Raises NotFound, Conflict."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    issuer = await current_services().issuer_settings.actions.delete_issuer(name, force=force)
    current_request().set_audit_detail(_describe_change(None, issuer))


def _find_issuer(name: str) -> IssuerConfig:
    issuer = current_services().settings.issuers.get(name)
    if issuer is None:
        raise NotFound(
            f"the server has no issuer '{name}': check the name on the Issuers page (`acme-manager issuer list`)"
        )
    return issuer


def _describe_change(previous: IssuerParams | None, issuer: IssuerParams) -> str:
    """Return the audit detail. It says whether the secret has changed, but contains no part of the secret."""
    before = None if previous is None else _get_audit_fields(previous)
    changes = [describe_field_changes(before, _get_audit_fields(issuer))]
    if previous is not None and issuer.hmac not in {"", previous.hmac}:
        changes.append("EAB HMAC key replaced")
    return "; ".join(filter(None, changes)) or "nothing"


def _get_audit_fields(issuer: IssuerParams) -> Mapping[str, Any]:
    bundle_digest = hashlib.sha256(issuer.ca_bundle.encode()).hexdigest()[:16]
    fields = attrs.asdict(issuer, filter=lambda field, _value: bool(field.repr)) | {
        "ca_bundle": f"SHA-256 {bundle_digest}" if issuer.ca_bundle else "",
        "restricted": "yes" if issuer.restricted else "",
        "fallback": ", ".join(issuer.fallback),  # the order matters
    }
    return {name: str(value or "") for name, value in fields.items()}
