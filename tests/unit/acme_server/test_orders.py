from __future__ import annotations

from datetime import timedelta
from functools import partial

import pytest
import trio
from cryptography import x509
from quart import Response

from acme_manager.acme_server.jws import decode_base64url
from acme_manager.api.forward import FORWARDER_EXTENSION as FORWARDER
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.encoding import encode_base64url
from acme_manager.domain.keys import KeyType, encode_der_integer, generate_private_key, leaf_matches_csr_key, parse_csr
from acme_manager.errors import StorageUnavailable
from acme_manager.ports.issuance import IssuerMetadata
from acme_manager.services.issuers.issuers import ConfiguredIssuer
from acme_manager.services.orders.records import OrderRecord
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.acme_server.world import URL, csr_for, open_house
from tests.unit.services.world import NOW, FixedClock, MovableClock


def names_in(chain: str) -> set[str]:
    leaf = x509.load_pem_x509_certificate(chain.encode())
    return {str(one.value) for one in leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value}


async def test_a_client_gets_a_certificate_without_solving_a_challenge() -> None:
    async with open_house() as house:
        client = await house.registered()
        answer, order = await client.order("www.example.com", "*.example.com", status="", authorizations=None)
        assert (answer.status_code, order["status"]) == (201, "ready")
        assert answer.headers["Location"].startswith(f"{URL}/acme/order/")
        assert "certificate" not in order

        _, wildcard = await client.post(order["authorizations"][1])
        assert (wildcard["status"], wildcard["identifier"], wildcard["wildcard"]) == (
            "valid",
            {"type": "dns", "value": "example.com"},
            True,
        )
        assert [one["type"] for one in wildcard["challenges"]] == ["dns-01"]
        told, challenge = await client.post(wildcard["challenges"][0]["url"], {})
        assert (told.status_code, challenge["status"]) == (200, "valid")
        assert f'<{order["authorizations"][1]}>;rel="up"' in told.headers.getlist("Link")

        answer, done = await client.post(order["finalize"], {"csr": csr_for("www.example.com", "*.example.com")})
        assert (answer.status_code, done["status"]) == (200, "valid")
        assert answer.headers["Location"] == f"{URL}/acme/order/{order['finalize'].split('/')[-2]}"
        answer, chain = await client.post(done["certificate"])
        assert answer.headers["Content-Type"] == "application/pem-certificate-chain"
        assert names_in(chain) == {"www.example.com", "*.example.com"}
        assert chain.count("BEGIN CERTIFICATE") == 2
        assert len(house.world.ca.placed) == 1
        ended = [{"issuer": "test", "outcome": outcome} for outcome in ("issued", "failed")]
        count = partial(house.world.registry.get_sample_value, "acme_manager_acme_server_orders_total")
        assert [*map(count, ended)] == [1, 0]


async def test_a_renewal_is_the_next_version_of_the_same_record() -> None:
    async with open_house() as house:
        client = await house.registered()
        first, _ = await client.certificate("www.example.com")
        second, chain = await client.certificate("www.example.com")
        (found,) = [one for _, one in house.world.state.certificates.items()]
        assert found.renewal_count == 1
        assert found.serial == f"{x509.load_pem_x509_certificate(chain.encode()).serial_number:x}"
        assert [bool(one.replaces) for one in house.world.ca.requests] == [False, True]
        assert (await client.post(first["certificate"]))[1] != (await client.post(second["certificate"]))[1]


async def test_a_node_that_hears_of_an_order_first_waits_for_its_certificate(autojump_clock: object) -> None:
    async with open_house() as house:
        client = await house.registered()
        order, chain = await client.certificate("www.example.com")
        known = house.world.state.certificates
        ((key, certificate),) = known.items()
        known.remove(key)
        async with trio.open_nursery() as nursery:

            async def arrive() -> None:
                await trio.sleep(1)
                known.put(key, certificate)

            nursery.start_soon(arrive)
            answer, fetched = await client.post(order["certificate"])
        assert (answer.status_code, fetched) == (200, chain)


async def test_a_node_that_has_not_heard_of_an_orders_end_waits_for_it(autojump_clock: object) -> None:
    async with open_house(serve=False, wait=0) as house:
        client = await house.registered()
        _, order = await client.order("www.example.com")
        _, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert order["status"] == "processing"
        async with trio.open_nursery() as nursery:

            async def end() -> None:
                await trio.sleep(1)
                await house.acme.order_processor()

            nursery.start_soon(end)
            answer, chain = await client.post(order["finalize"].replace("finalize", "certificate"))
            nursery.cancel_scope.cancel()
        assert answer.status_code == 200, chain


async def test_a_certificate_can_be_had_before_its_node_knows_of_the_csr() -> None:
    async with open_house() as house:
        client = await house.registered()
        _, order = await client.order("www.example.com")
        async with trio.open_nursery() as nursery:

            async def send_csr() -> None:  # as another node does, whose message comes late
                await trio.sleep(0.2)
                await client.post(order["finalize"], {"csr": csr_for("www.example.com")})

            nursery.start_soon(send_csr)
            answer, chain = await client.post(order["finalize"].replace("finalize", "certificate"))
        assert answer.status_code == 200, chain


async def test_the_same_csr_again_gets_the_same_certificate() -> None:
    async with open_house() as house:
        client, csr = await house.registered(), csr_for("www.example.com", key=generate_private_key(KeyType.EC256))
        order, chain = await client.certificate("www.example.com", csr=csr)
        again, repeated = await client.post(order["finalize"], {"csr": csr})
        assert (again.status_code, repeated["status"]) == (200, "valid")
        refused, problem = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (refused.status_code, problem["type"].rpartition(":")[2]) == (403, "orderNotReady")
        _, same = await client.certificate("www.example.com", csr=csr)  # a client that did not get its answer
        assert same == chain
        assert len(house.world.ca.placed) == 1


async def test_a_certificate_of_minutes_is_renewed_for_a_client_that_keeps_its_key() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        house.world.ca.now, house.world.ca.lifetime = clock.now, timedelta(minutes=21)
        client, csr = await house.registered(), csr_for("www.example.com")
        _, first = await client.certificate("www.example.com", csr=csr)
        clock.at += timedelta(minutes=10)
        assert (await client.certificate("www.example.com", csr=csr))[1] == first
        clock.at += timedelta(minutes=6)
        assert (await client.certificate("www.example.com", csr=csr))[1] != first


@pytest.mark.parametrize(("identity", "days"), [("pki.goog", 30), ("letsencrypt.org", 0), ("unknown.test", 0)])
async def test_a_client_chooses_the_lifetime_where_the_ca_lets_it(identity: str, days: int) -> None:
    async with open_house() as house:
        house.world.ca.said = IssuerMetadata(caa_identities=(identity,))
        client = await house.registered()
        await client.certificate("a.example.com", notAfter=(NOW + timedelta(days=30, seconds=-2)).isoformat())
        await client.certificate("b.example.com", notAfter="0001-01-01T00:00:00Z")  # as Go writes nothing
        assert [one.days for one in house.world.ca.requests] == [days, 0]


async def test_an_order_lasts_for_as_long_as_its_time_may_not_have_passed() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client, csr = await house.registered(), csr_for("a.example.com")
        answer, order = await client.order("a.example.com")
        unused, _ = await client.order("b.example.com")
        clock.ahead = timedelta(days=365)
        place = answer.headers["Location"]
        assert (await client.post(place))[1]["status"] == "ready"
        await house.acme.clean_up_expired_records()
        assert (await client.post(order["finalize"], {"csr": csr}))[1]["status"] == "valid"
        house.world.cluster.remove(f"acme-order/{place.rpartition('/')[2]}")  # as after a restart of all nodes
        assert (await client.post(place))[1]["status"] == "valid"
        clock.ahead, clock.at = timedelta(), clock.at + timedelta(days=2)
        await house.acme.clean_up_expired_records()
        assert (await client.post(unused.headers["Location"]))[0].status_code == 404


async def test_an_order_has_up_to_100_names() -> None:
    async with open_house() as house:
        client, names = await house.registered(), [f"{number}.example.com" for number in range(100)]
        _, chain = await client.certificate(*names)
        assert names_in(chain) == set(names)
        assert (await client.order(*names, "one-more.example.com"))[0].status_code == 400


async def test_an_address_is_a_name_where_the_issuer_can_prove_it() -> None:
    async with open_house() as house:
        client, services = await house.registered(domains=("192.0.2.*",)), house.world.services
        answer, problem = await client.order("192.0.2.1")
        assert (answer.status_code, "not configured to validate these names" in problem["detail"]) == (403, True)
        services.issuers.replace_all({"test": ConfiguredIssuer(services.settings.issuers["test"], house.world.ca)})
        order, chain = await client.certificate("192.0.2.1")
        assert names_in(chain) == {"192.0.2.1"}
        _, address = await client.post(order["authorizations"][0])
        assert [one["type"] for one in address["challenges"]] == ["http-01", "tls-alpn-01"]


async def test_a_client_without_patience_gets_what_takes_a_minute(autojump_clock: object) -> None:
    async def slow(step: str) -> None:
        if step == "validate":
            await trio.sleep(50)

    async with open_house(before=slow) as house:
        client, began = await house.registered(), trio.current_time()
        _, order = await client.order("www.example.com")
        answer, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        looks = 0
        while order["status"] == "processing":
            _, order = await client.post(answer.headers["Location"])
            looks += 1
        assert (order["status"], looks) == ("valid", 2)
        assert trio.current_time() - began < 51


async def test_a_node_that_stops_lets_its_clients_ask_another() -> None:
    async with open_house(serve=False, wait=3600) as house, trio.open_nursery() as nursery:
        client, stopping = await house.registered(), trio.Event()
        nursery.start_soon(house.acme.orders.close_when, stopping)
        _, order = await client.order("www.example.com")
        with trio.fail_after(30):
            async with trio.open_nursery() as asking:
                asking.start_soon(client.post, order["finalize"], {"csr": csr_for("www.example.com")})
                while not house.acme.orders._waits._events:  # noqa: ASYNC110 it sets no event
                    await trio.sleep(0.01)
                stopping.set()


async def test_two_accounts_have_two_certificates_for_one_name() -> None:
    async with open_house() as house:
        token = await house.token()
        for _ in range(2):
            client = house.client()
            await client.register(await house.eab(token))
            await client.certificate("www.example.com")
        assert len(house.world.state.certificates) == 2


async def test_an_order_whose_leader_has_died_is_continued_by_the_next() -> None:
    async with open_house(serve=False, wait=0.0) as house:
        client = await house.registered()
        _, order = await client.order("www.example.com")
        answer, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (order["status"], answer.headers["Retry-After"]) == ("processing", "5")
        place = answer.headers["Location"]
        # The certificate is stored, but the node dies before it can say so.
        (open_order,) = house.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        await house.acme.order_processor._issue_with_retries(open_order)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(house.acme.order_processor)
            await house.acme.orders.wait_until_processed(open_order, 5)
            nursery.cancel_scope.cancel()
        assert (await client.post(place))[1]["status"] == "valid"
        assert len(house.world.ca.placed) == 1
        assert house.world.state.certificates.get(open_order.certificate) is not None
        assert CertificateId.from_key(open_order.certificate).owner == "alice"


async def test_the_next_leader_repeats_what_only_a_dead_one_knew(autojump_clock: object) -> None:
    async with open_house() as house:
        client, cluster, extensions = await house.registered(), house.world.cluster, house.http.app.extensions
        forwarder = extensions[FORWARDER]

        class Dying:
            """Has the response of a leader that dies before it tells any other node."""

            def __init__(self, status: int, location: str) -> None:
                self.response = Response(b"{}", status, {"Location": location})

            async def run_on_leader(self, *_: object) -> Response:
                extensions[FORWARDER] = forwarder
                cluster.get_leader_name = lambda: f"after {self.response.status_code}"
                return self.response

        extensions[FORWARDER] = Dying(201, f"{URL}/acme/order/lost")
        answer, order = await client.order("www.example.com")
        assert (answer.status_code, order["status"]) == (201, "ready")
        extensions[FORWARDER] = Dying(200, answer.headers["Location"])
        answer, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (answer.status_code, order["status"]) == (200, "valid")


async def test_a_request_waits_for_a_leader_while_storage_is_unavailable(autojump_clock: object) -> None:
    async with open_house() as house:
        client, cluster = await house.registered(), house.world.cluster
        cluster.leading = False
        cluster.explain_why_not_writable = lambda: StorageUnavailable("there is no leader, and storage did not answer")
        async with trio.open_nursery() as nursery:

            async def recover() -> None:
                await trio.sleep(5)
                cluster.leading = True

            nursery.start_soon(recover)
            answer, order = await client.order("www.example.com")
        assert answer.status_code == 201, order


async def test_orders_with_a_csr_outlive_a_restart_of_all_nodes() -> None:
    reached = trio.Event()

    async def hangs(step: str) -> None:
        if step == "finalize" and len(ca.placed) == 2:
            reached.set()
            await trio.sleep_forever()

    storage, ca = MemoryStorage(FixedClock()), MemoryCa(hangs)
    async with open_house(storage=storage, ca=ca, wait=0.0) as house:
        client, csr = await house.registered(), csr_for("b.example.com")
        _, order = await client.order("a.example.com")
        await client.post(order["finalize"], {"csr": csr_for("a.example.com")})
        (first,) = house.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        await house.acme.orders.wait_until_processed(first, 10)
        _, second = await client.order("b.example.com")
        await client.post(second["finalize"], {"csr": csr})
        await reached.wait()

    same = MemoryCa()
    same.issued = ca.issued
    async with open_house(storage=storage, ca=same) as house:
        client.http = house.http
        _, done = await client.post(order["finalize"].removesuffix("/finalize"))
        assert names_in((await client.post(done["certificate"]))[1]) == {"a.example.com"}
        _, done = await client.post(second["finalize"], {"csr": csr})
        assert names_in((await client.post(done["certificate"]))[1]) == {"b.example.com"}
        assert (len(house.world.ca.resumed), house.world.ca.placed) == (1, [])


@pytest.mark.parametrize("then", ["asks for its order", "orders with another key", "is never seen again"])
async def test_the_ca_gets_no_csr_until_the_client_of_a_dead_leader(autojump_clock: object, then: str) -> None:
    reached = trio.Event()

    async def hangs(step: str) -> None:
        if step == "validate":
            reached.set()
            await trio.sleep_forever()

    storage, csr = MemoryStorage(FixedClock()), csr_for("www.example.com")
    async with open_house(storage=storage, before=hangs, wait=0.0) as house:
        client = await house.registered()
        _, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr})
        await reached.wait()

    async def takes_a_second(_step: str) -> None:
        await trio.sleep(1)

    async with open_house(storage=storage, ca=MemoryCa(takes_a_second)) as house:
        client.http, ca, place = house.http, house.world.ca, order["finalize"].removesuffix("/finalize")
        await trio.sleep(600)
        assert (len(ca.resumed), ca.issued) == (1, {})
        if then == "is never seen again":
            await trio.sleep(3600)
            _, lost = await client.post(place)
            assert (lost["status"], ca.issued, ca.placed) == ("invalid", {}, [])
            return
        if then == "orders with another key":
            csr = csr_for("www.example.com")
            _, chain = await client.certificate("www.example.com", csr=csr)
        else:
            _, done = await client.post(place)
            _, chain = await client.post(done["certificate"])
        assert leaf_matches_csr_key(chain, decode_base64url(csr, "the CSR"))
        assert (len(ca.issued), ca.placed) == (1, [])


async def test_hosts_with_one_account_get_a_certificate_each_at_the_same_time(autojump_clock: object) -> None:
    async def slowly(_step: str) -> None:
        await trio.sleep(1)

    async with open_house(before=slowly) as house:
        client, chains = await house.registered(), dict[int, str]()
        csrs = [csr_for("www.example.com") for _ in range(3)]

        async def renew(host: int) -> None:
            chains[host] = (await client.certificate("www.example.com", csr=csrs[host]))[1]

        async with trio.open_nursery() as nursery:
            for host in range(3):
                nursery.start_soon(renew, host)
        assert [leaf_matches_csr_key(chains[host], decode_base64url(csr, "it")) for host, csr in enumerate(csrs)] == [
            True
        ] * 3
        assert len(house.world.ca.placed) == 3


async def test_a_client_that_comes_back_with_a_new_key_takes_over_the_order(autojump_clock: object) -> None:
    reached, going_on = trio.Event(), trio.Event()

    async def slowly(step: str) -> None:
        if step == "validate":
            reached.set()
            await going_on.wait()
        elif step == "finalize":  # whoever leads next has to know it
            records = house.world.issuing.open_orders.order_records
            (order,) = house.world.issuing.open_orders.records.values()
            noted.append(await records.read(order.certificate.id))

    noted = list[OrderRecord | None]()
    async with open_house(before=slowly, wait=0.0, clock=MovableClock()) as house:
        client = await house.registered()
        places = []
        for _ in range(2):
            csr, (_, order) = csr_for("www.example.com"), await client.order("www.example.com")
            answer, order = await client.post(order["finalize"], {"csr": csr})
            assert order["status"] == "processing"
            places.append(answer.headers["Location"])
            await reached.wait()
            house.world.services.clock.at += timedelta(seconds=30)
        going_on.set()
        old, new = [place.rpartition("/")[2] for place in places]
        assert (await house.acme.orders.wait_until_processed(house.acme.orders.get(new), 10)).serial
        await trio.sleep(60)  # nobody asks for the old one
        assert house.acme.orders.get(old).error is not None
        assert [one and one.csr for one in noted] == [decode_base64url(csr, "the CSR")]
        assert len(house.world.ca.placed) == 1
        _, done = await client.post(places[1])
        assert names_in((await client.post(done["certificate"]))[1]) == {"www.example.com"}


async def test_an_order_with_other_names_leaves_the_one_under_way_its_csr() -> None:
    reached, going_on = trio.Event(), trio.Event()

    async def slowly(step: str) -> None:
        if step == "validate" and len(house.world.ca.placed) == 2:
            reached.set()
            await going_on.wait()

    async with open_house(before=slowly, wait=0.0) as house:
        client, ca, replaces = await house.registered(), house.world.ca, {}
        for names in (["www.example.com"], ["www.example.com"], ["www.example.com", "new.example.com"]):
            _, order = await client.order(*names, **replaces)
            answer, _ = await client.post(order["finalize"], {"csr": csr_for(*names)})
            latest = house.acme.orders.get(answer.headers["Location"].rpartition("/")[2])
            if not replaces:
                await house.acme.orders.wait_until_processed(latest, 10)
                (first,) = ca.issued.values()
                serial = x509.load_pem_x509_certificate(first.chain.encode()).serial_number
                replaces["replaces"] = f"{encode_base64url(b'the CA')}.{encode_base64url(encode_der_integer(serial))}"
            else:
                await reached.wait()
        await trio.testing.wait_all_tasks_blocked()
        going_on.set()
        await house.acme.orders.wait_until_processed(latest, 10)
        assert [len(names_in(one.chain)) for one in ca.issued.values()] == [1, 1, 2]


async def test_an_order_of_a_dead_leader_is_finalized_with_the_key_of_the_next_attempt() -> None:
    async def dies(step: str) -> None:
        if step == "validate" and first:
            first.clear()
            raise StorageUnavailable("the node is gone", 0.1)

    first = [True]
    storage = MemoryStorage(FixedClock())
    async with open_house(storage=storage, before=dies, serve=False, wait=0.0) as house:
        client = await house.registered()
        _, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        (lost,) = house.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        with pytest.raises(StorageUnavailable):
            await house.acme.order_processor._request_certificate(lost)
        house.acme.orders._ring.remove(f"acme-order/{lost.id}")

        _, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        (again,) = house.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        stored = await house.acme.order_processor._issue_with_retries(again)
        assert leaf_matches_csr_key(stored.cert, parse_csr(again.csr).der)
        assert len(house.world.ca.placed) == 1
