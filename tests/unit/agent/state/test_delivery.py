"""Deployment state: when a certificate is deployed, and with which command."""

from __future__ import annotations

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.agent.state.local_deployments import (
    LocalDeploymentState,
    PostDeployHook,
    group_deployments_by_command,
    select_due_deployments,
    update_deployments_after_verification,
)
from acme_manager.agent.state.model import (
    UNVERIFIED_DELIVERY_MESSAGE,
    DeliveryFailureCause,
    DeliveryStage,
    DestinationDeliveryState,
)
from acme_manager.domain.certificates.version import VersionIdentity

NOW, HOUR, DAY = 1_800_000_000.0, 3600.0, 86400.0
OWN, COMMON = frozenset({PostDeployHook.OWN}), frozenset({PostDeployHook.COMMON})


def test_failed_attempts_back_off_up_to_one_day() -> None:
    now, state, delays = 0.0, LocalDeploymentState(), []
    for _ in range(2000):
        state = select_due_deployments({"web": state}, now)["web"].without(frozenset(PostDeployHook), now)
        assert select_due_deployments({"web": state}, now) == {}
        delays.append(state.next_attempt_at - now)
        now = state.next_attempt_at
    assert delays[:4] == [240, 480, 960, 1920]
    assert delays == sorted(delays)
    assert delays[-1] == 24 * HOUR


def test_timestamp_from_a_wrong_clock_causes_no_delay() -> None:
    state = LocalDeploymentState().with_attempt_started(365 * 24 * HOUR)
    assert select_due_deployments({"web": state}, 0.0) == {"web": LocalDeploymentState(attempts=1)}


def test_command_counts_as_running_until_its_timeout() -> None:
    state = select_due_deployments({"web": LocalDeploymentState(pending_hooks=COMMON)}, NOW)["web"]
    for _ in range(3):
        assert not state.may_hook_be_running(NOW, HOUR)
        begun = state.with_attempt_started(NOW)
        assert "stopped while post_cmd_run was running" in begun.error
        assert begun.may_hook_be_running(NOW + HOUR - 1, HOUR)
        assert not begun.may_hook_be_running(NOW + HOUR, HOUR)
        assert not begun.without(COMMON, NOW).may_hook_be_running(NOW, HOUR)
        state = select_due_deployments({"web": begun}, NOW, forced=True)["web"]
        assert state.pending_hooks == COMMON
    assert state.without(OWN, NOW) == state  # the next command is a part of the same try


def test_deployment_is_served_when_verified_and_finished_when_unverifiable() -> None:
    done, failed = (
        LocalDeploymentState().without(frozenset(PostDeployHook), 0.0),
        LocalDeploymentState().without(OWN, 0.0),
    )
    after = update_deployments_after_verification(
        {"unseen": done, "old": done, "new": done, "failed": failed}, {"old": "old", "new": ""}, ()
    )
    assert after["unseen"] is None
    assert (after["old"], after["new"]) == (attrs.evolve(done, error="old"), attrs.evolve(done, served=True, error=""))
    assert set(select_due_deployments(after | {"failed": failed, "unseen": done}, HOUR)) == {"unseen", "old", "failed"}


def test_certificate_is_redeployed_when_replaced_but_not_when_the_service_is_down() -> None:
    served = attrs.evolve(LocalDeploymentState().without(frozenset(PostDeployHook), 0.0), served=True, error="")
    assert update_deployments_after_verification({"web": served}, {"web": "connection refused"}, ()) == {}
    again = update_deployments_after_verification({"web": served}, {"web": "old"}, {"web"})
    assert again == {"web": attrs.evolve(served, served=False, error="old")}
    # The state is not reset.
    assert select_due_deployments(again, HOUR)["web"].with_attempt_started(HOUR).next_attempt_at == HOUR + 480


def test_command_that_kills_the_agent_is_done_once_the_certificate_is_served() -> None:
    once = LocalDeploymentState().with_attempt_started(0.0)
    twice = once.with_attempt_started(once.next_attempt_at)
    failed = select_due_deployments({"web": twice}, twice.next_attempt_at)["web"]
    after = update_deployments_after_verification(
        {"once": once, "twice": twice, "failed": failed}, {"once": "", "twice": "", "failed": ""}, ()
    )
    assert after == {"twice": attrs.evolve(twice, pending_hooks=frozenset(), served=True, error="")}
    assert (
        update_deployments_after_verification({"twice": twice}, {}, ())
        == update_deployments_after_verification({"twice": twice}, {"twice": "old"}, {"twice"})
        == {}
    )


texts = st.sampled_from(["", "reload a", "reload b"])


@pytest.mark.exhaustive
@given(
    st.dictionaries(
        st.text(), st.builds(LocalDeploymentState, pending_hooks=st.frozensets(st.sampled_from(PostDeployHook)))
    ),
    st.dictionaries(st.text(), texts),
    texts,
)
def test_shared_command_runs_once_for_all_certificates(
    deliveries: dict[str, LocalDeploymentState], own: dict[str, str], common: str
) -> None:
    groups = group_deployments_by_command(deliveries, own, common)
    for identity, state in deliveries.items():
        needed = {own.get(identity, ""): OWN & state.pending_hooks}
        needed[common] = needed.get(common, frozenset()) | (COMMON & state.pending_hooks)
        assert {text: for_whom[identity] for text, for_whom in groups.items() if identity in for_whom} == {
            text: which for text, which in needed.items() if which
        }
    assert list(groups)[-1] == common


NEW_VERSION = VersionIdentity(fingerprint="new bundle", leaf_pem_sha256="new")
NEWER_VERSION = VersionIdentity(fingerprint="newer bundle", leaf_pem_sha256="newer")
NEW = DestinationDeliveryState().for_version(NEW_VERSION)
SERVED = NEW.with_attempt_started(NOW).delivered(NOW).with_verification_result("", NOW, serves_other_certificate=False)


def test_destination_is_done_when_deployed_and_no_other_certificate_is_served() -> None:
    failed, delivered = (
        NEW.with_attempt_started(NOW).failed("refused", DeliveryFailureCause.UNKNOWN, NOW),
        NEW.with_attempt_started(NOW).delivered(NOW),
    )
    mismatched = delivered.with_verification_result("shows the old one", NOW, serves_other_certificate=True)
    assert [state.done for state in (NEW, failed, delivered, mismatched, SERVED)] == [False, False, True, False, True]
    words = [state.status_text for state in (NEW, failed, delivered, mismatched, SERVED)]
    assert words == ["due", "refused", f"delivered: {UNVERIFIED_DELIVERY_MESSAGE}", "shows the old one", "served"]
    assert (NEW.last_attempt_at, failed.last_attempt_at) == (0.0, NOW)
    assert mismatched.blocks_later_destinations(NOW)
    assert failed.with_verification_result("no answer", NOW, serves_other_certificate=False) == failed
    assert (
        NEW.with_verification_result("", NOW, serves_other_certificate=False).received_digest == "new"
    )  # deployed by other means
    assert SERVED.for_version(NEW_VERSION) == SERVED


def test_backoff_grows_until_served_and_resets_with_the_next_version() -> None:
    now, delays, state = NOW, [], NEW
    for _ in range(20):
        state = (
            state.with_attempt_started(now)
            .delivered(now)
            .with_verification_result("shows the old one", now, serves_other_certificate=True)
        )
        delays.append(state.next_attempt_at - now)
        assert state.is_in_backoff(now, destination_responds=True)
        now = state.next_attempt_at
        assert not state.is_in_backoff(now, destination_responds=True)
    assert delays[:3] == [240, 480, 960]
    assert delays[-1] == DAY
    assert (
        state.for_version(NEWER_VERSION).attempts,
        state.for_version(NEWER_VERSION).received_digest,
        state.for_version(NEWER_VERSION).stage,
    ) == (
        0,
        "new",
        DeliveryStage.DUE,
    )


def test_backoff_ends_when_a_device_comes_online_but_not_after_a_login_failure() -> None:
    off = NEW.with_attempt_started(NOW).failed(
        "no answer", DeliveryFailureCause.UNAVAILABLE, NOW, destination_down=True
    )
    assert off.is_in_backoff(NOW, destination_responds=False)
    assert not off.is_in_backoff(NOW, destination_responds=True)
    locked = NEW.with_attempt_started(NOW).failed("wrong password", DeliveryFailureCause.CREDENTIALS, NOW)
    assert locked.is_in_backoff(NOW, destination_responds=True)
    assert not off.blocks_later_destinations(NOW)
    assert not locked.blocks_later_destinations(NOW)


def test_busy_device_is_retried_hourly_and_other_failures_back_off_further() -> None:
    delays = dict[DeliveryFailureCause, float]()
    for cause in DeliveryFailureCause:
        state = NEW
        for _ in range(20):
            state = state.with_attempt_started(NOW).failed("no", cause, NOW)
            delays[cause] = state.next_attempt_at - NOW
            state = state.with_attempt_started(state.next_attempt_at + 1)  # which is a try of its own
    assert delays == {
        DeliveryFailureCause.UNKNOWN: DAY,
        DeliveryFailureCause.CREDENTIALS: DAY,
        DeliveryFailureCause.UNAVAILABLE: 3840,
    }


def test_backoff_starts_when_an_attempt_ends_and_manual_attempts_do_not_extend_it() -> None:
    late = NEW.with_attempt_started(NOW).failed("no answer", DeliveryFailureCause.UNKNOWN, NOW + 300)
    assert (late.last_attempt_at, late.next_attempt_at) == (NOW + 300, NOW + 540)
    by_hand = late.with_attempt_started(NOW + 310).failed("no answer", DeliveryFailureCause.UNKNOWN, NOW + 311)
    assert by_hand.next_attempt_at == NOW + 311 + 240


def test_failure_pauses_other_destinations_once_for_a_day() -> None:
    failed = NEW.with_attempt_started(NOW).failed("refused", DeliveryFailureCause.UNKNOWN, NOW)
    assert failed.blocks_later_destinations(NOW + DAY - 1)
    again = failed.with_attempt_started(NOW + DAY).failed("refused", DeliveryFailureCause.UNKNOWN, NOW + DAY)
    assert not again.blocks_later_destinations(NOW + DAY)
    assert not again.with_verification_result("", NOW, serves_other_certificate=False).blocks_later_destinations(NOW)


def test_offline_device_counts_as_deployed_unless_it_returns_with_another_certificate() -> None:
    off = SERVED.with_verification_result("no answer", NOW, serves_other_certificate=False)
    assert (off.stage, off.done, off.verified, off.status_text) == (
        DeliveryStage.SERVED,
        True,
        False,
        "not verified: no answer",
    )
    assert off.with_verification_result("", NOW, serves_other_certificate=True) == SERVED
    reverted = SERVED.with_verification_result("shows the old one", NOW + DAY, serves_other_certificate=True)
    assert (reverted.stage, reverted.done, reverted.is_in_backoff(NOW + DAY, destination_responds=True)) == (
        DeliveryStage.DELIVERED,
        False,
        False,
    )


def test_a_clock_that_was_years_ahead_stops_nothing() -> None:
    ahead = NEW.with_attempt_started(NOW + 900 * DAY).failed("refused", DeliveryFailureCause.UNKNOWN, NOW + 900 * DAY)
    assert not ahead.is_in_backoff(NOW, destination_responds=True)
    assert not ahead.blocks_later_destinations(NOW)
