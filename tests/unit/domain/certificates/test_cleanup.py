from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

from msgspec.structs import replace

from acme_manager.domain.certificates.cleanup import (
    CleanupAction,
    CleanupRules,
    CleanupSecretVersion,
    VersionedCertificate,
    find_serials_used_by_acme_clients,
    plan_version_cleanup,
)

NOW = datetime(2026, 11, 24, 12, tzinfo=UTC)
DAY = timedelta(days=1)
RULES = CleanupRules(window=10 * DAY, last_version=False, issuers=frozenset({"le"}))
LAST_TOO = replace(RULES, last_version=True)


def version(
    number: int, left: float, *, life: float = 90, serial: str = "", issuer: str = "le"
) -> CleanupSecretVersion:
    """Build a secret version whose certificate expires in `left` days."""
    end = NOW + left * DAY
    content = VersionedCertificate(
        serial=serial or f"s{number}",
        issuer=issuer,
        not_before=end - life * DAY,
        not_after=end,
        renewal=end - min(20, life / 3) * DAY,
    )
    return CleanupSecretVersion(number=number, created=end - life * DAY, content=content)


def deleted(number: int, age: float) -> CleanupSecretVersion:
    return CleanupSecretVersion(number=number, created=NOW - age * DAY, deleted=True)


def destroyed(number: int) -> CleanupSecretVersion:
    return CleanupSecretVersion(number=number, created=NOW, destroyed=True)


def actions(
    *history: CleanupSecretVersion, rules: CleanupRules = RULES, revoked: Sequence[str] = (), served: Sequence[str] = ()
) -> list[tuple[int, str]]:
    decisions = plan_version_cleanup(
        history, rules, NOW, revoked_serials=frozenset(revoked), served_serials=frozenset(served)
    )
    return [(decision.version, decision.action.value) for decision in decisions]


def test_an_expired_version_that_was_replaced_is_destroyed() -> None:
    expired, _ = plan_version_cleanup([version(1, -1), version(2, 60)], RULES, NOW)
    assert (expired.action, expired.reason) == (CleanupAction.DESTROY, "expired on 2026-11-23 12:00 UTC")


def test_expiring_version_is_revoked_then_destroyed_in_next_cycle() -> None:
    assert actions(version(1, 9), version(2, 60)) == [(1, "revoke"), (2, "keep")]
    assert actions(version(1, 9), version(2, 60), revoked=["s1"]) == [(1, "destroy"), (2, "keep")]


def test_version_expiring_after_the_window_is_kept() -> None:
    assert actions(version(1, 11), version(2, 60)) == [(1, "keep"), (2, "keep")]


def test_window_is_capped_at_a_quarter_of_lifetime() -> None:
    hours = 160 / 24
    assert actions(version(1, hours * 0.26, life=hours), version(2, hours, life=hours)) == [(1, "keep"), (2, "keep")]
    assert actions(version(1, hours * 0.24, life=hours), version(2, hours, life=hours)) == [(1, "revoke"), (2, "keep")]


def test_last_version_flag_cleans_up_unrenewed_newest_version() -> None:
    assert actions(version(1, -5), rules=LAST_TOO) == [(1, "destroy")]
    assert actions(version(1, 3), rules=LAST_TOO) == [(1, "revoke")]
    assert actions(version(1, 3), rules=LAST_TOO, revoked=["s1"]) == [(1, "destroy")]
    assert actions(version(1, 15), rules=LAST_TOO) == [(1, "keep")]


def test_even_with_the_flag_a_certificate_that_is_not_overdue_is_left_alone() -> None:
    short = version(1, 1, life=160 / 24)
    assert short.content is not None
    for renewal in (NOW + timedelta(hours=1), None):
        waiting = replace(short, content=replace(short.content, renewal=renewal))
        assert actions(waiting, rules=LAST_TOO) == [(1, "keep")]


def test_the_certificate_that_is_served_is_never_revoked_for_an_older_version_of_the_secret() -> None:
    relabelled = (version(1, 5, serial="same"), version(2, 5, serial="same"))
    assert actions(*relabelled) == [(1, "keep"), (2, "keep")]
    assert actions(version(1, 5, serial="x"), deleted(2, 3), served=["x"]) == [(1, "keep"), (2, "keep")]


def test_a_certificate_in_several_versions_is_revoked_once_and_destroyed_in_all() -> None:
    history = (version(1, 5, serial="old"), version(2, 5, serial="old"), version(3, 60))
    assert actions(*history) == [(1, "revoke"), (2, "keep"), (3, "keep")]
    assert actions(*history, revoked=["old"]) == [(1, "destroy"), (2, "destroy"), (3, "keep")]


def test_a_version_of_an_unknown_issuer_waits_for_its_expiry() -> None:
    assert actions(version(1, 5, issuer="gone"), version(2, 60)) == [(1, "skip"), (2, "keep")]
    assert actions(version(1, -1, issuer="gone"), version(2, 60)) == [(1, "destroy"), (2, "keep")]


def test_deleted_version_is_destroyed_after_maximum_lifetime() -> None:
    assert actions(version(1, -200), deleted(2, 390)) == [(1, "destroy"), (2, "keep")]
    assert actions(deleted(1, 398)) == [(1, "destroy")]
    assert actions(deleted(1, 398), version(2, 60)) == [(1, "destroy"), (2, "keep")]


def test_deleted_version_inherits_long_lifetime_of_other_versions() -> None:
    assert actions(deleted(1, 399), version(2, 60, life=730)) == [(1, "keep"), (2, "keep")]
    assert actions(deleted(1, 731), version(2, 60, life=730)) == [(1, "destroy"), (2, "keep")]


def test_versions_before_a_deleted_version_follow_normal_rules() -> None:
    assert actions(version(1, 40), version(2, 5), deleted(3, 1)) == [(1, "keep"), (2, "revoke"), (3, "keep")]


def test_secret_is_purged_when_all_versions_are_destroyed() -> None:
    assert actions(destroyed(1), destroyed(2)) == [(0, "purge")]
    assert actions(destroyed(1), version(2, 60)) == [(2, "keep")]


def test_nothing_is_decided_about_a_secret_that_has_no_versions() -> None:
    assert actions() == []


def test_secret_with_foreign_version_is_skipped() -> None:
    foreign = CleanupSecretVersion(
        number=2, created=NOW, foreign_reason="has fields that ACME Manager does not write: key"
    )
    decisions = plan_version_cleanup([version(1, -100), foreign, version(3, 60)], RULES, NOW)
    assert [(decision.action, decision.version) for decision in decisions] == [(CleanupAction.SKIP, 0)]
    assert (
        decisions[0].reason
        == "contains data that ACME Manager did not write: version 2 has fields that ACME Manager does not write: key"
    )


def test_unreplaced_acme_client_certificates_count_as_in_use() -> None:
    first = replace(version(1, 30).content, serial="1", has_acme_client=True)
    second = replace(first, serial="2", replaces="1")
    assert find_serials_used_by_acme_clients([first, second, replace(first, serial="3", has_acme_client=False)]) == {
        "2"
    }
