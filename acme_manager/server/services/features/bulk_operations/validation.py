"""Validates the selection and the options in a request for a bulk operation."""

from __future__ import annotations

from collections.abc import Set as AbstractSet

from acme_manager.common.errors import (
    InvalidRequest,
)
from acme_manager.common.portable.key_types import normalize_key_type
from acme_manager.domain.bulk_operations.operation import (
    BulkOperationKind,
    CertificateSelector,
    validate_selector,
)
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.request_bodies import OperationParams, RevocationReason, parse_revocation_reason
from acme_manager.domain.text.search import parse_pasted_serial
from acme_manager.domain.times import parse_rfc3339_to_milliseconds

_MAX_SPREAD_DAYS = 90  # over a longer period, regular renewals do the job


def expand_owner_exclusions(owners: tuple[str, ...], all_owners: AbstractSet[str]) -> tuple[str, ...]:
    """Return the selected owners: `!anna` selects all but anna. Raises InvalidRequest for an invalid selection."""
    excluded = {owner.removeprefix("!") for owner in owners if owner.startswith("!") and owner not in all_owners}
    if not excluded:
        return owners
    if any(not owner.startswith("!") or owner in all_owners for owner in owners):
        raise InvalidRequest(
            "invalid 'owners' parameter: list either owners to include or owners to exclude, not both. '!NAME' "
            "excludes an owner",
            "owners",
        )
    unknown_owners = sorted(excluded - all_owners)
    if unknown_owners:
        raise InvalidRequest(
            f"invalid 'owners' parameter: '!{unknown_owners[0]}' excludes an owner that has no certificates"
            f"{format_did_you_mean(unknown_owners[0], all_owners)}",
            "owners",
        )
    if excluded == all_owners:
        raise InvalidRequest(
            "invalid 'owners' parameter: all owners are excluded. '!NAME' excludes an owner. Leave at least one owner "
            "selected",
            "owners",
        )
    return tuple(sorted(all_owners - excluded))


def build_selector(params: OperationParams) -> CertificateSelector:
    """Return the selector that a request describes. Raises InvalidRequest."""
    validate_field_sizes(params)
    selector = CertificateSelector(
        all=params.all,
        issuers=params.issuers,
        owners=params.owners,
        names=params.names,
        key_types=tuple(normalize_key_type(key_type) for key_type in params.key_types),
        serials=tuple(map(parse_pasted_serial, params.serials)),
        labels=params.labels,
        ari=params.ari,
        issued_before=parse_rfc3339_to_milliseconds(params.issued_before, "issued_before"),
    )
    validate_selector(selector)
    return selector


def validate_options_and_parse_reason(kind: BulkOperationKind, params: OperationParams) -> RevocationReason | None:
    """Return the revocation reason, if any. Raises InvalidRequest for options that don't suit the operation."""
    reason = parse_revocation_reason(params.reason)
    if kind is not BulkOperationKind.REPLACE:
        for field in ("revoke", "same_key", "end_tokens", "new_key_type", "days", "share"):
            if getattr(params, field):
                raise InvalidRequest(f"'{field}' is only allowed for operations that replace certificates", field)
    if reason is not None and not params.revoke and kind is not BulkOperationKind.REVOKE:
        raise InvalidRequest(
            "invalid 'reason' parameter: nothing is revoked. Also select 'revoke', or remove the reason", "reason"
        )
    if not 0 <= params.days <= _MAX_SPREAD_DAYS:
        raise InvalidRequest(f"invalid 'days' parameter: must be a number of days from 0 to {_MAX_SPREAD_DAYS}", "days")
    if not 0 <= params.share <= 100:
        raise InvalidRequest("invalid 'share' parameter: must be a percentage from 1 to 100", "share")
    return reason


def validate_target_issuer(kind: BulkOperationKind, params: OperationParams, issuers: AbstractSet[str]) -> str:
    """Return the issuer to move certificates to. Raises InvalidRequest."""
    if kind is not BulkOperationKind.MOVE:
        if params.to:
            raise InvalidRequest("'to' is only allowed for operations that move certificates", "to")
        return ""
    if params.to not in issuers:
        reason = (
            f"'{params.to}' is not an issuer{format_did_you_mean(params.to, issuers)}"
            if params.to
            else "none was given"
        )
        raise InvalidRequest(f"'to' must be one of {', '.join(sorted(issuers))}: {reason}", "to")
    return params.to
