"""How the durations for which a slow disk is waited for depend on each other."""

from __future__ import annotations

from acme_manager.ring.election.leases import LeaseConfig
from acme_manager.storage.embedded.timeouts import ANSWER, PULSE, SILENCE, VOUCHED, WRITE


def test_a_disk_that_goes_on_in_time_costs_no_leader() -> None:
    ring = LeaseConfig()
    assert ring.storage_patience > WRITE
    assert ring.sign_every + ring.write_patience < ring.storage_patience  # one sign of life may be lost


def test_a_node_whose_disk_goes_on_in_time_is_vouched_for_again_before_its_storage_ends() -> None:
    assert PULSE + ANSWER + WRITE < VOUCHED


def test_another_node_leads_the_storage_before_one_that_does_not_answer_is_started_again() -> None:
    assert VOUCHED < SILENCE
