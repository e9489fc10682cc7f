"""The CSRs with which a renewal leaves out a rejected name, and with which that name returns."""

from __future__ import annotations

import shutil
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
import trio
from cryptography import x509

from acme_manager.agent.files.formats import generate_private_key_pem
from acme_manager.agent.run.csr_answers import build_csr
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.hosts.key_exchange import HostCsrParams
from acme_manager.domain.renewal.name_history import NameReadiness
from acme_manager.domain.renewal.omitted_names import DEPARTURE_PERIOD, MIN_REJECTIONS
from acme_manager.domain.renewal.plan import get_validity_period
from tests.integration.site import case
from tests.unit.host_keys.cluster import SITES
from tests.unit.host_keys.observer import Observer, read_served, read_served_key
from tests.unit.host_keys.rejections import start_rejecting
from tests.unit.host_keys.steps import open_machine, serves_current_version

pytestmark = pytest.mark.exhaustive

SHOP = SITES[0]
WWW = f"www.{SHOP}"


def read_served_names(machine) -> set[str]:
    names = read_served(machine).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return set(names.get_values_for_type(x509.DNSName))


@asynccontextmanager
async def open_rejected_machine(tmp_path, monkeypatch, name=WWW, *, is_pinned=False):
    """Yield a machine with two names, of which the CA has just rejected one, and the set of rejected names."""
    async with open_machine(tmp_path, is_pinned=is_pinned) as machine:
        await machine.sync([SHOP, WWW])
        await machine.run()
        rejected_names = start_rejecting(machine.cluster.deployment.ca, monkeypatch)
        rejected_names.add(name)
        for _ in range(MIN_REJECTIONS):
            await machine.send("POST", "/renew")
        yield machine, rejected_names


async def pass_deadline(machine) -> None:
    cluster = machine.cluster
    deadline = get_validity_period(machine.certificate).end - timedelta(days=3)
    await cluster.pass_time(deadline - cluster.deployment.clock.now() + timedelta(minutes=1))


@pytest.mark.parametrize(
    ("name", "is_pinned"),
    [
        (SHOP, False),
        (WWW, True),
        pytest.param(SHOP, True, marks=pytest.mark.long),
        pytest.param(WWW, False, marks=pytest.mark.long),
    ],
)
async def test_name_leaves_and_returns_while_the_agent_is_offline(
    tmp_path, autojump_clock, monkeypatch, name, is_pinned
):
    async with open_rejected_machine(tmp_path, monkeypatch, name, is_pinned=is_pinned) as (machine, rejected_names):
        keys = [read_served_key(machine)]
        await machine.run()
        await machine.cluster.change_leader()
        await pass_deadline(machine)
        assert machine.certificate.missing_names == name
        await machine.run()
        assert read_served_names(machine) == {SHOP, WWW} - {name}
        keys.append(read_served_key(machine))
        serial = machine.certificate.serial
        await machine.run()
        assert (machine.problems, machine.certificate.serial) == ((), serial)
        rejected_names.clear()
        await machine.send("POST", "/renew")
        assert not machine.certificate.missing_names
        await machine.run()
        assert read_served_names(machine) == {SHOP, WWW}
        assert len({*keys, read_served_key(machine)}) == (1 if is_pinned else 3)
        Observer(machine.cluster).check([machine], [machine])


async def test_renewals_continue_while_the_agent_stays_offline(tmp_path, autojump_clock, monkeypatch):
    async with open_rejected_machine(tmp_path, monkeypatch) as (machine, _):
        await machine.run()
        serials = set()
        for _ in range(3):
            await pass_deadline(machine)
            serials.add(machine.certificate.serial)
        assert len(serials) == 3
        await machine.run()
        assert serves_current_version(machine)


async def test_order_waits_for_a_host_that_has_missed_the_announcement(tmp_path, autojump_clock, monkeypatch):
    async with open_rejected_machine(tmp_path, monkeypatch) as (machine, _):
        await pass_deadline(machine)
        exchange = machine.cluster.api.services.orders.host_csrs
        assert exchange.find_request(machine.certificate, machine.certificate.key_token).names == (SHOP,)
        assert exchange.list_undeclared_changes(machine.certificate, machine.certificate) == []
        await machine.run()
        assert read_served_names(machine) == {SHOP}


async def test_clone_keeps_its_key_when_a_name_is_left_out(tmp_path, autojump_clock, monkeypatch):
    async with open_rejected_machine(tmp_path, monkeypatch) as (machine, _):
        key = read_served_key(machine)
        clone = machine.copy_to(tmp_path / "clone", name="clone")
        for _ in range(2):
            await clone.run()
            await machine.run()
        await pass_deadline(machine)
        for running in (machine, clone):
            await running.run()
            assert (read_served_names(running), read_served_key(running)) == ({SHOP}, key)


async def test_host_that_has_lost_its_files_gets_a_version_without_the_name(tmp_path, autojump_clock, monkeypatch):
    async with open_rejected_machine(tmp_path, monkeypatch) as (machine, _):
        await machine.run()
        await pass_deadline(machine)
        shutil.rmtree(machine.certificate_folder)
        await machine.run()
        assert (read_served_names(machine), machine.certificate.missing_names) == ({SHOP}, WWW)


async def test_answer_with_other_names_or_two_keys_is_refused(tmp_path, autojump_clock, monkeypatch):
    async with open_rejected_machine(tmp_path, monkeypatch) as (machine, _):
        services = machine.cluster.api.services
        current = machine.certificate
        request = services.orders.host_csrs.find_request(current, current.key_token)
        assert (request.names, request.name_subsets) == ((SHOP, WWW), ((SHOP,),))
        stored = services.orders.host_csr_store.find_next(current)
        token = machine.cluster.api.harness.state.tokens.get(current.key_token)
        key = generate_private_key_pem("ec256")
        other_key = generate_private_key_pem("ec256")
        for subsets, subset_key in (
            ([], key),
            ([[WWW]], key),
            ([[SHOP, WWW]], key),
            ([[SHOP], [SHOP]], key),
            ([[SHOP]], other_key),
        ):
            answer = HostCsrParams(
                uid=current.uid,
                serial=current.serial,
                request_id=request.id,
                csr=build_csr(key, request.names),
                subset_csrs=tuple(build_csr(subset_key, names) for names in subsets),
                has_current_key=True,
            )
            with case(subsets):
                assert services.orders.host_csrs.find_request(current, current.key_token) == request
                with pytest.raises(InvalidRequest):
                    await services.certificates.host_keys.accept_csr(token, current, answer)
                assert services.orders.host_csr_store.find_next(current) == stored


@pytest.mark.parametrize("uses_sync", [True, False])
async def test_host_answers_at_once_for_both_orders_of_an_added_name(tmp_path, autojump_clock, monkeypatch, uses_sync):
    async with open_rejected_machine(tmp_path, monkeypatch) as (machine, _):
        omitted_names = machine.cluster.api.services.orders.omitted_names
        omitted_names.record_readiness(machine.certificate, {WWW: NameReadiness.ELSEWHERE})
        monkeypatch.setattr(omitted_names, "record_readiness", lambda *_: None)  # the simulated DNS stays the same
        await machine.cluster.pass_time(DEPARTURE_PERIOD)
        await machine.run()
        orders = machine.cluster.deployment.ca.requests
        orders.clear()
        if not uses_sync:
            await machine.edit(san=f"{WWW},{SITES[1]}")
        started_at = trio.current_time()
        if uses_sync:
            await machine.sync([SHOP, WWW, SITES[1]])
        await machine.run()
        assert trio.current_time() - started_at < 5
        assert [len(order.identifiers) for order in orders] == [3, 2]
        assert (read_served_names(machine), machine.certificate.missing_names) == ({SHOP, SITES[1]}, WWW)
        assert machine.problems == ()
