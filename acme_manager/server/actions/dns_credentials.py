"""Describes, saves, tests and deletes DNS credentials. Callers check that the viewer is an administrator."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from acme_manager.common.config.dns_provider_forms import DnsProviderForm
from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.config.stored_dns_credentials import (
    DnsCredentialsParams,
    DnsCredentialsUpdateParams,
    build_dns_credentials,
    normalize_dns_credentials_update,
    select_fields,
)
from acme_manager.common.errors import Conflict, InvalidRequest, NotFound, SettingsTestFailed, StillStarting
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.audit.changes import describe_field_changes, describe_save
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.dns import DnsTestResult, record_dns_test, retry_rejected_renewals, write_test_record
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.impact.losses import CertificateLoss
from acme_manager.server.services.impact.model import Impact
from acme_manager.server.services.issuers.dns_status import DnsCredentialsStatus, DnsCredentialsTest

_MAX_TESTED_ZONES = 5  # all at once, so that the test takes as long as for one zone


class DnsCredentialsSettingsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of DNS credentials, without secrets.

    - `source`: `config` for credentials in `config.yml`, which the API can't change. All their variables are secret.
    - `overrides_stored_entry`: true if storage has unused credentials with the same name, which DELETE removes.
    - `impact`: only in the response to an update that has taken the credentials away from certificates.
    - `test`: only in the response to an update whose new fields were tested because of `keep_working`.
    - `secrets_set`: the names of the secret fields that have a value.
    - `last_test`: null if the credentials have not been tested since they were saved.
    - `status`: a failure that blocks renewals in a zone, or else the result of the latest test or order, or null.
    """

    name: str
    source: Literal["storage", "config"]
    overrides_stored_entry: bool
    provider: str
    zones: list[str]
    owners: list[str]
    fields: dict[str, str]
    secrets_set: list[str]
    impact: Impact | msgspec.UnsetType = msgspec.UNSET
    test: DnsTestResult | msgspec.UnsetType = msgspec.UNSET
    last_test: DnsCredentialsTest | None
    status: DnsCredentialsStatus | None


def list_provider_forms() -> list[DnsProviderForm]:
    """Return the installed providers that stored credentials can use, with their fields."""
    return current_services().issuer_settings.validator.list_provider_forms()


def list_dns_credentials() -> list[DnsCredentialsSettingsResponse]:
    """Return the settings of all DNS credentials, sorted by name."""
    return [get_dns_credentials(name) for name in sorted(current_services().settings.config.dns_credentials)]


def get_dns_credentials(name: str) -> DnsCredentialsSettingsResponse:
    """Return the settings of a set of DNS credentials. Raises NotFound."""
    issuer_settings = current_services().issuer_settings
    credentials = _find_credentials(name)
    stored = issuer_settings.store.record.dns_credentials
    fields = {}
    secret_names = [*credentials.env, *credentials.env_from]
    if credentials.is_stored:
        fields = select_fields(stored[name], secret=False)
        secret_names = list(select_fields(stored[name], secret=True))
    return DnsCredentialsSettingsResponse(
        name=name,
        source="storage" if credentials.is_stored else "config",
        overrides_stored_entry=not credentials.is_stored and name in stored,
        provider=credentials.provider,
        zones=list(credentials.zones),
        owners=list(credentials.owners),
        fields=fields,
        secrets_set=secret_names,
        last_test=issuer_settings.dns_status.get_last_test(name),
        status=issuer_settings.dns_status.get_status(name),
    )


def validate_dns_credentials(name: str, params: DnsCredentialsParams) -> DnsCredentialsParams:
    """Return DNS credentials as they would be saved, with their secrets. Raises InvalidRequest, Conflict."""
    return current_services().issuer_settings.validator.validate_dns_credentials(name, params)


async def save_dns_credentials_with_audit(
    name: str, params: DnsCredentialsParams, *, keep_working: bool = False
) -> tuple[DnsCredentialsSettingsResponse, bool]:
    """Create or replace credentials, and describe the change in the audit log. Also return whether they are new.

    With `keep_working`, raise SettingsTestFailed instead of replacing the fields with values that fail their test.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.DNS_CREDENTIALS, name=name))
    issuer_settings = current_services().issuer_settings
    test = await _test_changed_fields(name, params) if keep_working else None
    impact, losses = await _predict_impact_of_save(name, params)
    previous, credentials = await issuer_settings.actions.save_dns_credentials(name, params)
    current_request().set_audit_detail(describe_save(_describe_change(previous, credentials), is_new=previous is None))
    async with write_batch() as batch:
        await issuer_settings.losses.record(batch, losses)
        if test is not None:
            await _apply_passed_test(build_dns_credentials(name, credentials), test)
    return replace(get_dns_credentials(name), impact=impact, test=test or msgspec.UNSET), previous is None


async def _predict_impact_of_save(
    name: str, params: DnsCredentialsParams
) -> tuple[Impact | msgspec.UnsetType, Mapping[str, CertificateLoss]]:
    """Return the impact of the new zones and owners, and the certificates' losses, if anything in use is affected."""
    analyzer = current_services().issuer_settings.change_impact
    with suppress(InvalidRequest, StillStarting):  # saving reports invalid input, and needs no certificates
        update = normalize_dns_credentials_update(
            DnsCredentialsUpdateParams(id=name, zones=params.zones, owners=params.owners)
        )
        (analysis,) = await analyzer.analyze_dns_credentials_updates([update])
        if analysis.impact.in_use:
            return analysis
    return msgspec.UNSET, {}


async def _apply_passed_test(credentials: DnsCredentials, test: DnsTestResult) -> None:
    """Record that saved credentials work, and retry the renewals that failed with the previous values."""
    current_services().issuer_settings.dns_status.record_test(credentials, test.domain, test.error)
    await retry_rejected_renewals(credentials.name)


async def _test_changed_fields(name: str, params: DnsCredentialsParams) -> DnsTestResult | None:
    """Test new fields of existing credentials without saving them. Raises SettingsTestFailed, Conflict."""
    current = current_services().settings.config.dns_credentials.get(name)
    candidate = build_dns_credentials(name, validate_dns_credentials(name, params))
    if current is None or current.env == candidate.env:
        return None
    result = _summarize_tests(candidate, await _test_zones(candidate))
    if not result.ok:
        raise SettingsTestFailed(result.error)
    if current_services().settings.config.dns_credentials.get(name) != current:
        raise Conflict(f"nothing was saved, because '{name}' was changed during the test: repeat your change")
    return result


async def run_dns_credentials_test(name: str) -> DnsTestResult:
    """Write and remove a test record in the zones of the credentials. Raises NotFound, InvalidRequest."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.DNS_CREDENTIALS, name=name))
    credentials = _find_credentials(name)
    results = await _test_zones(credentials)
    for result in results:
        record_dns_test(result, credentials)
    summary = _summarize_tests(credentials, results)
    record_dns_test(summary, credentials)
    if summary.ok:
        await retry_rejected_renewals(name)
    return summary


async def _test_zones(credentials: DnsCredentials) -> Sequence[DnsTestResult]:
    """Test the failed zones first, from the oldest failure, so that repeated tests reach every failed zone."""
    name = credentials.name
    failures = current_services().issuer_settings.dns_status.get_failures_by_zone(name)
    failed_zones = sorted((zone for zone in credentials.zones if zone in failures), key=lambda zone: failures[zone].at)
    zones = list(dict.fromkeys((*failed_zones, *credentials.zones)))[:_MAX_TESTED_ZONES]
    if not zones:
        raise InvalidRequest(f"the DNS credentials '{name}' list no zones: test them with a domain instead")
    return await map_concurrently(
        lambda zone: write_test_record(name, zone, "", credentials), zones, max_concurrency=_MAX_TESTED_ZONES
    )


def _summarize_tests(credentials: DnsCredentials, results: Sequence[DnsTestResult]) -> DnsTestResult:
    steps = [step for result in results for step in result.steps]
    if len(results) < len(credentials.zones):
        steps.append(f"Only {len(results)} of {len(credentials.zones)} zones were tested")
    reported = next((result for result in results if not result.ok), results[0])
    warning = next((result.warning for result in results if result.warning), "")
    return replace(reported, steps=steps, warning=warning)


async def analyze_dns_credentials_deletion(
    name: str, deleted_keys: Collection[str] = (), deleted_credentials: Collection[str] = ()
) -> Impact:
    """Return what stops working if DNS credentials are deleted, together with these certificates and credentials."""
    analyzer = current_services().issuer_settings.change_impact
    return (await analyzer.analyze_dns_credentials(name, deleted_keys, deleted_credentials)).impact


async def analyze_dns_credentials_updates(updates: Sequence[DnsCredentialsUpdateParams]) -> list[Impact]:
    """Return what stops working if DNS credentials get other zones or owners. Raises InvalidRequest."""
    analyzer = current_services().issuer_settings.change_impact
    analyses = await analyzer.analyze_dns_credentials_updates(list(map(normalize_dns_credentials_update, updates)))
    return [analysis.impact for analysis in analyses]


async def delete_dns_credentials_with_audit(name: str, *, force: bool = False) -> None:
    """Delete stored credentials, and record their settings in the audit log. Raises NotFound, Conflict."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.DNS_CREDENTIALS, name=name))
    credentials = await current_services().issuer_settings.actions.delete_dns_credentials(name, force=force)
    current_request().set_audit_detail(_describe_change(None, credentials))


def _find_credentials(name: str) -> DnsCredentials:
    credentials = current_services().settings.config.dns_credentials.get(name)
    if credentials is None:
        raise NotFound(
            f"the server has no DNS credentials '{name}': check the name on the DNS providers page "
            "(`acme-manager dns show`)"
        )
    return credentials


def _describe_change(previous: DnsCredentialsParams | None, credentials: DnsCredentialsParams) -> str:
    """Return the audit detail. It says which secrets have changed, but contains no part of a secret."""
    before = None if previous is None else _get_audit_fields(previous)
    changes = [describe_field_changes(before, _get_audit_fields(credentials))]
    if previous is not None:
        secrets = select_fields(credentials, secret=True)
        changes += [f"{name} replaced" for name, value in secrets.items() if value != previous.fields.get(name)]
    return "; ".join(filter(None, changes)) or "nothing"


def _get_audit_fields(credentials: DnsCredentialsParams) -> Mapping[str, Any]:
    return {
        "provider": credentials.provider,
        **select_fields(credentials, secret=False),
        "owners": credentials.owners,
        "zones": credentials.zones,
    }
