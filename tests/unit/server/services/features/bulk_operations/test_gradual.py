"""Gradual replacement of certificates over days, and key type migration."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState, get_key_type
from acme_manager.domain.certificates.certificate import encode_quoted_text
from acme_manager.domain.request_bodies import OperationParams, RenewParams
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.bulk_operations.harness import Operating, open_operating
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.renewal.harness import DAY

pytestmark = pytest.mark.exhaustive

OLD = "ec384"
GRADUAL_PARAMS = {"key_types": (OLD,), "new_key_type": "EC256", "days": 1}
PART = DAY / 10


def left(operating: Operating) -> int:
    return sum(get_key_type(certificate) == OLD for certificate in operating.certificates)


async def test_client_certificate_without_csr_is_not_subtracted_from_host_keys(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating() as operating:
        [certificate] = await operating.make(1)
        harness = operating.renewing.harness
        harness.state.publish_certificate(replace(certificate, name="client", acme_account="a"))
        preview = await harness.operations.preview_operation(BulkOperationKind.RENEW, OperationParams(all=True))
        assert preview.warnings == ("certificates that their ACME clients will renew in an upcoming run: 1",)


async def test_key_type_migration_is_spread_over_the_days_despite_other_orders(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating() as operating:
        first, *_ = await operating.make(50, key_type=OLD)
        harness = operating.renewing.harness
        host = replace(first, name="host", quoted_csr=encode_quoted_text(csr_for("0.example")))
        harness.state.publish_certificate(host)
        harness.state.publish_certificate(replace(host, name="client", acme_account="a", acme_client="Caddy/2"))
        preview = await harness.operations.preview_operation(
            BulkOperationKind.REPLACE, OperationParams(**GRADUAL_PARAMS)
        )
        assert (preview.total, preview.per_day, preview.seconds) == (50, 50, DAY)
        unable = {failure.key: failure.error.partition(" generates")[0] for failure in preview.unable}
        assert unable == {"alice/client": "Caddy/2", "alice/host": "the host"}
        same = OperationParams(names=("0.example",), new_key_type=OLD)
        assert (await harness.operations.preview_operation(BulkOperationKind.REPLACE, same)).unable == ()
        renewal = await harness.operations.preview_operation(
            BulkOperationKind.RENEW, OperationParams(names=("0.example",))
        )
        assert renewal.warnings == (
            "certificates that keep the key of their host: 1",
            "certificates that their ACME clients will renew in an upcoming run: 1",
        )

        await operating.start(**GRADUAL_PARAMS)
        await trio.sleep(10)
        assert left(operating) > 47
        there = [left(operating)]
        for part in range(10):
            await trio.sleep(PART)
            there.append(left(operating))
            if part == 3:  # an update or renewal of a remaining certificate also gets the new type
                await harness.certificates.update(
                    ALICE, certificate_params(domain="0.example", san="www.0.example", key_type=OLD)
                )
                await harness.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="1.example"))
                changed = [
                    certificate
                    for certificate in operating.certificates
                    if certificate.domain in {"0.example", "1.example"}
                ]
                assert {get_key_type(certificate) for certificate in changed if not certificate.name} == {"ec256"}
        assert max(before - after for before, after in pairwise(there)) < 15
        await trio.sleep(PART)
        assert (await operating.get_status())[0] == "done"
        assert [certificate.name for certificate in operating.certificates if get_key_type(certificate) == OLD] == [
            "client",
            "host",
        ]


async def test_next_leader_continues_and_a_pause_causes_no_burst(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating() as operating:
        await operating.make(30, key_type=OLD)
        running = await operating.start(**GRADUAL_PARAMS)
        await trio.sleep(5 * PART)
        there = left(operating)
        assert 7 < there < 23
        operations = operating.renewing.harness.operations
        operating.renewing.harness.operations.directives.table.unpublish(running.id)
        await operating.renewing.harness.base.collections.reconcile(after_rollback=True)  # only storage has it
        assert operations.get_operation(running.id) == running
        await operations.change_state(running.id, BulkOperationState.PAUSED)
        await operating.renewing.harness.certificates.renew_for_caller(
            ALICE, RenewParams(issuer="test", domain="0.example")
        )
        await trio.sleep(4 * PART)
        assert left(operating) in {there, there + 1}  # nothing but that renewal, as it was before
        await operations.change_state(running.id, BulkOperationState.RUNNING)
        await trio.sleep(60)
        assert left(operating) > there - 5
        await trio.sleep(PART + 60)
        assert (left(operating), (await operating.get_status())[0]) == (0, "done")


async def test_gradual_replacement_respects_renewal_hours_by_default(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(common=CommonConfig(renewal_freezes=("nov-dec",))) as operating:
        await operating.make(5, key_type=OLD)
        preview = await operating.renewing.harness.operations.preview_operation(
            BulkOperationKind.REPLACE, OperationParams(**GRADUAL_PARAMS)
        )
        assert any("unless you set 'any_time'" in warning for warning in preview.warnings)
        calm = await operating.start(**GRADUAL_PARAMS)
        await trio.sleep(11 * PART)
        assert left(operating) == 5
        await operating.renewing.harness.operations.change_state(calm.id, BulkOperationState.ABORTED)
        await operating.start(**GRADUAL_PARAMS, any_time=True)
        await trio.sleep(11 * PART)
        assert left(operating) == 0


async def test_gradual_replacement_requires_valid_parameters(
    autojump_clock: trio.abc.Clock,
) -> None:

    async with open_operating() as operating:
        await operating.make(1)
        for kind, invalid_params in (
            ("renew", {"days": 2}),
            ("replace", {"days": 91}),
            ("replace", {"new_key_type": "dsa"}),
        ):
            with pytest.raises(InvalidRequest, match=next(iter(invalid_params)).removeprefix("new_")):
                await operating.start(kind, all=True, **invalid_params)


async def test_operation_stays_open_until_host_reports_are_loaded(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating(hosts_known=False) as operating:
        await operating.make(1)
        await operating.start(all=True)
        await trio.sleep(600)
        assert (await operating.get_status())[0] == BulkOperationState.RUNNING
        with operating.renewing.harness.base.tasks.runs.record_run(HOSTS_WORKER, 60, leader_only=True):
            pass
        await trio.sleep(600)
        assert (await operating.get_status())[0] == BulkOperationState.DONE
