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

LONGEST_LIFE = timedelta(days=398)
"""The maximum lifetime for public CAs since September 2020 (CA/Browser Forum Baseline Requirements, section 6.3.2)."""

_LAST_PART = 4  # caps the revocation window: old certificates should stay valid for a while


class CleanupAction(enum.StrEnum):
    """The action for a version, or for a whole secret."""

    KEEP = "keep"
    REVOKE = "revoke"
    DESTROY = "destroy"
    PURGE = "purge"
    SKIP = "skip"  # kept too, but for a reason worth reporting


class Content(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate in a secret version.

    Times are aware. All but `issuer` and `renewal` come from the certificate.
    """

    serial: str
    fingerprint: str = ""  # in our records and reports
    issuer: str  # the issuer that can revoke the certificate
    not_before: datetime
    not_after: datetime
    renewal: datetime | None  # when the renewal was due; None if unknown
    client: bool = False  # whether an ACME client has the key
    replaces: str = ""  # the serial number that the client declared as replaced


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a secret. Without `content`, it is unreadable, or another program wrote it (see `foreign`)."""

    number: int
    created: datetime
    deleted: bool = False
    destroyed: bool = False
    content: Content | None = None
    foreign: str = ""


class CleanupRules(msgspec.Struct, frozen=True, kw_only=True):
    """The flags `-cleanup.*`, and the configured issuers."""

    window: timedelta  # how long before its expiry a version is revoked
    last_version: bool  # whether the newest version can be removed as well
    issuers: AbstractSet[str]


class Decision(msgspec.Struct, frozen=True):
    """The action for a version, with the reason. Version 0 is the whole secret."""

    action: CleanupAction
    version: int
    reason: str
    serial: str = ""  # of the version's certificate, if it can be read


def judge(
    history: Sequence[Version],
    rules: CleanupRules,
    now: datetime,
    *,
    revoked: AbstractSet[str] = frozenset(),
    served: AbstractSet[str] = frozenset(),
) -> list[Decision]:
    """Return a decision for each version that is not destroyed yet, oldest first, or one for the whole secret.

    `history` is oldest first. `revoked_serials` were revoked by earlier runs. `served_serials` are in use although the
    newest version of this secret has another certificate.
    """
    foreign_version = next((version for version in history if version.foreign), None)
    if foreign_version is not None:
        return [
            Decision(
                CleanupAction.SKIP,
                0,
                "contains data that ACME Manager did not write: "
                f"version {foreign_version.number} {foreign_version.foreign}",
            )
        ]
    present = [version for version in history if not version.destroyed]
    if history and not present:
        return [Decision(CleanupAction.PURGE, 0, "all its versions are destroyed")]
    live = live_version(history)
    if live is not None and live.content is not None:
        served = served | {live.content.serial}
    decisions: list[Decision] = []
    for version in present:
        if version is live:
            decision = _live(version, rules, now, revoked)
        elif version.content is None:
            decision = _unread(version, _bound(present), now)
        else:
            decision = _replaced(version, version.content, rules, now, revoked, served)
        if version.content is not None:
            decision = replace(decision, serial=version.content.serial)
        if decision.action is CleanupAction.REVOKE:
            # Editing labels creates another version of the same certificate: revoke it once, and count that for both.
            served = served | {decision.serial}
        decisions.append(decision)
    return decisions


def kept_by_clients(contents: Iterable[Content]) -> AbstractSet[str]:
    """Return the serial numbers that ACME clients may still use, because no client has declared them replaced."""
    certificates = tuple(contents)
    return {certificate.serial for certificate in certificates if certificate.client} - {
        certificate.replaces for certificate in certificates
    }


def live_version(history: Sequence[Version]) -> Version | None:
    """Return the version that is served: the newest, unless it is deleted or destroyed."""
    newest = history[-1] if history else None
    return None if newest is None or newest.deleted or newest.destroyed else newest


def _unread(version: Version, bound: timedelta, now: datetime) -> Decision:
    """Decide about a deleted version, of which only the creation time is known."""
    assumed_expiry = version.created + bound
    if assumed_expiry > now:
        return _keep(
            version,
            "deleted, so its expiry date can't be read; "
            f"the certificate is assumed to be valid until {_text(assumed_expiry)}",
        )
    return Decision(
        CleanupAction.DESTROY,
        version.number,
        f"deleted; created on {_text(version.created)}, so its certificate has expired",
    )


def _bound(versions: Sequence[Version]) -> timedelta:
    """Return the longest lifetime to assume: MAX_PUBLIC_LIFETIME, or more if a readable version lives longer."""
    return max(
        [
            LONGEST_LIFE,
            *(version.content.not_after - version.content.not_before for version in versions if version.content),
        ]
    )


def _live(version: Version, rules: CleanupRules, now: datetime, revoked: AbstractSet[str]) -> Decision:
    content = version.content
    if content is None or not rules.last_version:
        return _keep(version, "it is the current version")
    overdue = content.renewal is not None and content.renewal <= now
    if content.not_after > now and not overdue:
        return _keep(version, "it is the current version, and not overdue for renewal")
    return _replaced(version, content, rules, now, revoked, frozenset())


def _replaced(
    version: Version,
    content: Content,
    rules: CleanupRules,
    now: datetime,
    revoked: AbstractSet[str],
    served: AbstractSet[str],
) -> Decision:
    if content.not_after <= now:
        return Decision(CleanupAction.DESTROY, version.number, f"expired on {_text(content.not_after)}")
    if content.serial in served:
        return _keep(version, "its certificate is in use, or is being revoked with another version")
    if content.serial in revoked:
        return Decision(CleanupAction.DESTROY, version.number, "revoked in an earlier run")
    lifetime = content.not_after - content.not_before
    revoke_at = content.not_after - min(rules.window, lifetime / _LAST_PART)
    if revoke_at > now:
        return _keep(version, f"valid until {_text(content.not_after)}; to be revoked after {_text(revoke_at)}")
    if content.issuer not in rules.issuers:
        reason = (
            f"can't be revoked, because the issuer '{content.issuer}' is not configured; it is removed when it "
            "expires, on "
        )
        return Decision(CleanupAction.SKIP, version.number, reason + _text(content.not_after))
    return Decision(
        CleanupAction.REVOKE, version.number, f"expires on {_text(content.not_after)}, and is no longer needed"
    )


def _keep(version: Version, reason: str) -> Decision:
    return Decision(CleanupAction.KEEP, version.number, reason)


def _text(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M} UTC"
