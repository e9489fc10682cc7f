"""Decides which versions of a certificate's secret can be removed, and gives the reasons.

A superseded version is destroyed once it has expired. Shortly before that, it is revoked and then destroyed in the next
run, so that a stolen old key has no valid certificate. Certificates in use are kept, deleted versions are never
restored to read them, and data of other programs is not touched.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.domain.times import format_utc_time

MAX_PUBLIC_LIFETIME = timedelta(days=398)
"""The maximum lifetime for public CAs since September 2020 (CA/Browser Forum Baseline Requirements, section 6.3.2)."""

_WINDOW_LIFETIME_DIVISOR = 4  # caps the revocation window: old certificates should stay valid for a while


class CleanupAction(enum.StrEnum):
    """The action for a version, or for a whole secret."""

    KEEP = "keep"
    REVOKE = "revoke"
    DESTROY = "destroy"
    PURGE = "purge"
    SKIP = "skip"  # kept too, but for a reason worth reporting


class VersionedCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate in a secret version.

    Times are aware. All but `issuer` and `renewal` come from the certificate.
    """

    serial: str
    fingerprint: str = ""  # in our records and reports
    issuer: str  # the issuer that can revoke the certificate
    not_before: datetime
    not_after: datetime
    renewal: datetime | None  # when the renewal was due; None if unknown
    has_acme_client: bool = False  # whether an ACME client has the key
    replaces: str = ""  # the serial number that the client declared as replaced
    keeps_key: bool = False  # whether the version has a private key that renewals are to reuse
    renewal_paused: bool = False


class CleanupSecretVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a secret. Without `content`, it is unreadable, or `foreign_reason` says who else wrote it."""

    number: int
    created: datetime
    deleted: bool = False
    destroyed: bool = False
    content: VersionedCertificate | None = None
    foreign_reason: str = ""
    known_expiry: datetime | None = None  # of a deleted version, from the copy that is kept for its revocation


class CleanupRules(msgspec.Struct, frozen=True, kw_only=True):
    """The flags `--cleanup.*`, and the configured issuers."""

    window: timedelta  # how long before its expiry a version is revoked
    last_version: bool  # whether the newest version can be removed as well
    issuers: AbstractSet[str]


class CleanupDecision(msgspec.Struct, frozen=True):
    """The action for a version, with the reason. Version 0 is the whole secret."""

    action: CleanupAction
    version: int
    reason: str
    serial: str = ""  # of the version's certificate, if it can be read


def plan_version_cleanup(
    history: Sequence[CleanupSecretVersion],
    rules: CleanupRules,
    now: datetime,
    *,
    revoked_serials: AbstractSet[str] = frozenset(),
    served_serials: AbstractSet[str] = frozenset(),
    is_deployed: bool = False,
    missing_evidence: str = "",
) -> list[CleanupDecision]:
    """Return a decision for each version that is not destroyed yet, oldest first, or one for the whole secret.

    `history` is oldest first. `revoked_serials` were revoked by earlier runs. `served_serials` are in use although the
    newest version of this secret has another certificate. `is_deployed` means that a host reports any version.
    `missing_evidence` says why other versions may be in use too. No superseded version is revoked then.
    """
    foreign_version = next((version for version in history if version.foreign_reason), None)
    if foreign_version is not None:
        return [
            CleanupDecision(
                CleanupAction.SKIP,
                0,
                "contains data that ACME Manager did not write: "
                f"version {foreign_version.number} {foreign_version.foreign_reason}",
            )
        ]
    present = [version for version in history if not version.destroyed]
    if history and not present:
        return [CleanupDecision(CleanupAction.PURGE, 0, "all its versions are destroyed")]
    live = find_live_version(history)
    if live is not None and live.content is not None:
        served_serials = served_serials | {live.content.serial}
    decisions: list[CleanupDecision] = []
    for version in present:
        if version is live:
            decision = _decide_live_version_cleanup(version, rules, now, revoked_serials)
        elif version.content is None and version is history[-1] and is_deployed:
            decision = _build_keep_decision(version, "deleted, but a host still reports the certificate")
        elif version.content is None:
            decision = _decide_deleted_version_cleanup(version, _estimate_max_lifetime(present), now)
        else:
            decision = _decide_superseded_version_cleanup(
                version, version.content, rules, now, revoked_serials, served_serials
            )
            decision = _skip_revocation_without_evidence(decision, missing_evidence)
        if version.content is not None:
            decision = replace(decision, serial=version.content.serial)
        if decision.action is CleanupAction.REVOKE:
            # Editing labels creates another version of the same certificate: revoke it once, and count that for both.
            served_serials = served_serials | {decision.serial}
        decisions.append(decision)
    return decisions


def _skip_revocation_without_evidence(decision: CleanupDecision, missing_evidence: str) -> CleanupDecision:
    if decision.action is not CleanupAction.REVOKE or not missing_evidence:
        return decision
    reason = f"may be in use, because {missing_evidence}; it is removed when it expires"
    return replace(decision, action=CleanupAction.SKIP, reason=reason)


def find_serials_used_by_acme_clients(contents: Iterable[VersionedCertificate]) -> AbstractSet[str]:
    """Return the serial numbers that ACME clients may still use, because no client has declared them replaced."""
    certificates = tuple(contents)
    return {certificate.serial for certificate in certificates if certificate.has_acme_client} - {
        certificate.replaces for certificate in certificates
    }


def find_live_version(history: Sequence[CleanupSecretVersion]) -> CleanupSecretVersion | None:
    """Return the version that is served: the newest, unless it is deleted or destroyed."""
    newest = history[-1] if history else None
    return None if newest is None or newest.deleted or newest.destroyed else newest


def compute_earliest_destruction_time(
    created: datetime, known_expiry: datetime | None, max_lifetime: timedelta = MAX_PUBLIC_LIFETIME
) -> datetime:
    """Return until when a deleted version is kept at least. A private CA's certificate can outlive `max_lifetime`."""
    return max(created + max_lifetime, known_expiry or created)


def decide_archive_cleanup(retained_until: datetime, now: datetime, *, is_deployed: bool) -> CleanupDecision:
    """Decide about the record of a deleted certificate. `is_deployed` means that a host reports the certificate."""
    if is_deployed:
        return CleanupDecision(CleanupAction.KEEP, 0, "deleted, but a host still reports the certificate")
    if retained_until > now:
        return CleanupDecision(
            CleanupAction.KEEP, 0, f"deleted, and restorable until {format_utc_time(retained_until)}"
        )
    return CleanupDecision(CleanupAction.PURGE, 0, f"deleted; its retention ended on {format_utc_time(retained_until)}")


def _decide_deleted_version_cleanup(
    version: CleanupSecretVersion, max_lifetime: timedelta, now: datetime
) -> CleanupDecision:
    """Decide about a deleted version, whose content can't be read."""
    assumed_expiry = compute_earliest_destruction_time(version.created, version.known_expiry, max_lifetime)
    if assumed_expiry > now:
        return _build_keep_decision(
            version,
            "deleted, so its expiry date can't be read; "
            f"the certificate is assumed to be valid until {format_utc_time(assumed_expiry)}",
        )
    return CleanupDecision(
        CleanupAction.DESTROY,
        version.number,
        f"deleted; created on {format_utc_time(version.created)}, so its certificate has expired",
    )


def _estimate_max_lifetime(versions: Sequence[CleanupSecretVersion]) -> timedelta:
    """Return the longest lifetime to assume: MAX_PUBLIC_LIFETIME, or more if a readable version lives longer."""
    return max(
        [
            MAX_PUBLIC_LIFETIME,
            *(version.content.not_after - version.content.not_before for version in versions if version.content),
        ]
    )


def _decide_live_version_cleanup(
    version: CleanupSecretVersion, rules: CleanupRules, now: datetime, revoked_serials: AbstractSet[str]
) -> CleanupDecision:
    content = version.content
    if content is None or not rules.last_version:
        return _build_keep_decision(version, "it is the current version")
    if content.keeps_key:
        return _build_keep_decision(version, "it is the current version, and has the key that 'reuse_key' keeps")
    if content.renewal_paused:
        return _build_keep_decision(version, "it is the current version, and its renewal is paused")
    overdue = content.renewal is not None and content.renewal <= now
    if content.not_after > now and not overdue:
        return _build_keep_decision(version, "it is the current version, and not overdue for renewal")
    return _decide_superseded_version_cleanup(version, content, rules, now, revoked_serials, frozenset())


def _decide_superseded_version_cleanup(
    version: CleanupSecretVersion,
    content: VersionedCertificate,
    rules: CleanupRules,
    now: datetime,
    revoked_serials: AbstractSet[str],
    served_serials: AbstractSet[str],
) -> CleanupDecision:
    if content.not_after <= now:
        return CleanupDecision(
            CleanupAction.DESTROY, version.number, f"expired on {format_utc_time(content.not_after)}"
        )
    if content.serial in served_serials:
        return _build_keep_decision(version, "its certificate is in use, or is being revoked with another version")
    if content.serial in revoked_serials:
        return CleanupDecision(CleanupAction.DESTROY, version.number, "revoked in an earlier run")
    lifetime = content.not_after - content.not_before
    revoke_at = content.not_after - min(rules.window, lifetime / _WINDOW_LIFETIME_DIVISOR)
    if revoke_at > now:
        return _build_keep_decision(
            version,
            f"valid until {format_utc_time(content.not_after)}; to be revoked after {format_utc_time(revoke_at)}",
        )
    if content.issuer not in rules.issuers:
        reason = (
            f"can't be revoked, because the issuer '{content.issuer}' is not configured; it is removed when it "
            "expires, on "
        )
        return CleanupDecision(CleanupAction.SKIP, version.number, reason + format_utc_time(content.not_after))
    return CleanupDecision(
        CleanupAction.REVOKE,
        version.number,
        f"expires on {format_utc_time(content.not_after)}, and is no longer needed",
    )


def _build_keep_decision(version: CleanupSecretVersion, reason: str) -> CleanupDecision:
    return CleanupDecision(CleanupAction.KEEP, version.number, reason)
