"""Tests which record an ACME client's certificate is stored in: a recognizable one, and never another host's."""

from __future__ import annotations

from datetime import datetime, timedelta

import attrs
import pytest

from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.keys import KeyType, compute_ari_certificate_id, generate_private_key
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.unit.server.acme_server.harness import AcmeTestServer, Client, csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import ari_id_of, bearer, leaf, list_validity_at_ca, replace_all, revoke
from tests.unit.server.services.harness import MovableClock

pytestmark = pytest.mark.exhaustive

WWW = "www.example.com"
SHOP = "shop.example.com"


def inventory(server: AcmeTestServer) -> list[tuple[str, str]]:
    """Return the domain and SANs of each record."""
    return sorted((record.domain, record.san) for _, record in server.harness.state.certificates.items())


async def window_ends(server: AcmeTestServer, chain: str) -> datetime:
    response = await server.http.get(f"/acme/renewal-info/{compute_ari_certificate_id(chain)}")
    assert response.status_code == 200, await response.get_json()
    return datetime.fromisoformat((await response.get_json())["suggestedWindow"]["end"])


async def test_certificates_with_different_key_types_are_renewed_separately() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        chains = {}
        for kind in (KeyType.RSA2048, KeyType.EC256):
            _, chains[kind] = await client.certificate(WWW, csr=csr_for(WWW, key=generate_private_key(kind)))
        assert inventory(server) == [(WWW, "")] * 2
        clock.at += timedelta(minutes=1)
        id = await replace_all(server, "superseded")
        _, new = await client.certificate(WWW, csr=csr_for(WWW), replaces=ari_id_of(chains[KeyType.EC256]))
        assert list_validity_at_ca(server, *chains.values(), new) == [True, False, True]
        progress = await server.harness.operations.get_progress(server.harness.operations.get_operation(id))
        assert (progress.done, progress.waiting_for_host) == (1, 1)
        assert await window_ends(server, chains[KeyType.RSA2048]) <= clock.at
        assert await window_ends(server, new) > clock.at


async def test_changing_key_type_with_replaces_reuses_the_record() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, old = await client.certificate(WWW, csr=csr_for(WWW, key=generate_private_key(KeyType.RSA2048)))
        _, new = await client.certificate(WWW, replaces=ari_id_of(old))
        ((_, record),) = server.harness.state.certificates.items()
        assert (record.encryption, int(record.serial, 16)) == ("ECDSA-256", leaf(new).serial_number)


async def test_order_with_unrelated_predecessor_leaves_it_unchanged() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, www = await client.certificate(WWW)
        _, shop = await client.certificate(SHOP, replaces=ari_id_of(www))
        assert inventory(server) == [(SHOP, ""), (WWW, "")]
        headers = await bearer(server)
        ((_, record),) = [item for item in server.harness.state.certificates.items() if item[1].domain == SHOP]
        await server.http.delete(f"/api/v1/certificate/{record.name}?revoke=true", headers=headers)
        assert list_validity_at_ca(server, www, shop) == [True, False]


async def test_renewal_moves_to_new_issuer_when_old_issuer_is_removed() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        services = server.harness.services
        await client.certificate(WWW)
        settings = services.settings
        records = server.harness.state.certificates
        new_issuer = attrs.evolve(settings.issuers["test"], name="new")
        acme = attrs.evolve(settings.config.acme_server, issuer="new")
        settings.apply_config(attrs.evolve(settings.config, issuers={"new": new_issuer}, acme_server=acme))
        by_dns = attrs.evolve(new_issuer, dns_challenge="memory", http_challenge="")
        services.issuers.replace_all({"new": ConfiguredIssuer(by_dns, server.harness.ca)})
        ((_, old),) = records.items()
        assert services.renewal.plans.describe_renewal(old)["code"] != "no_issuer"
        await client.certificate(WWW)
        assert [(record.name, record.issuer) for _, record in records.items()] == [(old.name, "new")]


async def finalized(client: Client, *names: str, order: dict[str, str]) -> None:
    _, ended = await client.post(order["finalize"], {"csr": csr_for(*names)})
    assert ended["status"] == "valid"


async def test_a_certificate_that_is_split_becomes_two() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, both = await client.certificate(WWW, SHOP)
        orders = [(name, (await client.order(name, replaces=ari_id_of(both)))[1]) for name in (WWW, SHOP)]
        for name, order in orders:  # both name the same predecessor
            await finalized(client, name, order=order)
        assert inventory(server) == [(SHOP, ""), (WWW, "")]


async def test_re_added_names_get_a_separate_record() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, both = await client.certificate(WWW, SHOP)
        await client.certificate(WWW, replaces=ari_id_of(both))
        await client.certificate(WWW, SHOP)
        assert inventory(server) == [(WWW, ""), (WWW, SHOP)]


async def test_other_names_get_a_record_of_their_own_while_another_host_uses_the_old_ones() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, other_host = await client.certificate(WWW)
        _, this_host = await client.certificate(WWW)  # the same account
        _, more = await client.certificate(WWW, SHOP, replaces=ari_id_of(this_host))
        assert inventory(server) == [(WWW, ""), (WWW, SHOP)]
        assert [(await window_ends(server, chain)).year for chain in (other_host, this_host, more)] == [2027] * 3


@pytest.mark.parametrize("how", ["a dry run", "a lost answer"])
async def test_installed_certificate_keeps_renewal_info_after_a_later_order(how: str) -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        _, installed = await client.certificate(WWW)
        await client.certificate(WWW, **({"replaces": ari_id_of(installed)} if how == "a lost answer" else {}))
        assert await window_ends(server, installed) > clock.at + timedelta(days=50)
        clock.at += timedelta(minutes=1)
        await server.harness.operations.start_operation(BulkOperationKind.REPLACE, OperationParams(all=True), "a test")
        assert await window_ends(server, installed) <= clock.at


@pytest.mark.parametrize("by", ["its owner", "an administrator", "its client"])
async def test_renewal_info_is_due_after_revocation(by: str) -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        headers = await bearer(server)
        _, chain = await client.certificate(WWW)
        clock.at += timedelta(minutes=1)
        ((_, record),) = server.harness.state.certificates.items()
        if by == "its owner":
            await server.http.delete(f"/api/v1/certificate/{record.name}?revoke=true&reason=1", headers=headers)
        elif by == "its client":
            assert await revoke(client, chain) == (200, "")
        else:
            await server.harness.removal.delete(record.id, revoke=True)
        assert list_validity_at_ca(server, chain) == [False]
        assert await window_ends(server, chain) <= clock.at
        await client.certificate(WWW)
        assert await window_ends(server, chain) <= clock.at


async def test_a_forced_renewal_with_the_same_key_is_another_certificate() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        csr = csr_for(WWW)
        _, first = await client.certificate(WWW, csr=csr)
        _, second = await client.certificate(WWW, csr=csr, replaces=ari_id_of(first))
        _, again = await client.certificate(WWW, csr=csr, replaces=ari_id_of(first))  # the client missed the response
        assert leaf(first).serial_number != leaf(second).serial_number
        assert again == second
