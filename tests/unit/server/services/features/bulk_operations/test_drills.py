"""Drills measure how long hosts take to serve new certificates, and which hosts are not reached."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import attrs
import pytest
import trio

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS, RenewalExemption, TokenBucketLimit
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.features.bulk_operations.drills import sample_certificates_for_drill
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.features.bulk_operations.harness import Operating, open_operating
from tests.unit.server.services.renewal.harness import DAY, HOUR

HOSTS = 10


def test_a_share_is_spread_over_hosts_and_then_over_owners() -> None:
    places = {f"o{number % 4}/ca/{number}": [f"h{number % 50}"] for number in range(1000)}
    drawn = sample_certificates_for_drill(places, 5, "1")
    assert len(drawn) == len({places[key][0] for key in drawn}) == 50
    assert len({key.partition("/")[0] for key in drawn}) == 4
    assert (
        sample_certificates_for_drill(places, 5, "2")
        != drawn
        == sample_certificates_for_drill(dict(reversed(places.items())), 5, "1")
    )
    alone = {f"o{number % 100}/ca/{number}": () for number in range(1000)}
    assert set(Counter(key.partition("/")[0] for key in sample_certificates_for_drill(alone, 10, "1")).values()) == {1}


def send_report(operating: Operating, certificate: Certificate, host: str) -> None:
    """Send the report of an agent that has just verified its deployment."""
    at = format_rfc3339(operating.renewing.harness.base.clock.now())
    seen = InstalledCertificate(
        issuer="test",
        domain=certificate.domain,
        fingerprint=certificate.fingerprint,
        served=ServedCertificateProbe(ok=True, at=at),
    )
    operating.renewing.harness.services.hosts.reports.accept_report(
        "alice", AgentHostReport(host=host, certificates=(seen,))
    )


@asynccontextmanager
async def hosts(**options: object) -> AsyncIterator[Operating]:
    """Simulate hosts that each deploy their certificate within a minute.

    The last goes offline after its first report.
    """
    async with open_operating(**options) as operating, trio.open_nursery() as nursery:
        made = await operating.make(HOSTS)
        for certificate in made:
            send_report(operating, certificate, f"web-{certificate.domain[0]}")

        async def follow(domain: str) -> None:
            for _ in range(9):
                await trio.sleep(10 * (int(domain[0]) + 1))
                present = next(certificate for certificate in operating.certificates if certificate.domain == domain)
                send_report(operating, present, f"web-{domain[0]}")

        for certificate in made[:-1]:
            nursery.start_soon(follow, certificate.domain)
        yield operating
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
async def test_result_has_first_median_and_last_time_and_lists_the_offline_host(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with hosts() as operating:
        drill = await operating.start(all=True, share=100)
        await trio.sleep(1000)
        operations = operating.renewing.harness.operations
        assert (drill.total, (await operating.get_status())[0], operations.drills.compute_outcome(drill).reached) == (
            10,
            "running",
            9,
        )
        await trio.sleep(DAY)
        over = operations.get_operation(drill.id)
        assert over.state is BulkOperationState.DONE
        outcome = over.outcome
        assert outcome is not None
        assert 0 < outcome.first < outcome.median < outcome.last < 120
        ((key, reason),) = ((failure.key, failure.error) for failure in over.failures)
        assert (key, reason.partition(" since")[0]) == ("alice/test/9.example", "owner alice: web-9 has not reported")
        second = await operating.start(all=True, share=5)
        assert second.total == 1
        assert operations.get_operation(drill.id) == over  # to compare with


@pytest.mark.exhaustive
async def test_drill_can_be_stopped_and_respects_renewal_hours_by_default(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with hosts(common=CommonConfig(renewal_freezes=("nov-dec",))) as operating:
        calm = await operating.start(all=True, share=50)
        await trio.sleep(1000)
        assert not any(certificate.renewal_count for certificate in operating.certificates)
        operations = operating.renewing.harness.operations
        stopped = await operations.change_state(calm.id, BulkOperationState.ABORTED)
        assert stopped.outcome is not None
        assert (stopped.outcome.reached, len(stopped.failures)) == (0, 5)
        assert {failure.cause for failure in stopped.failures} == {"not_replaced"}
        await operating.start(all=True, share=50, any_time=True)
        await trio.sleep(1000)
        assert sum(certificate.renewal_count for certificate in operating.certificates) == 5


@pytest.mark.exhaustive
async def test_a_drill_never_exceeds_the_limits_of_a_ca(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(limits="letsencrypt") as operating:
        await operating.make(30)
        settings = operating.renewing.harness.base.context.settings
        limits = attrs.evolve(
            RATE_LIMIT_PRESETS["letsencrypt"],
            new_orders=TokenBucketLimit(5, HOUR),
            renewals_exempt=RenewalExemption.NONE,
        )
        issuers = {"test": attrs.evolve(settings.issuers["test"], limits=limits)}
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
        began = len(operating.renewing.ca.placed)
        await operating.start(all=True, share=100)
        for hour in range(3):
            await trio.sleep(HOUR)
            assert len(operating.renewing.ca.placed) - began <= 5 + 5 * (hour + 1)
        assert len(operating.renewing.ca.placed) - began > 10


@pytest.mark.exhaustive
async def test_a_drill_with_nothing_to_replace_replaces_nothing(autojump_clock: trio.abc.Clock) -> None:
    async with hosts() as operating:
        params = OperationParams(owners=("nobody",), share=5)
        preview = await operating.renewing.harness.operations.preview_operation(BulkOperationKind.REPLACE, params)
        assert preview.total == 0
        with raises_invalid_field("share"):
            await operating.renewing.harness.operations.list_selected_certificates(OperationParams(all=True, share=5))
