"""The choice of versions of a secret that can be removed, with the reasons.

A version that a newer one has replaced is destroyed once it has expired. Shortly before that, it is revoked, and then
destroyed in the next run, so that nobody with a stolen old key has a valid certificate for it. Certificates in use are
left alone, deleted versions are never restored to read them, and foreign data is not touched.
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

_LAST_PART = 4  # the window is at most the lifetime divided by this: old certificates should stay valid for a while


class CleanupAction(enum.StrEnum):
    """What happens to a version, or to a whole secret."""

    KEEP = "keep"
    REVOKE = "revoke"
    DESTROY = "destroy"
    PURGE = "purge"
    SKIP = "skip"  # kept too, but for a reason worth reporting


class Content(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a version of ours. Times are aware; all but `issuer` and `renewal` are the certificate's own."""

    serial: str
    fingerprint: str = ""  # in our records and reports
    issuer: str  # who can revoke it
    not_before: datetime
    not_after: datetime
    renewal: datetime | None  # when it was due for renewal; None if we don't know that
    client: bool = False  # whether an ACME client has its key
    replaces: str = ""  # the serial number of what that client has replaced by it


class Version(msgspec.Struct, frozen=True, kw_only=True):
    """One version of a secret. Without `content`, it can't be read, or is not ours for the reason in `foreign`."""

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
    """What to do with a version, and why; version 0 is the whole secret."""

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

    `history` is oldest first. `revoked` are the serials that earlier runs have revoked, `served` those that are in use
    although the newest version of this secret has a different one.
    """
    stranger = next((version for version in history if version.foreign), None)
    if stranger is not None:
        return [
            Decision(
                CleanupAction.SKIP,
                0,
                f"contains data that ACME Manager did not write: version {stranger.number} {stranger.foreign}",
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
    """Return the serial numbers that ACME clients may still use: those that none has said to have replaced."""
    known = tuple(contents)
    return {one.serial for one in known if one.client} - {one.replaces for one in known}


def live_version(history: Sequence[Version]) -> Version | None:
    """Return the version that is served: the newest, unless it is deleted or destroyed."""
    newest = history[-1] if history else None
    return None if newest is None or newest.deleted or newest.destroyed else newest


def _unread(version: Version, bound: timedelta, now: datetime) -> Decision:
    """Decide about a deleted version, of which only the creation time is known."""
    until = version.created + bound
    if until > now:
        return _keep(
            version,
            f"deleted, so its expiry date can't be read; the certificate is assumed to be valid until {_text(until)}",
        )
    return Decision(
        CleanupAction.DESTROY,
        version.number,
        f"deleted; created on {_text(version.created)}, so its certificate has expired",
    )


def _bound(versions: Sequence[Version]) -> timedelta:
    """Return how long a certificate of this secret may live: LONGEST_LIFE, or more if a readable version does."""
    return max([LONGEST_LIFE, *(one.content.not_after - one.content.not_before for one in versions if one.content)])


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
    life = content.not_after - content.not_before
    begin = content.not_after - min(rules.window, life / _LAST_PART)
    if begin > now:
        return _keep(version, f"valid until {_text(content.not_after)}; to be revoked after {_text(begin)}")
    if content.issuer not in rules.issuers:
        why = (
            f"can't be revoked, because the issuer '{content.issuer}' is not configured; it is removed when it "
            "expires, on "
        )
        return Decision(CleanupAction.SKIP, version.number, why + _text(content.not_after))
    return Decision(
        CleanupAction.REVOKE, version.number, f"expires on {_text(content.not_after)}, and is no longer needed"
    )


def _keep(version: Version, reason: str) -> Decision:
    return Decision(CleanupAction.KEEP, version.number, reason)


def _text(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M} UTC"
