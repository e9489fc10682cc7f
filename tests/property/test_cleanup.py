"""Properties of cleanup for any version history of a secret, over several cycles with time passing between them."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
from hypothesis import event, given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.domain.certificates.cleanup import (
    MAX_PUBLIC_LIFETIME,
    CleanupAction,
    CleanupRules,
    CleanupSecretVersion,
    VersionedCertificate,
    find_live_version,
    plan_version_cleanup,
)

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
DAY = timedelta(days=1)

rules = st.builds(
    CleanupRules,
    window=st.integers(0, 60).map(lambda days: days * DAY),
    last_version=st.booleans(),
    issuers=st.sampled_from([frozenset(), frozenset({"le"}), frozenset({"le", "zero"})]),
)


@attrs.frozen
class Truth:
    """A version, and what it holds, readable or not."""

    version: CleanupSecretVersion
    content: VersionedCertificate


@st.composite
def certificates(draw: st.DrawFn, serial: int) -> VersionedCertificate:
    end = NOW + draw(st.integers(-500, 400)) * DAY
    return VersionedCertificate(
        serial=f"s{serial}",
        issuer=draw(st.sampled_from(["le", "zero", "gone"])),
        not_before=end - draw(st.integers(6, MAX_PUBLIC_LIFETIME.days)) * DAY,
        not_after=end,
        renewal=draw(st.none() | st.integers(0, 40).map(lambda days: end - days * DAY)),
    )


@st.composite
def histories(draw: st.DrawFn) -> list[Truth]:
    """Several versions may hold the same certificate, as after a change of labels."""
    held = [draw(certificates(serial)) for serial in range(3)]

    def truth(number: int) -> Truth:
        content, state = (
            draw(st.sampled_from(held)),
            draw(st.sampled_from(["there", "there", "unreadable", "deleted", "destroyed"])),
        )
        version = CleanupSecretVersion(
            number=number,
            created=content.not_before + draw(st.integers(0, 30)) * DAY,
            deleted=state == "deleted",
            destroyed=state == "destroyed",
            content=content if state == "there" else None,
        )
        return Truth(version, content)

    return [truth(number) for number in range(1, draw(st.integers(0, 6)) + 1)]


@given(histories(), rules)
def test_current_version_is_untouched_without_flag(history: list[Truth], rules: CleanupRules) -> None:
    versions = [version.version for version in history]
    live = find_live_version(versions)
    decided = plan_version_cleanup(versions, replace(rules, last_version=False), NOW)
    touched = [decision for decision in decided if decision.action not in {CleanupAction.KEEP, CleanupAction.SKIP}]
    if live is not None and live.content is not None:
        assert not any(version.version in {0, live.number} for version in touched)
        assert not any(
            version.serial == live.content.serial for version in touched if version.action is CleanupAction.REVOKE
        )


@given(histories(), rules)
def test_current_version_is_untouched_with_flag_until_overdue(history: list[Truth], rules: CleanupRules) -> None:
    versions = [version.version for version in history]
    live = find_live_version(versions)
    if live is None or live.content is None or live.content.not_after <= NOW:
        return
    overdue = live.content.renewal is not None and live.content.renewal <= NOW
    verdict = next(
        decision for decision in plan_version_cleanup(versions, rules, NOW) if decision.version == live.number
    )
    event(f"overdue: {overdue}, {verdict.action}")
    if not overdue or live.content.not_after - NOW > rules.window:
        assert verdict.action is CleanupAction.KEEP


@given(histories(), rules, st.lists(st.integers(0, 40), min_size=4, max_size=8))
def test_valid_version_is_destroyed_only_after_earlier_cycle_revoked_it(
    history: list[Truth], rules: CleanupRules, delays: list[int]
) -> None:
    truth = {version.version.number: version.content for version in history}
    versions, at, revoked = [version.version for version in history], NOW, frozenset[str]()
    for pause in delays:
        decided = plan_version_cleanup(versions, rules, at, revoked_serials=revoked)
        destroyed = {decision.version for decision in decided if decision.action is CleanupAction.DESTROY}
        for number in destroyed:
            assert truth[number].not_after <= at or truth[number].serial in revoked
        if any(decision.action is CleanupAction.PURGE for decision in decided):
            assert all(version.destroyed for version in versions)
        revoked |= {decision.serial for decision in decided if decision.action is CleanupAction.REVOKE}
        versions = [
            replace(version, destroyed=True, content=None) if version.number in destroyed else version
            for version in versions
        ]
        at += pause * DAY


@given(histories(), rules)
def test_four_cycles_complete_cleanup(history: list[Truth], rules: CleanupRules) -> None:
    versions, revoked, purged = [version.version for version in history], frozenset[str](), False
    for cycle in range(5):
        planned = plan_version_cleanup([] if purged else versions, rules, NOW, revoked_serials=revoked)
        planned = [version for version in planned if version.action not in {CleanupAction.KEEP, CleanupAction.SKIP}]
        if cycle == 4:
            assert planned == []
        destroyed = {version.version for version in planned if version.action is CleanupAction.DESTROY}
        purged = purged or any(version.action is CleanupAction.PURGE for version in planned)
        revoked |= {version.serial for version in planned if version.action is CleanupAction.REVOKE}
        versions = [
            replace(version, destroyed=True, content=None) if version.number in destroyed else version
            for version in versions
        ]


@given(histories(), rules, st.data())
def test_foreign_versions_and_their_siblings_are_untouched(
    history: list[Truth], rules: CleanupRules, data: st.DataObject
) -> None:
    stranger = CleanupSecretVersion(number=0, created=NOW, foreign_reason="has no certificate")
    versions = [version.version for version in history]
    versions.insert(data.draw(st.integers(0, len(versions))), stranger)
    assert [(decision.action, decision.version) for decision in plan_version_cleanup(versions, rules, NOW)] == [
        (CleanupAction.SKIP, 0)
    ]
