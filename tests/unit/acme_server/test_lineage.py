"""Which record an ACME client's certificate belongs to: one that people recognize, and never that of another host."""

from __future__ import annotations

from datetime import datetime, timedelta

import attrs
import pytest

from acme_manager.domain.bulk_operation import BulkOperationKind
from acme_manager.domain.keys import KeyType, compute_ari_certificate_id, generate_private_key
from acme_manager.domain.request import OperationParams
from acme_manager.services.issuers.issuers import ConfiguredIssuer
from tests.unit.acme_server.test_revocation import bearer, leaf, name_of, replace_all, revoke, valid
from tests.unit.acme_server.world import Client, House, csr_for, open_house
from tests.unit.services.world import MovableClock

WWW, SHOP = "www.example.com", "shop.example.com"


def inventory(house: House) -> list[tuple[str, str]]:
    """The names in each record."""
    return sorted((one.domain, one.san) for _, one in house.world.state.certificates.items())


async def window_ends(house: House, chain: str) -> datetime:
    answer = await house.http.get(f"/acme/renewal-info/{compute_ari_certificate_id(chain)}")
    assert answer.status_code == 200, await answer.get_json()
    return datetime.fromisoformat((await answer.get_json())["suggestedWindow"]["end"])


async def test_one_certificate_for_each_kind_of_key_is_renewed_by_itself() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        made = {}
        for kind in (KeyType.RSA2048, KeyType.EC256):
            _, made[kind] = await client.certificate(WWW, csr=csr_for(WWW, key=generate_private_key(kind)))
        assert inventory(house) == [(WWW, "")] * 2
        clock.at += timedelta(minutes=1)
        id = await replace_all(house, "superseded")
        _, new = await client.certificate(WWW, csr=csr_for(WWW), replaces=name_of(made[KeyType.EC256]))
        assert valid(house, *made.values(), new) == [True, False, True]
        found = await house.world.operations.get_progress(house.world.operations.get_operation(id))
        assert (found.done, found.waiting_for_host) == (1, 1)
        assert await window_ends(house, made[KeyType.RSA2048]) <= clock.at
        assert await window_ends(house, new) > clock.at


async def test_a_client_that_changes_to_another_kind_of_key_leaves_nothing_behind() -> None:
    async with open_house() as house:
        client = await house.registered()
        _, old = await client.certificate(WWW, csr=csr_for(WWW, key=generate_private_key(KeyType.RSA2048)))
        _, new = await client.certificate(WWW, replaces=name_of(old))
        ((_, one),) = house.world.state.certificates.items()
        assert (one.encryption, int(one.serial, 16)) == ("ECDSA-256", leaf(new).serial_number)


async def test_an_order_that_names_a_wrong_predecessor_leaves_that_alone() -> None:
    async with open_house() as house:
        client = await house.registered()
        _, www = await client.certificate(WWW)
        _, shop = await client.certificate(SHOP, replaces=name_of(www))
        assert inventory(house) == [(SHOP, ""), (WWW, "")]
        headers = await bearer(house)
        ((_, one),) = [it for it in house.world.state.certificates.items() if it[1].domain == SHOP]
        await house.http.delete(f"/api/v1/certificate/{one.name}?revoke=true", headers=headers)
        assert valid(house, www, shop) == [True, False]


async def test_a_client_goes_on_at_another_issuer_when_that_of_its_certificate_is_gone() -> None:
    async with open_house() as house:
        client, services = await house.registered(), house.world.services
        await client.certificate(WWW)
        settings, kept = services.settings, house.world.state.certificates
        there = attrs.evolve(settings.issuers["test"], name="new")
        acme = attrs.evolve(settings.config.acme_server, issuer="new")
        settings.apply_config(attrs.evolve(settings.config, issuers={"new": there}, acme_server=acme))
        by_dns = attrs.evolve(there, dns_challenge="memory", http_challenge="")
        services.issuers.replace_all({"new": ConfiguredIssuer(by_dns, house.world.ca)})
        ((_, old),) = kept.items()
        assert services.plans.describe_renewal(old)["code"] != "no_issuer"
        await client.certificate(WWW)
        assert [(one.name, one.issuer) for _, one in kept.items()] == [(old.name, "new")]


async def finalized(client: Client, *names: str, order: dict[str, str]) -> None:
    _, ended = await client.post(order["finalize"], {"csr": csr_for(*names)})
    assert ended["status"] == "valid"


async def test_a_certificate_that_is_split_becomes_two() -> None:
    async with open_house() as house:
        client = await house.registered()
        _, both = await client.certificate(WWW, SHOP)
        orders = [(name, (await client.order(name, replaces=name_of(both)))[1]) for name in (WWW, SHOP)]
        for name, order in orders:  # both name the same predecessor
            await finalized(client, name, order=order)
        assert inventory(house) == [(SHOP, ""), (WWW, "")]


async def test_names_that_were_dropped_and_come_back_displace_nothing() -> None:
    async with open_house() as house:
        client = await house.registered()
        _, both = await client.certificate(WWW, SHOP)
        await client.certificate(WWW, replaces=name_of(both))
        await client.certificate(WWW, SHOP)
        assert inventory(house) == [(WWW, ""), (WWW, SHOP)]


async def test_other_names_get_a_record_of_their_own_while_another_host_uses_the_old_ones() -> None:
    async with open_house() as house:
        client = await house.registered()
        _, there = await client.certificate(WWW)
        _, here = await client.certificate(WWW)  # the same account
        _, more = await client.certificate(WWW, SHOP, replaces=name_of(here))
        assert inventory(house) == [(WWW, ""), (WWW, SHOP)]
        assert [(await window_ends(house, chain)).year for chain in (there, here, more)] == [2027] * 3


@pytest.mark.parametrize("how", ["a dry run", "a lost answer"])
async def test_an_installed_certificate_is_known_although_a_later_one_was_ordered(how: str) -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        _, installed = await client.certificate(WWW)
        await client.certificate(WWW, **({"replaces": name_of(installed)} if how == "a lost answer" else {}))
        assert await window_ends(house, installed) > clock.at + timedelta(days=50)
        clock.at += timedelta(minutes=1)
        await house.world.operations.start_operation(BulkOperationKind.REPLACE, OperationParams(all=True), "a test")
        assert await window_ends(house, installed) <= clock.at


@pytest.mark.parametrize("by", ["its owner", "an administrator", "its client"])
async def test_a_host_hears_that_its_certificate_was_revoked(by: str) -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client, headers = await house.registered(), await bearer(house)
        _, chain = await client.certificate(WWW)
        clock.at += timedelta(minutes=1)
        ((_, one),) = house.world.state.certificates.items()
        if by == "its owner":
            await house.http.delete(f"/api/v1/certificate/{one.name}?revoke=true&reason=1", headers=headers)
        elif by == "its client":
            assert await revoke(client, chain) == (200, "")
        else:
            await house.world.removal.delete(one.id, revoke=True)
        assert valid(house, chain) == [False]
        assert await window_ends(house, chain) <= clock.at
        await client.certificate(WWW)
        assert await window_ends(house, chain) <= clock.at


async def test_a_forced_renewal_with_the_same_key_is_another_certificate() -> None:
    async with open_house() as house:
        client, csr = await house.registered(), csr_for(WWW)
        _, one = await client.certificate(WWW, csr=csr)
        _, two = await client.certificate(WWW, csr=csr, replaces=name_of(one))
        _, again = await client.certificate(WWW, csr=csr, replaces=name_of(one))  # it has missed the answer
        assert leaf(one).serial_number != leaf(two).serial_number
        assert again == two
