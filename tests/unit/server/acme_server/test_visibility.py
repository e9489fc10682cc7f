"""Tests how ACME clients and their certificates appear in the catalogue, logs and metrics."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from tests.unit.server.acme_server.harness import AcmeTestServer, Client, open_acme_test_server
from tests.unit.server.acme_server.helpers import Program
from tests.unit.server.services.harness import MovableClock


async def test_certificate_records_its_acme_client(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with open_acme_test_server() as server:
        client = server.client()
        client.http = Program(server.http)
        await client.register(await server.eab(await server.token()))
        await client.certificate("www.example.com")
        services = server.harness.services
        account = client.account.rpartition("/")[2]
        catalogue = services.monitoring.catalogue.certificates
        for word in ("caddy", account):
            (row,) = (await catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery(q=word))).rows
        assert row.certificate.acme_client == "Caddy/2.6.2"
        assert (await catalogue.build_crypto_inventory(ALL_CERTIFICATES)).clients == {"Caddy/2.6.2": 1}
        assert (
            await catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery(traits={"client": "Caddy/2.6.2"}))
        ).total == 1
        await services.activity.fetches.flush()
        (fetch,) = services.activity.fetches.latest_fetches(row.id)
        assert (fetch.by, fetch.program) == (f"ACME account {account}", "Caddy/2.6.2")
        output = capsys.readouterr().out
        for action in ("acme_account.create", "acme_order.create"):
            assert f"action={action} actor='ACME account {account} with Caddy/2.6.2'" in output


@pytest.mark.exhaustive
async def test_a_client_that_registers_again_at_each_start_has_one_certificate() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        services = server.harness.services
        certificates = server.harness.state.certificates
        eab = await server.eab(await server.token())

        async def start(after: timedelta, program: object = None) -> Client:
            clock.at += after
            client = server.client()
            client.http = program or Program(server.http)
            await client.register(eab)
            await client.certificate("www.example.com")
            await services.activity.fetches.flush()
            return client

        first = await start(timedelta())
        await start(timedelta(days=1))
        latest = await start(timedelta(days=1))
        ((_, record),) = certificates.items()
        assert (record.renewal_count, record.acme_account) == (2, latest.account.rpartition("/")[2])
        assert [bool(request.replaces) for request in server.harness.ca.requests] == [False, True, True]

        await first.certificate("www.example.com")  # it was another client after all
        await latest.certificate("www.example.com")
        assert sorted(record.renewal_count for _, record in certificates.items()) == [0, 3]
        await start(timedelta(days=1))
        assert len(certificates) == 3  # several clients have these names


@pytest.mark.exhaustive
async def test_hosts_with_the_same_names_have_their_own_certificates() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        eab = await server.eab(await server.token())
        for program, after in ((Program(server.http), 0), (Program(server.http), 10), (server.http, 100)):
            clock.at += timedelta(minutes=after)
            client = server.client()
            client.http = program
            await client.register(eab)
            await client.certificate("www.example.com")
            await server.harness.services.activity.fetches.flush()
        assert len(server.harness.state.certificates) == 3


@pytest.mark.exhaustive
@pytest.mark.parametrize("apart_by", ["address", "token"])
async def test_hosts_behind_one_proxy_have_their_own_certificates(apart_by: str) -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        certificates = server.harness.state.certificates
        tokens = [await server.token(), await server.token()]
        for host in (0, 0, 1):  # the first one has lost its account
            clock.at += timedelta(days=1)
            client = server.client()
            client.http = Program(server.http, host=f"10.1.0.{host}" if apart_by == "address" else "")
            await client.register(await server.eab(tokens[host if apart_by == "token" else 0]))
            await client.certificate("www.example.com")
            await server.harness.services.activity.fetches.flush()
        assert sorted(record.renewal_count for _, record in certificates.items()) == [0, 1]
        fetched = [
            fetch
            for _, certificate in certificates.items()
            for fetch in server.harness.services.activity.fetches.latest_fetches(certificate.id)
        ]
        addresses = {fetch.address.partition(" via ")[0] for fetch in fetched}
        assert addresses == ({"10.1.0.0", "10.1.0.1"} if apart_by == "address" else {""})


async def test_a_client_that_is_late_is_reported() -> None:
    clock = MovableClock()
    async with open_acme_test_server(clock=clock) as server:
        await (await server.registered()).certificate("www.example.com")
        catalogue = server.harness.services.monitoring.catalogue.certificates
        ((_, certificate),) = server.harness.state.certificates.items()
        entry = await catalogue.get_entry(certificate.id)
        assert entry.plan is not None
        assert entry.timeline is not None
        assert await client_late_metric(server) == [0]
        clock.at = max(entry.plan.end, entry.timeline.expiry - timedelta(days=30)) + timedelta(hours=23)
        assert (await catalogue.get_entry(certificate.id)).condition.code is ConditionCode.DUE
        assert await client_late_metric(server) == [0]
        clock.at += timedelta(hours=1)
        condition = (await catalogue.build_overview(ALL_CERTIFICATES)).problems[0].condition
        assert condition.code is ConditionCode.LATE
        assert "the ACME client has not renewed" in condition.sentence
        assert await client_late_metric(server) == [1]


async def client_late_metric(server: AcmeTestServer) -> list[int]:
    """Return the value of the `client_late` metric for each certificate of an ACME client."""
    text = b"".join(
        await server.harness.services.monitoring.catalogue.metrics.complete.certificates.render_metrics(
            openmetrics=False
        )
    ).decode()
    lines = [line for line in text.splitlines() if line.startswith("acme_manager_certificate_client_late{")]
    return [int(line.rpartition(" ")[2]) for line in lines]


async def test_acme_client_certificate_can_be_labelled_but_not_reissued_by_api() -> None:
    async with open_acme_test_server() as server:
        token = await server.token()
        client = server.client()
        await client.register(await server.eab(token))
        await client.certificate("www.example.com")
        harness = server.harness
        ((_, before),) = harness.state.certificates.items()
        same = {"issuer": before.issuer, "domain": before.domain, "name": before.name, "csr": before.csr}
        await harness.certificates.update(token, CertificateParams(**same, labels="team=web"))
        ((_, after),) = harness.state.certificates.items()
        assert (after.labels, after.acme_account, after.acme_client) == (
            "team=web",
            before.acme_account,
            before.acme_client,
        )
        with pytest.raises(InvalidRequest, match="managed by an ACME client"):
            await harness.certificates.update(token, CertificateParams(**same, days=30))
        assert len(harness.ca.placed) == 1
