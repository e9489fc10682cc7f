"""The name servers, not the provider, decide whether a TXT record was written or removed."""

from __future__ import annotations

import pytest
import trio
from structlog.testing import capture_logs

from acme_manager.common.config.model import DnsConfig, DnsZone
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.challenge import compute_challenge_txt_value
from acme_manager.server.dns.credentials import DnsProviderBinding
from acme_manager.server.dns.preflight import run_txt_record_write_test
from tests.fakes.zones import ServedLookup
from tests.support.expected_errors import raises_dns_failure
from tests.unit.server.services.harness import ALICE, open_harness
from tests.unit.server.services.orders.dns_zone import PARAMS, Zone, save_credentials

NOTHING = {"removed": 0, "left": 0}


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", ["none", "edited", "deleted"])
async def test_ignored_removal_is_retried_with_the_credentials_that_wrote_the_record(change, autojump_clock):
    zone = Zone(ignores_removals=True)
    async with open_harness() as harness:
        await zone.connect(harness)
        leftovers = harness.issuing.open_orders.orphaned_txt_records
        await harness.certificates.request(ALICE, PARAMS)
        assert await leftovers.run_once() == NOTHING  # the provider may only be slow
        await trio.sleep(601)
        assert await leftovers.run_once() == {"removed": 0, "left": 2}
        zone.ignores_removals = False
        if change == "deleted":
            await harness.services.issuer_settings.actions.delete_dns_credentials("zone", force=True)
            assert not zone.records
        elif change == "edited":
            await save_credentials(harness, "other-account")
        await trio.sleep(61)
        assert (await leftovers.run_once())["left"] == 0
        assert not zone.records


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", ["slow", "overwriting", "fixed wait", "unreachable"])
async def test_no_leftover_is_reported_without_evidence(case, autojump_clock):
    zone = Zone(ignores_removals=True)
    async with open_harness() as harness:
        await zone.connect(harness)
        solvers = harness.base.solvers
        await harness.certificates.request(ALICE, PARAMS)
        if case == "slow":
            zone.records.clear()
        elif case == "overwriting":
            solvers.record_state.value_slots.max_values_by_provider[DnsProviderBinding("rfc2136", "zone")] = 2
        elif case == "fixed wait":
            config = DnsConfig(
                resolvers=(("127.0.0.1", 9),), zones={"example.com": DnsZone(name="example.com", wait=5)}
            )
            solvers.propagation._lookup = ServedLookup({"example.com": ""}, config)
        else:
            zone.is_reachable = False
        await trio.sleep(601)
        with capture_logs() as logs:
            assert await harness.issuing.open_orders.orphaned_txt_records.run_once() == NOTHING
        assert sum(entry["log_level"] == "warning" for entry in logs) == (case == "unreachable")
        assert not solvers.record_state.unconfirmed_removals


class RefusingZone(Zone):
    """Fails like a library with a wrong secret, whose error does not say whether the change was applied."""

    async def _simulate_call(self, action: str, name: str, value: str) -> None:
        raise DnsFailed("401 Unauthorized", cause="credentials", outcome_unknown=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize("was_written", [False, True])
async def test_refused_record_is_a_leftover_only_if_visible(was_written, autojump_clock):
    zone = RefusingZone()
    async with open_harness() as harness:
        await zone.connect(harness)
        with raises_dns_failure("credentials"):
            await harness.certificates.request(ALICE, PARAMS)
        if not was_written:
            zone.records.clear()
        await trio.sleep(601)
        result = await harness.issuing.open_orders.orphaned_txt_records.run_once()
        assert bool(result["left"]) == was_written


async def test_retry_with_deleted_credentials_logs_the_error_of_the_provider(autojump_clock):
    value = compute_challenge_txt_value(Challenge(parse_identifier("example.com"), "dns-01", "token", "auth"))
    async with open_harness() as harness:
        await Zone(failing={("remove", value)}, refusal="the zone is locked").connect(harness)
        await harness.certificates.request(ALICE, PARAMS)
        with capture_logs() as logs:
            await harness.services.issuer_settings.actions.delete_dns_credentials("zone", force=True)
    assert {entry["reason"] for entry in logs if "next_in" in entry} == {"the zone is locked"}


async def test_record_that_is_visible_counts_despite_a_library_error(autojump_clock):
    value = compute_challenge_txt_value(Challenge(parse_identifier("example.com"), "dns-01", "token", "auth"))
    zone = Zone(failing={("put", value)})
    async with open_harness() as harness:
        await zone.connect(harness)
        await harness.certificates.request(ALICE, PARAMS)
    assert ("put", "_acme-challenge.example.com", value) in zone.calls
    assert not zone.records


@pytest.mark.parametrize("ignores_removals", [False, True])
async def test_credential_test_says_removed_only_if_the_record_is_gone(ignores_removals, autojump_clock):
    lines: list[str] = []
    async with open_harness() as harness:
        await Zone(ignores_removals=ignores_removals).connect(harness)
        await run_txt_record_write_test(harness.base.solvers, "zone", "example.com", lines.append)
    assert any(line.endswith(" removed") for line in lines) != ignores_removals
    assert ("removal not confirmed" in lines[-1]) == ignores_removals
