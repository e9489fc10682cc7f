"""What `sync` does with one certificate, depending on where its names point and on the server's examination."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.sync.decisions import NameChecks, TaskReview
from acme_manager.agent.setup.sync.model import SyncAction, SyncOptions, SyncTask
from acme_manager.agent.site_changes.model import ComparedSite
from acme_manager.domain.hosts.sites import SiteStatus
from acme_manager.domain.hosts.sync import ExaminedCertificate, ExaminedRemoval, GrantStatus, NameResult, NameStatus

APEX, WWW, SHOP = "example.com", "www.example.com", "shop.example.com"
PERMITTED = ExaminedCertificate(needs_route=True)
ON_TERMINAL = SyncOptions(may_drop=True)
WITH_YES = SyncOptions()


def build_task(present=(), **fields) -> SyncTask:
    installed = HostEnrollment(owner="web", names=present, entry={}, token="", uid="uid") if present else None
    return SyncTask(identity="public/example.com" if present else "", installed=installed, **fields)


def build_site(*names: str) -> ComparedSite:
    return ComparedSite(web_server="nginx", names=names, file=Path("site"), status=SiteStatus.CURRENT)


def review(task, statuses=None, *, options=ON_TERMINAL, examined=PERMITTED, unrouted=()) -> TaskReview:
    statuses = dict.fromkeys([*task.names, *task.dropped_names], NameStatus.REACHES_HOST) | (statuses or {})
    checks = NameChecks({name: NameResult(status=status) for name, status in statuses.items()}, unrouted)
    result = TaskReview(task, checks, options)
    result.remove_forbidden_names()
    if result.needs_examination:
        result.apply_examination(examined)
    return result


def list_subjects(result: TaskReview) -> list[str]:
    return [name for notice in result.notices for name in notice.subjects]


@pytest.mark.parametrize(
    "status", [NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.UNREACHABLE, NameStatus.NOT_ALLOWED]
)
def test_name_that_does_not_point_here_holds_back_no_other_name(status) -> None:
    result = review(build_task(added_names=[APEX, WWW]), {APEX: status})

    assert (result.task.names, result.task.confirmation_reason, list_subjects(result)) == ([WWW], "", [APEX])
    waits_for_dns = status in {NameStatus.MISSING, NameStatus.ELSEWHERE}
    assert (result.notices[0].waits_for_dns, result.notices[0].is_failure) == (waits_for_dns, not waits_for_dns)


def test_unknown_result_is_a_failure_with_its_real_reason() -> None:
    results = {APEX: NameResult(status=NameStatus.UNREACHABLE, detail="the server's DNS lookup has failed")}
    result = TaskReview(build_task(added_names=[APEX]), NameChecks(results), WITH_YES)

    result.apply_examination(PERMITTED)

    (notice,) = result.notices
    assert notice.message.startswith("could not be verified: the server's DNS lookup has failed.")
    assert (notice.is_failure, result.task.needs_order) == (True, False)


def review_results(task, results, examined=PERMITTED) -> TaskReview:
    result = TaskReview(task, NameChecks(results), WITH_YES)
    result.remove_forbidden_names()
    result.apply_examination(examined)
    return result


@pytest.mark.parametrize("status", [NameStatus.UNREACHABLE, NameStatus.ELSEWHERE, NameStatus.SHARED])
@pytest.mark.parametrize("present", [(), (APEX,)], ids=["beside another host's certificate", "change"])
def test_granted_names_need_no_proof_and_no_confirmation(status, present) -> None:
    results = dict.fromkeys([APEX, WWW], NameResult(status=status, grant=GrantStatus.GRANTED))
    task = build_task(present, added_names=[name for name in results if name not in present])
    examined = ExaminedCertificate(needs_route=True, sibling_key="" if present else "web/shop")

    result = review_results(task, results, examined)

    assert (result.task.names, result.task.confirmation_reason, result.notices) == ([APEX, WWW], "", [])


@pytest.mark.parametrize("status", [NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.SHARED])
@pytest.mark.parametrize("needs_route", [True, False], ids=["HTTP-01", "DNS-01"])
def test_granted_name_that_http_01_would_fail_waits_unless_dns_01_validates(status, needs_route) -> None:
    results = {APEX: NameResult(status=status, grant=GrantStatus.ONLY_DNS)}

    result = review_results(build_task(added_names=[APEX]), results, ExaminedCertificate(needs_route=needs_route))
    result.remove_absent_names()  # as before the order

    assert (result.task.needs_order, result.task.confirmation_reason) == (not needs_route, "")
    assert [(notice.waits_for_dns, notice.is_failure) for notice in result.notices] == [(True, False)] * needs_route


@pytest.mark.parametrize("is_internal", [True, False])
def test_name_of_a_zone_without_a_public_address_holds_back_no_other_name(is_internal) -> None:
    results = {
        APEX: NameResult(status=NameStatus.ELSEWHERE, grant=GrantStatus.ONLY_DNS),
        WWW: NameResult(status=NameStatus.MISSING, grant=GrantStatus.NEEDS_PUBLIC_ADDRESS, is_internal=is_internal),
    }

    result = review_results(build_task(added_names=[APEX, WWW]), results, ExaminedCertificate())

    (notice,) = result.notices
    assert (result.task.names, notice.is_failure, notice.waits_for_dns) == ([APEX], is_internal, not is_internal)
    assert ("--grant-name" in notice.message) == is_internal


def test_name_without_a_route_is_verified_only_after_the_route_is_added() -> None:
    result = review(build_task(added_names=[APEX]), {APEX: NameStatus.ELSEWHERE}, unrouted=[APEX])

    assert (result.task.action, result.task.confirmation_reason, result.notices) == (SyncAction.ORDER, "", [])


def test_lost_route_is_repaired_and_drops_no_name() -> None:
    result = review(build_task([APEX, WWW]), {WWW: NameStatus.ELSEWHERE}, unrouted=[WWW])

    assert (result.task.action, result.task.names) == (SyncAction.REPAIR, [APEX, WWW])


@pytest.mark.parametrize("status", [NameStatus.MISSING, NameStatus.ELSEWHERE])
def test_order_waits_instead_of_dropping_a_name_that_a_site_lists(status) -> None:
    task = build_task([APEX, WWW], added_names=[SHOP], sites=[build_site(APEX, WWW, SHOP)])
    result = review(task, {APEX: status})

    assert (result.task.action, result.task.names) == (SyncAction.KEEP, [APEX, WWW])
    assert result.notices[-1].is_failure


@pytest.mark.parametrize("status", [NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.UNREACHABLE])
@pytest.mark.parametrize("field", ["missing_names", "departed_names"])
def test_name_that_the_server_can_leave_out_holds_back_no_added_name(status, field) -> None:
    task = build_task([APEX, WWW], added_names=[SHOP], sites=[build_site(APEX, WWW, SHOP)])
    result = review(task, {APEX: status}, examined=ExaminedCertificate(needs_route=True, **{field: (APEX,)}))
    result.remove_absent_names()  # as before the order

    assert (result.task.names, result.task.confirmation_reason) == ([APEX, WWW, SHOP], "")
    assert not any(notice.is_failure for notice in result.notices)


@pytest.mark.parametrize(
    ("field", "action"), [("missing_names", SyncAction.UPDATE), ("departed_names", SyncAction.KEEP)]
)
def test_only_a_name_that_is_missing_already_holds_back_no_drop(field, action) -> None:
    task = build_task([APEX, WWW, SHOP], dropped_names=[SHOP], sites=[build_site(APEX, WWW)])
    examined = ExaminedCertificate(needs_route=True, **{field: (APEX,)})

    assert review(task, {APEX: NameStatus.ELSEWHERE}, examined=examined).task.action is action


@pytest.mark.parametrize("status", [NameStatus.MISSING, NameStatus.ELSEWHERE])
def test_name_that_a_site_still_has_is_not_dropped_only_because_of_dns(status) -> None:
    result = review(build_task([APEX, WWW], sites=[build_site(APEX, WWW)]), {APEX: status})

    assert (result.task.action, list_subjects(result)) == (SyncAction.KEEP, [APEX])
    assert not result.notices[0].is_failure


def test_moved_name_is_dropped_once_the_default_site_no_longer_lists_the_name() -> None:
    result = review(
        build_task([APEX, WWW], sites=[build_site(WWW)], unlisted_names=[APEX]), {APEX: NameStatus.ELSEWHERE}
    )

    assert result.task.names == [WWW]


def test_yes_places_no_order_that_a_moved_name_would_fail() -> None:
    result = review(build_task([APEX, WWW], added_names=[SHOP]), {APEX: NameStatus.ELSEWHERE}, options=WITH_YES)

    assert result.task.action is SyncAction.KEEP
    assert "--prune" in result.notices[0].message
    assert result.notices[-1].is_failure


@pytest.mark.parametrize("has_route", [True, False])
@pytest.mark.parametrize("status", [NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.UNREACHABLE])
def test_name_that_no_site_lists_holds_back_no_added_name(status, has_route) -> None:
    task = build_task([APEX, WWW], added_names=[SHOP], dropped_names=[WWW], unlisted_names=[WWW])
    planned = review(task, {WWW: status}, options=WITH_YES, unrouted=() if has_route else [WWW])

    result = TaskReview(planned.task, NameChecks({WWW: NameResult(status=status)}), WITH_YES)
    result.remove_absent_names()  # as before the order

    assert (result.task.names, result.task.confirmation_reason, result.notices) == ([APEX, SHOP], "", [])
    assert list_subjects(planned) == ([] if has_route else [WWW])


@pytest.mark.parametrize(
    ("status", "added_names", "other_holders"),
    [
        (NameStatus.REACHES_HOST, [SHOP], ()),
        (NameStatus.MISSING, [], ()),
        (NameStatus.MISSING, [SHOP], ("mail-1",)),
    ],
)
def test_yes_keeps_a_name_without_a_site_that_is_no_obstacle_or_has_other_users(status, added_names, other_holders):
    task = build_task([APEX, WWW], added_names=added_names, dropped_names=[WWW], unlisted_names=[WWW])
    examined = ExaminedCertificate(needs_route=True, other_holders=other_holders)

    result = review(task, {WWW: status}, options=WITH_YES, examined=examined)
    result.remove_absent_names()  # as before the order

    assert WWW in result.task.names


def test_certificate_whose_names_all_point_elsewhere_is_only_reported() -> None:
    result = review(build_task([APEX, WWW]), dict.fromkeys([APEX, WWW], NameStatus.ELSEWHERE))

    assert (result.task.action, list_subjects(result)) == (SyncAction.KEEP, [APEX, WWW])
    assert "proxy or CDN" in result.notices[0].message


def test_names_of_a_dns_01_certificate_may_point_anywhere() -> None:
    examined = ExaminedCertificate(confirmation_reason="the certificate needs DNS-01")
    result = review(
        build_task([APEX], added_names=[WWW]), dict.fromkeys([APEX, WWW], NameStatus.MISSING), examined=examined
    )

    assert (result.task.names, result.task.confirmation_reason) == ([APEX, WWW], examined.confirmation_reason)


@pytest.mark.parametrize(
    ("status", "options", "examined"),
    [
        (NameStatus.SHARED, ON_TERMINAL, PERMITTED),
        (NameStatus.ELSEWHERE, ON_TERMINAL, ExaminedCertificate(needs_route=True, existing_key="web/shop")),
        (NameStatus.ELSEWHERE, ON_TERMINAL, ExaminedCertificate(needs_route=True, sibling_key="web/shop")),
        (NameStatus.UNREACHABLE, SyncOptions(always_proposes=True), PERMITTED),
        (NameStatus.REACHES_HOST, SyncOptions(always_proposes=True), PERMITTED),
        (
            NameStatus.NOT_CHECKED,
            ON_TERMINAL,
            ExaminedCertificate(needs_route=True, confirmation_reason="no permission"),
        ),
    ],
    ids=["balanced pair", "moving site", "host key", "server behind NAT", "private CA", "no permission"],
)
def test_person_confirms_what_the_permission_does_not_cover(status, options, examined) -> None:
    result = review(build_task(added_names=[SHOP]), {SHOP: status}, options=options, examined=examined)

    assert result.task.names == [SHOP]
    assert result.task.confirmation_reason


@pytest.mark.parametrize(
    ("options", "readers", "action"),
    [
        (ON_TERMINAL, [], SyncAction.REMOVE),
        (WITH_YES, [], SyncAction.KEEP),
        (ON_TERMINAL, ["Postfix"], SyncAction.KEEP),
    ],
)
def test_certificate_without_sites_stays_for_yes_and_for_other_readers(options, readers, action) -> None:
    result = TaskReview(build_task([APEX], is_unused=True), NameChecks(), options)
    result.apply_removal(ExaminedRemoval(certificate_key="web/public/example.com"), readers)

    assert (result.task.action, bool(result.notices)) == (action, action is SyncAction.KEEP)


@pytest.mark.exhaustive
def test_no_combination_drops_without_consent_or_orders_a_name_that_must_fail() -> None:
    generator = random.Random(1)
    names = [f"{letter}.example.com" for letter in "abcde"]
    for _ in range(3000):
        present = generator.sample(names, generator.randint(0, 3))
        absent = [name for name in names if name not in present]
        unlisted = generator.sample(present, generator.randint(0, max(len(present) - 1, 0)))
        listed = [name for name in names if name not in unlisted]
        task = build_task(
            present,
            sites=[build_site(*listed)],
            unlisted_names=unlisted,
            added_names=generator.sample(absent, generator.randint(0 if present else 1, 2)),
            dropped_names=generator.sample(unlisted, generator.randint(0, len(unlisted))),
        )
        statuses = {name: generator.choice([NameStatus.REACHES_HOST, *NameStatus]) for name in names}
        unrouted = generator.sample(names, generator.randint(0, 1))
        options = generator.choice([ON_TERMINAL, WITH_YES])
        examined = ExaminedCertificate(needs_route=True, other_holders=generator.choice([(), (), ("the host web-2",)]))

        result = review(task, statuses, options=options, examined=examined, unrouted=unrouted)

        decided = result.task
        case = (task, statuses, unrouted, options, examined, decided)
        if examined.other_holders or not (options.may_drop or decided.added_names):
            assert not decided.dropped_names, case
        if not options.may_drop:
            assert all(statuses[name] is not NameStatus.REACHES_HOST for name in decided.dropped_names), case
        assert set(decided.dropped_names).isdisjoint(listed), case
        if present:
            assert decided.names, case
        if decided.needs_order and not decided.confirmation_reason:
            failing = {NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.UNREACHABLE, NameStatus.SHARED}
            assert all(name in unrouted or statuses[name] not in failing for name in decided.names), case
        omitted = {*task.added_names, *task.dropped_names} - {*decided.added_names, *decided.dropped_names}
        assert omitted <= set(list_subjects(result)), case


@pytest.mark.parametrize("other", [{"sibling_key": "web/shop"}, {"existing_key": "web/shop"}])
@pytest.mark.parametrize(
    ("fields", "is_proposed", "needs_person"),
    [
        ({"needs_route": True}, False, False),
        ({"needs_route": True}, True, True),
        ({"needs_route": True, "confirmation_reason": "no permission"}, False, True),
        ({"needs_route": False}, False, True),
    ],
    ids=["moved site", "open proposal", "no permission", "no route can prove the name"],
)
def test_automatic_sync_proves_the_names_of_another_host_with_a_route(other, fields, is_proposed, needs_person) -> None:
    checks = NameChecks({SHOP: NameResult(status=NameStatus.ELSEWHERE)}, [SHOP])
    task = build_task(added_names=[SHOP])
    result = TaskReview(task, checks, SyncOptions(is_automatic=True), is_proposed=is_proposed)

    result.apply_examination(ExaminedCertificate(**other, **fields))

    assert (result.task.names, bool(result.task.confirmation_reason)) == ([SHOP], needs_person)
