"""Tests that a client that adds a name without `replaces` leaves no old certificate that is reported as overdue."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio.testing

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.keys import KeyType, generate_private_key
from tests.unit.server.acme_server.harness import AcmeTestServer, csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import list_validity_at_ca, revoke
from tests.unit.server.services.harness import MovableClock

pytestmark = pytest.mark.exhaustive

WWW = "www.example.com"
SHOP = "shop.example.com"


async def client_late_metric(server: AcmeTestServer) -> dict[str, str]:
    """Return the value of the `client_late` metric of each certificate, keyed by its names."""
    text = b"".join(
        await server.harness.services.monitoring.catalogue.metrics.complete.certificates.render_metrics(
            openmetrics=False
        )
    ).decode()
    lines = [line for line in text.splitlines() if line.startswith("acme_manager_certificate_client_late{")]
    names = {
        certificate.name: f"{certificate.domain} {certificate.san}".strip()
        for _, certificate in server.harness.state.certificates.items()
    }
    return {names[line.partition('name="')[2].partition('"')[0]]: line.rpartition(" ")[2] for line in lines}


async def test_certificate_superseded_by_one_with_more_names_is_removed_but_revocable() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        server.harness.ca.now = clock.now
        client = await server.registered(duration="1y")
        _, old = await client.certificate(WWW)
        clock.at += timedelta(days=40)
        _, new = await client.certificate(WWW, SHOP)
        await server.harness.services.activity.fetches.flush()
        await server.acme.clean_up_expired_records()
        assert await client_late_metric(server) == {WWW: "0", f"{WWW} {SHOP}": "0"}  # perhaps another host has it
        clock.at += timedelta(days=30, hours=12)
        await server.acme.clean_up_expired_records()
        clock.at += timedelta(days=2)
        assert await client_late_metric(server) == {f"{WWW} {SHOP}": "0"}
        async with run_in_background(lambda: server.harness.audit(1)):
            await trio.testing.wait_all_tasks_blocked()
        (deletion,) = server.harness.audit.recent_entries_for_action("certificate.delete")
        assert deletion.detail.startswith("superseded by ")
        assert await revoke(client, old) == (200, "")
        assert list_validity_at_ca(server, old, new) == [False, True]


@pytest.mark.parametrize("new", ["on another host", "with another kind of key", "renewed before", "with other names"])
async def test_a_certificate_that_may_be_in_use_is_reported_as_late(new: str) -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        server.harness.ca.now = clock.now
        client = await server.registered(duration="1y")
        names = [SHOP if new == "with other names" else WWW, "example.com"]
        csr = csr_for(*names, key=generate_private_key(KeyType.RSA2048)) if new == "with another kind of key" else ""
        if new == "renewed before":
            await client.certificate(*names)
        await client.certificate(WWW)
        clock.at += timedelta(days=40)
        await client.certificate(*names, csr=csr)
        services = server.harness.services
        if new == "on another host":
            (id,) = [certificate.id for _, certificate in server.harness.state.certificates.items() if certificate.san]
            account = client.account.rpartition("/")[2]
            services.activity.fetches.record_fetch(
                id, by=f"ACME account {account}", address="192.0.2.1", user_agent="certbot/5"
            )
        await services.activity.fetches.flush()
        clock.at += timedelta(days=32)
        await server.acme.clean_up_expired_records()
        assert (await client_late_metric(server))[WWW] == "1"


async def test_certificates_follow_their_token_to_another_owner_as_clients_renew_them() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        server.harness.ca.now = clock.now
        client = await server.registered(duration="1y")
        await client.certificate(WWW)
        ((_, token),) = server.harness.state.tokens.items()
        params = {"id": token.id, "username": "web", "scope": ["create"], "domains": [WWW], "duration": "1y"}
        path = "/api/v1/token?end_acme_accounts=false"
        assert (await server.http.put(path, json=params, headers={"X-API-Key": "admin"})).status_code == 200
        clock.at += timedelta(days=65)
        await client.certificate(WWW)
        await server.harness.services.activity.fetches.flush()
        clock.at += timedelta(days=10)
        await server.acme.clean_up_expired_records()
        await client.certificate(WWW)
        assert [certificate.owner for _, certificate in server.harness.state.certificates.items()] == ["web"]
