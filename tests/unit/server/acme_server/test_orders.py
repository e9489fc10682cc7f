from __future__ import annotations

from datetime import timedelta
from functools import partial

import pytest
import trio
from cryptography import x509
from quart import Response

from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import (
    KeyType,
    encode_der_integer,
    generate_private_key,
    leaf_matches_csr_key,
    parse_csr,
)
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.acme_server.jws import decode_base64url
from acme_manager.server.acme_server.records import AcmeOrderStatus
from acme_manager.server.http_server.forwarding.forward import FORWARDER_EXTENSION as FORWARDER
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from acme_manager.server.services.orders.records import OrderRecord
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.acme_server.harness import URL, csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import problem_type
from tests.unit.server.services.harness import NOW, FixedClock, MovableClock


def names_in(chain: str) -> set[str]:
    leaf = x509.load_pem_x509_certificate(chain.encode())
    return {str(name.value) for name in leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value}


async def test_a_client_gets_a_certificate_without_solving_a_challenge() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        response, order = await client.order("www.example.com", "*.example.com", status="", authorizations=None)
        assert (response.status_code, order["status"]) == (201, "ready")
        assert response.headers["Location"].startswith(f"{URL}/acme/order/")
        assert "certificate" not in order

        _, wildcard = await client.post(order["authorizations"][1])
        assert (wildcard["status"], wildcard["identifier"], wildcard["wildcard"]) == (
            "valid",
            {"type": "dns", "value": "example.com"},
            True,
        )
        assert [offered["type"] for offered in wildcard["challenges"]] == ["dns-01"]
        challenge_response, challenge = await client.post(wildcard["challenges"][0]["url"], {})
        assert (challenge_response.status_code, challenge["status"]) == (200, "valid")
        assert f'<{order["authorizations"][1]}>;rel="up"' in challenge_response.headers.getlist("Link")

        response, done = await client.post(order["finalize"], {"csr": csr_for("www.example.com", "*.example.com")})
        assert (response.status_code, done["status"]) == (200, "valid")
        assert response.headers["Location"] == f"{URL}/acme/order/{order['finalize'].split('/')[-2]}"
        response, chain = await client.post(done["certificate"])
        assert response.headers["Content-Type"] == "application/pem-certificate-chain"
        assert names_in(chain) == {"www.example.com", "*.example.com"}
        assert chain.count("BEGIN CERTIFICATE") == 3
        assert len(server.harness.ca.placed) == 1
        ended = [{"issuer": "test", "outcome": outcome} for outcome in ("issued", "failed")]
        count = partial(server.harness.registry.get_sample_value, "acme_manager_acme_server_orders_total")
        assert [*map(count, ended)] == [1, 0]


@pytest.mark.exhaustive
async def test_a_renewal_is_the_next_version_of_the_same_record() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        first, _ = await client.certificate("www.example.com")
        second, chain = await client.certificate("www.example.com")
        (record,) = [certificate for _, certificate in server.harness.state.certificates.items()]
        assert record.renewal_count == 1
        assert record.serial == f"{x509.load_pem_x509_certificate(chain.encode()).serial_number:x}"
        assert [bool(request.replaces) for request in server.harness.ca.requests] == [False, True]
        assert (await client.post(first["certificate"]))[1] != (await client.post(second["certificate"]))[1]


async def test_download_waits_until_certificate_is_replicated(autojump_clock: object) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        order, chain = await client.certificate("www.example.com")
        certificates = server.harness.state.certificates
        ((key, certificate),) = certificates.items()
        certificates.remove(key)
        async with trio.open_nursery() as nursery:

            async def arrive() -> None:
                await trio.sleep(1)
                certificates.put(key, certificate)

            nursery.start_soon(arrive)
            response, fetched = await client.post(order["certificate"])
        assert (response.status_code, fetched) == (200, chain)


async def test_download_waits_for_order_in_progress(autojump_clock: object) -> None:
    async with open_acme_test_server(serve=False, wait=0) as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        _, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert order["status"] == "processing"
        async with trio.open_nursery() as nursery:

            async def end() -> None:
                await trio.sleep(1)
                await server.acme.order_processor()

            nursery.start_soon(end)
            response, chain = await client.post(order["finalize"].replace("finalize", "certificate"))
            nursery.cancel_scope.cancel()
        assert response.status_code == 200, chain


async def test_download_waits_until_finalize_is_replicated() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        async with trio.open_nursery() as nursery:

            async def send_csr() -> None:  # as on another node, whose update arrives late
                await trio.sleep(0.2)
                await client.post(order["finalize"], {"csr": csr_for("www.example.com")})

            nursery.start_soon(send_csr)
            response, chain = await client.post(order["finalize"].replace("finalize", "certificate"))
        assert response.status_code == 200, chain


@pytest.mark.exhaustive
async def test_the_same_csr_again_gets_the_same_certificate() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        csr = csr_for("www.example.com", key=generate_private_key(KeyType.EC256))
        order, chain = await client.certificate("www.example.com", csr=csr)
        again, repeated = await client.post(order["finalize"], {"csr": csr})
        assert (again.status_code, repeated["status"]) == (200, "valid")
        refused, problem = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (refused.status_code, problem["type"].rpartition(":")[2]) == (403, "orderNotReady")
        _, same = await client.certificate("www.example.com", csr=csr)  # a client that missed the response
        assert same == chain
        assert len(server.harness.ca.placed) == 1


@pytest.mark.exhaustive
async def test_short_lived_certificate_is_renewed_for_same_csr() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        server.harness.ca.now, server.harness.ca.lifetime = clock.now, timedelta(minutes=21)
        client = await server.registered()
        csr = csr_for("www.example.com")
        _, first = await client.certificate("www.example.com", csr=csr)
        clock.at += timedelta(minutes=10)
        assert (await client.certificate("www.example.com", csr=csr))[1] == first
        clock.at += timedelta(minutes=6)
        assert (await client.certificate("www.example.com", csr=csr))[1] != first


@pytest.mark.exhaustive
@pytest.mark.parametrize(("identity", "days"), [("pki.goog", 30), ("letsencrypt.org", 0), ("unknown.test", 0)])
async def test_requested_lifetime_is_used_if_ca_supports_it(identity: str, days: int) -> None:
    async with open_acme_test_server() as server:
        server.harness.ca.said = IssuerMetadata(caa_identities=(identity,))
        client = await server.registered()
        await client.certificate("a.example.com", notAfter=(NOW + timedelta(days=30, seconds=-2)).isoformat())
        await client.certificate("b.example.com", notAfter="0001-01-01T00:00:00Z")  # Go's zero time
        assert [request.days for request in server.harness.ca.requests] == [days, 0]


@pytest.mark.exhaustive
async def test_order_does_not_expire_when_clock_jumps_ahead() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        csr = csr_for("a.example.com")
        response, order = await client.order("a.example.com")
        unused, _ = await client.order("b.example.com")
        clock.ahead = timedelta(days=365)
        order_url = response.headers["Location"]
        assert (await client.post(order_url))[1]["status"] == "ready"
        await server.acme.clean_up_expired_records()
        assert (await client.post(order["finalize"], {"csr": csr}))[1]["status"] == "valid"
        server.harness.cluster.remove(f"acme-order/{order_url.rpartition('/')[2]}")  # as after a restart of all nodes
        assert (await client.post(order_url))[1]["status"] == "valid"
        clock.ahead, clock.at = timedelta(), clock.at + timedelta(days=2)
        await server.acme.clean_up_expired_records()
        assert (await client.post(unused.headers["Location"]))[0].status_code == 404


@pytest.mark.exhaustive
async def test_an_order_has_up_to_100_names() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        names = [f"{number}.example.com" for number in range(100)]
        _, chain = await client.certificate(*names)
        assert names_in(chain) == set(names)
        assert (await client.order(*names, "one-more.example.com"))[0].status_code == 400


async def test_ip_address_order_requires_issuer_that_can_validate_it() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered(domains=("192.0.2.*",))
        services = server.harness.services
        response, problem = await client.order("192.0.2.1")
        assert (response.status_code, problem_type(problem)) == (403, "rejectedIdentifier")
        services.issuers.replace_all({"test": ConfiguredIssuer(services.settings.issuers["test"], server.harness.ca)})
        order, chain = await client.certificate("192.0.2.1")
        assert names_in(chain) == {"192.0.2.1"}
        _, address = await client.post(order["authorizations"][0])
        assert [challenge["type"] for challenge in address["challenges"]] == ["http-01", "tls-alpn-01"]


async def test_long_polling_completes_slow_order_in_few_requests(autojump_clock: object) -> None:
    async def slow(step: str) -> None:
        if step == "validate":
            await trio.sleep(50)

    async with open_acme_test_server(before=slow) as server:
        client = await server.registered()
        began = trio.current_time()
        _, order = await client.order("www.example.com")
        response, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        polls = 0
        while order["status"] == "processing":
            _, order = await client.post(response.headers["Location"])
            polls += 1
        assert (order["status"], polls) == ("valid", 2)
        assert trio.current_time() - began < 51


async def test_stopping_node_releases_waiting_requests() -> None:
    async with open_acme_test_server(serve=False, wait=3600) as server, trio.open_nursery() as nursery:
        client = await server.registered()
        stopping = trio.Event()
        nursery.start_soon(server.acme.orders.close_when, stopping)
        _, order = await client.order("www.example.com")
        with trio.fail_after(30):
            async with trio.open_nursery() as asking:
                asking.start_soon(client.post, order["finalize"], {"csr": csr_for("www.example.com")})
                while not server.acme.orders._waits._events:  # noqa: ASYNC110 it sets no event
                    await trio.sleep(0.01)
                stopping.set()


@pytest.mark.exhaustive
async def test_two_accounts_have_two_certificates_for_one_name() -> None:
    async with open_acme_test_server() as server:
        token = await server.token()
        for _ in range(2):
            client = server.client()
            await client.register(await server.eab(token))
            await client.certificate("www.example.com")
        assert len(server.harness.state.certificates) == 2


async def test_an_order_whose_leader_has_died_is_continued_by_the_next() -> None:
    async with open_acme_test_server(serve=False, wait=0.0) as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        response, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (order["status"], response.headers["Retry-After"]) == ("processing", "5")
        order_url = response.headers["Location"]
        # The certificate is stored, but the node dies before it updates the order.
        (open_order,) = server.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        await server.acme.order_processor._issue_with_retries(open_order)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(server.acme.order_processor)
            await server.acme.orders.wait_until_processed(open_order, 5)
            nursery.cancel_scope.cancel()
        assert (await client.post(order_url))[1]["status"] == "valid"
        assert len(server.harness.ca.placed) == 1
        assert server.harness.state.certificates.get(open_order.certificate) is not None
        assert CertificateId.from_key(open_order.certificate).owner == "alice"


async def test_request_is_repeated_if_leader_dies_before_replicating(autojump_clock: object) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        cluster = server.harness.cluster
        extensions = server.http.app.extensions
        forwarder = extensions[FORWARDER]

        class Dying:
            """A forwarder that returns the response of a leader that dies before it replicates the order."""

            def __init__(self, status: int, location: str) -> None:
                self.response = Response(b"{}", status, {"Location": location})

            async def run_on_leader(self, *_: object) -> Response:
                extensions[FORWARDER] = forwarder
                cluster.get_leader_name = lambda: f"after {self.response.status_code}"
                return self.response

        extensions[FORWARDER] = Dying(201, f"{URL}/acme/order/lost")
        response, order = await client.order("www.example.com")
        assert (response.status_code, order["status"]) == (201, "ready")
        extensions[FORWARDER] = Dying(200, response.headers["Location"])
        response, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert (response.status_code, order["status"]) == (200, "valid")


async def test_a_request_waits_for_a_leader_while_storage_is_unavailable(autojump_clock: object) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        cluster = server.harness.cluster
        cluster.leading = False
        cluster.explain_why_not_writable = lambda: StorageUnavailable("there is no leader, and storage did not answer")
        async with trio.open_nursery() as nursery:

            async def recover() -> None:
                await trio.sleep(5)
                cluster.leading = True

            nursery.start_soon(recover)
            response, order = await client.order("www.example.com")
        assert response.status_code == 201, order


@pytest.mark.exhaustive
async def test_orders_with_a_csr_outlive_a_restart_of_all_nodes() -> None:
    reached = trio.Event()

    async def hangs(step: str) -> None:
        if step == "finalize" and len(ca.placed) == 2:
            reached.set()
            await trio.sleep_forever()

    storage = MemoryStorage(FixedClock())
    ca = MemoryCa(hangs)
    async with open_acme_test_server(storage=storage, ca=ca, wait=0.0) as server:
        client = await server.registered()
        csr = csr_for("b.example.com")
        _, order = await client.order("a.example.com")
        await client.post(order["finalize"], {"csr": csr_for("a.example.com")})
        (first,) = server.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        await server.acme.orders.wait_until_processed(first, 10)
        _, second = await client.order("b.example.com")
        await client.post(second["finalize"], {"csr": csr})
        await reached.wait()

    same = MemoryCa()
    same.issued = ca.issued
    async with open_acme_test_server(storage=storage, ca=same) as server:
        client.http = server.http
        _, done = await client.post(order["finalize"].removesuffix("/finalize"))
        assert names_in((await client.post(done["certificate"]))[1]) == {"a.example.com"}
        _, done = await client.post(second["finalize"], {"csr": csr})
        assert names_in((await client.post(done["certificate"]))[1]) == {"b.example.com"}
        assert (len(server.harness.ca.resumed), server.harness.ca.placed) == (1, [])


@pytest.mark.exhaustive
@pytest.mark.parametrize("then", ["asks for its order", "orders with another key", "is never seen again"])
async def test_resumed_order_is_not_finalized_until_client_returns(autojump_clock: object, then: str) -> None:
    reached = trio.Event()

    async def hangs(step: str) -> None:
        if step == "validate":
            reached.set()
            await trio.sleep_forever()

    storage = MemoryStorage(FixedClock())
    csr = csr_for("www.example.com")
    async with open_acme_test_server(storage=storage, before=hangs, wait=0.0) as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr})
        await reached.wait()

    async def takes_a_second(_step: str) -> None:
        await trio.sleep(1)

    async with open_acme_test_server(storage=storage, ca=MemoryCa(takes_a_second)) as server:
        client.http, ca, order_url = server.http, server.harness.ca, order["finalize"].removesuffix("/finalize")
        await trio.sleep(600)
        assert (len(ca.resumed), ca.issued) == (1, {})
        if then == "is never seen again":
            await trio.sleep(3600)
            _, lost = await client.post(order_url)
            assert (lost["status"], ca.issued, ca.placed) == ("invalid", {}, [])
            return
        if then == "orders with another key":
            csr = csr_for("www.example.com")
            _, chain = await client.certificate("www.example.com", csr=csr)
        else:
            _, done = await client.post(order_url)
            _, chain = await client.post(done["certificate"])
        assert leaf_matches_csr_key(chain, decode_base64url(csr, "the CSR"))
        assert (len(ca.issued), ca.placed) == (1, [])


@pytest.mark.exhaustive
async def test_hosts_with_one_account_get_a_certificate_each_at_the_same_time(autojump_clock: object) -> None:
    async def slowly(_step: str) -> None:
        await trio.sleep(1)

    async with open_acme_test_server(before=slowly) as server:
        client = await server.registered()
        chains = dict[int, str]()
        csrs = [csr_for("www.example.com") for _ in range(3)]

        async def renew(host: int) -> None:
            chains[host] = (await client.certificate("www.example.com", csr=csrs[host]))[1]

        async with trio.open_nursery() as nursery:
            for host in range(3):
                nursery.start_soon(renew, host)
        assert [leaf_matches_csr_key(chains[host], decode_base64url(csr, "it")) for host, csr in enumerate(csrs)] == [
            True
        ] * 3
        assert len(server.harness.ca.placed) == 3


@pytest.mark.exhaustive
async def test_a_client_that_comes_back_with_a_new_key_takes_over_the_order(autojump_clock: object) -> None:
    reached = trio.Event()
    resume = trio.Event()

    async def slowly(step: str) -> None:
        if step == "validate":
            reached.set()
            await resume.wait()
        elif step == "finalize":  # the next leader needs the stored CSR
            records = server.harness.issuing.open_orders.order_records
            (order,) = server.harness.issuing.open_orders.records.values()
            stored_orders.append(await records.read(order.certificate.id))

    stored_orders = list[OrderRecord | None]()
    async with open_acme_test_server(before=slowly, wait=0.0, clock=MovableClock()) as server:
        client = await server.registered()
        order_urls = []
        for _ in range(2):
            csr = csr_for("www.example.com")
            (_, order) = await client.order("www.example.com")
            response, order = await client.post(order["finalize"], {"csr": csr})
            assert order["status"] == "processing"
            order_urls.append(response.headers["Location"])
            await reached.wait()
            server.harness.services.clock.at += timedelta(seconds=30)
        resume.set()
        old, new = [order_url.rpartition("/")[2] for order_url in order_urls]
        assert (await server.acme.orders.wait_until_processed(server.acme.orders.get(new), 10)).serial
        await trio.sleep(60)  # the old order is not polled
        assert server.acme.orders.get(old).error is not None
        assert [record and record.csr for record in stored_orders] == [decode_base64url(csr, "the CSR")]
        assert len(server.harness.ca.placed) == 1
        _, done = await client.post(order_urls[1])
        assert names_in((await client.post(done["certificate"]))[1]) == {"www.example.com"}


@pytest.mark.exhaustive
async def test_order_with_other_names_does_not_replace_csr_of_running_order() -> None:
    reached = trio.Event()
    resume = trio.Event()

    async def slowly(step: str) -> None:
        if step == "validate" and len(server.harness.ca.placed) == 2:
            reached.set()
            await resume.wait()

    async with open_acme_test_server(before=slowly, wait=0.0) as server:
        client = await server.registered()
        ca = server.harness.ca
        replaces = {}
        for names in (["www.example.com"], ["www.example.com"], ["www.example.com", "new.example.com"]):
            _, order = await client.order(*names, **replaces)
            response, _ = await client.post(order["finalize"], {"csr": csr_for(*names)})
            latest = server.acme.orders.get(response.headers["Location"].rpartition("/")[2])
            if not replaces:
                await server.acme.orders.wait_until_processed(latest, 10)
                (first,) = ca.issued.values()
                serial = x509.load_pem_x509_certificate(first.chain.encode()).serial_number
                replaces["replaces"] = f"{encode_base64url(b'the CA')}.{encode_base64url(encode_der_integer(serial))}"
            else:
                await reached.wait()
        await trio.testing.wait_all_tasks_blocked()
        resume.set()
        await server.acme.orders.wait_until_processed(latest, 10)
        assert [len(names_in(issued.chain)) for issued in ca.issued.values()] == [1, 1, 2]


@pytest.mark.exhaustive
async def test_an_order_of_a_dead_leader_is_finalized_with_the_key_of_the_next_attempt() -> None:
    async def dies(step: str) -> None:
        if step == "validate" and first:
            first.clear()
            raise StorageUnavailable("the node is gone", 0.1)

    first = [True]
    storage = MemoryStorage(FixedClock())
    async with open_acme_test_server(storage=storage, before=dies, serve=False, wait=0.0) as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        (lost,) = server.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        with pytest.raises(StorageUnavailable):
            await server.acme.order_processor._request_certificate(lost)
        server.acme.orders._ring.remove(f"acme-order/{lost.id}")

        _, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        (again,) = server.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        stored = await server.acme.order_processor._issue_with_retries(again)
        assert leaf_matches_csr_key(stored.cert, parse_csr(again.csr).der)
        assert len(server.harness.ca.placed) == 1


@pytest.mark.exhaustive
async def test_next_leader_places_no_order_for_a_client_that_has_ordered_again(autojump_clock: object) -> None:
    reached = trio.Event()
    resume = trio.Event()

    async def slowly(step: str) -> None:
        if step == "validate":
            reached.set()
            await resume.wait()

    storage = MemoryStorage(FixedClock())
    cluster = SingleNode()
    clock = MovableClock()
    async with open_acme_test_server(storage=storage, cluster=cluster, clock=clock, before=slowly, wait=0.0) as server:
        client = await server.registered()
        for _ in range(2):  # the client gives up, and comes back with another key
            _, order = await client.order("www.example.com")
            await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
            await reached.wait()
            clock.at += timedelta(seconds=1)
        await trio.sleep(1)
        resume.set()
        latest, abandoned = server.acme.orders.list_account_orders(client.account.rpartition("/")[2])
        assert (await server.acme.orders.wait_until_processed(latest, 20)).serial
        assert server.acme.orders.get(abandoned.id).status is AcmeOrderStatus.PROCESSING

    async with open_acme_test_server(storage=storage, cluster=cluster, clock=clock) as server:
        await trio.sleep(60)
        assert server.harness.ca.placed == []
        assert "superseded" in server.acme.orders.get(abandoned.id).error.detail


async def test_node_that_leads_again_does_not_assume_that_a_client_is_still_connected(autojump_clock: object) -> None:
    async def hangs(step: str) -> None:
        if step == "validate":
            await trio.sleep_forever()

    async with open_acme_test_server(serve=False, wait=0.0, before=hangs) as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        response, _ = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        order_id = response.headers["Location"].rpartition("/")[2]
        with trio.move_on_after(1):  # the term
            await server.acme.order_processor()
        assert server.acme.orders.has_lost_client(order_id)
