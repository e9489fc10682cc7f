"""What is revoked when somebody asks for it: as the CA sees it, whichever way it was asked for.

A certificate may be in use although there is a later one for the same names: on another host, or with another type of
key. So what nobody has named stays valid, and nobody is told "already revoked" about a certificate that is valid.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from structlog.testing import capture_logs

from acme_manager.acme_server.jws import decode_base64url
from acme_manager.domain.access import CertificateAccessFilter
from acme_manager.domain.bulk_operation import BulkOperationKind
from acme_manager.domain.certificate import CertificateId
from acme_manager.domain.condition import ConditionCode
from acme_manager.domain.encoding import encode_base64url
from acme_manager.domain.keys import KeyType, compute_ari_certificate_id, encode_der_integer, generate_private_key
from acme_manager.domain.request import OperationParams
from acme_manager.domain.token import Scope
from acme_manager.issuance.jws import AccountKey
from acme_manager.util.concurrency import run_in_background
from tests.fakes.ca import MemoryCa
from tests.unit.acme_server.world import Client, House, csr_for, der, open_house
from tests.unit.services.world import MovableClock

ADMIN = {"X-API-Key": "admin"}
WWW = "www.example.com"


def leaf(chain: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(chain.encode())


def name_of(chain: str) -> str:
    """How a client names a certificate in `replaces` and in questions about its renewal."""
    return f"{encode_base64url(b'issuer')}.{encode_base64url(encode_der_integer(leaf(chain).serial_number))}"


async def revoke(client: Client, chain: str, *, key: Any = None, **more: Any) -> tuple[int, str]:
    """Revoke for an account, or with the certificate's own key: the status, and the kind of the problem."""
    wanted = {"certificate": der(chain), **more}
    if key is not None:
        client, more = Client(http=client.http, key=AccountKey.from_private_key(key)), {"kid": ""}
    answer, problem = await client.post("revoke-cert", wanted, **({"kid": ""} if key is not None else {}))
    return answer.status_code, str(problem["type"]).rpartition(":")[2] if answer.status_code >= 400 else ""


def valid(house: House, *chains: str) -> list[bool]:
    """What the CA says."""
    return [not house.world.ca.has_revoked(chain) for chain in chains]


def for_api(csr: str) -> str:
    """A CSR as our API takes it."""
    return base64.b64encode(x509.load_der_x509_csr(decode_base64url(csr, "it")).public_bytes(Encoding.PEM)).decode()


async def bearer(house: House, **more: Any) -> dict[str, str]:
    wanted = {"username": "alice", "scope": ["create", "read", "update", "delete"], "duration": "1d", **more}
    answer = await house.http.post("/api/v1/token", json=wanted, headers=ADMIN)
    return {"Authorization": f"Bearer {(await answer.get_json())['token']}"}


async def listed(house: House, headers: Mapping[str, str]) -> list[dict[str, Any]]:
    return list(await (await house.http.get("/api/v1/certificate/metadata", headers=headers)).get_json())


@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize("named", [0, 1, 2])
async def test_only_the_certificate_that_was_named_is_revoked(named: int, by_key: bool) -> None:
    async with open_house() as house:
        client, keys = (
            await house.registered(),
            [generate_private_key(kind) for kind in (KeyType.EC256, KeyType.EC384, KeyType.EC256)],
        )
        made = [(await client.certificate(WWW, csr=csr_for(WWW, key=key)))[1] for key in keys]
        assert await revoke(client, made[named], key=keys[named] if by_key else None) == (200, "")
        assert valid(house, *made) == [number != named for number in range(3)]
        assert await revoke(client, made[named]) == (400, "alreadyRevoked")
        for chain, key in zip(made, keys, strict=True):
            await revoke(client, chain, key=key)
        assert valid(house, *made) == [False] * 3


async def test_of_two_cas_that_number_certificates_alike_the_right_one_is_asked() -> None:
    async with open_house(fallback={"other": (other := MemoryCa())}) as house:
        house.world.ca.next_serial = other.next_serial = lambda: 3
        client = await house.registered()
        _, first = await client.certificate(WWW)
        await client.certificate("mail.example.com", issuer="other")
        assert await revoke(client, first) == (200, "")
        assert (valid(house, first), other.revoked) == ([False], [])


async def test_once_a_host_has_revoked_its_certificate_that_of_another_host_is_the_current_one() -> None:
    async with open_house() as house:
        client, headers = await house.registered(), await bearer(house)
        _, here = await client.certificate(WWW)
        _, there = await client.certificate(WWW)  # the same account, and another key
        assert await revoke(client, there, reason=5) == (200, "")
        (left,) = await listed(house, headers)
        assert int(left["serial"], 16) == leaf(here).serial_number
        assert (await house.http.get(f"/acme/renewal-info/{compute_ari_certificate_id(here)}")).status_code == 200
        assert await revoke(client, here, reason=5) == (200, "")
        assert await listed(house, headers) == []


@pytest.mark.parametrize("says_so", [False, True])
async def test_what_a_client_has_replaced_does_not_come_back(says_so: bool) -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        house.world.ca.now = clock.now
        client, headers = await house.registered(), await bearer(house, duration="90d")
        _, old = await client.certificate(WWW)
        clock.at += timedelta(days=0 if says_so else 60)
        _, new = await client.certificate(WWW, **({"replaces": name_of(old)} if says_so else {}))
        assert await revoke(client, new) == (200, "")
        assert (await listed(house, headers), valid(house, old, new)) == ([], [True, False])
        clock.at += timedelta(days=8)
        house.acme.orders.remove_expired_orders()
        assert await revoke(client, old) == (200, "")


async def test_others_revoke_only_what_they_may_delete() -> None:
    async with open_house() as house:
        _, chain = await (await house.registered()).certificate(WWW)
        assert await revoke(await house.registered(username="bob"), chain) == (403, "unauthorized")
        assert await revoke(await house.registered(scope=(Scope.CREATE,)), chain) == (403, "unauthorized")
        assert await revoke(Client(http=house.http), chain, key=generate_private_key(KeyType.EC256)) == (
            403,
            "unauthorized",
        )
        assert valid(house, chain) == [True]
        assert await revoke(await house.registered(), chain) == (200, "")


@pytest.mark.parametrize("later", [timedelta(), timedelta(days=10)])
@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize("gone", ["deleted", "more names", "other names", "twelve renewals"])
async def test_a_valid_certificate_can_be_revoked_whatever_became_of_its_record(
    gone: str, by_key: bool, later: timedelta
) -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client, headers, key = (
            await house.registered(),
            await bearer(house, duration="90d"),
            generate_private_key(KeyType.EC256),
        )
        _, chain = await client.certificate(WWW, csr=csr_for(WWW, key=key))
        if gone == "deleted":
            ((_, one),) = house.world.state.certificates.items()
            assert (await house.http.delete(f"/api/v1/certificate/{one.name}", headers=headers)).status_code == 204
        elif gone == "twelve renewals":
            for _ in range(12):
                await client.certificate(WWW)
        else:
            names = [WWW, "a.example.com"] if gone == "more names" else ["b.example.com"]
            await client.certificate(*names, replaces=name_of(chain))
            assert len(house.world.state.certificates) == (1 if WWW in names else 2)
        clock.at += later
        house.acme.orders.remove_expired_orders()
        assert await revoke(client, chain, key=key if by_key else None, reason=1) == (200, "")
        assert len(house.world.ca.revoked) == 1
        assert valid(house, chain) == [False]


async def test_already_revoked_is_said_of_what_the_ca_says_it_of() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client, headers = await house.registered(), await bearer(house)
        _, by_owner = await client.certificate(WWW)
        ((_, one),) = house.world.state.certificates.items()
        await house.http.delete(f"/api/v1/certificate/{one.name}?revoke=true", headers=headers)
        assert await revoke(client, by_owner) == (400, "alreadyRevoked")
        _, by_ca = await client.certificate(WWW)
        house.world.ca.revoked.append((by_ca, 1))  # which nobody has told us
        assert await revoke(client, by_ca) == (400, "alreadyRevoked")
        clock.at += timedelta(days=8)
        house.acme.orders.remove_expired_orders()
        assert await revoke(client, by_owner) == (404, "malformed")  # nothing here tells what it was


async def test_everything_is_revoked_beyond_what_storage_keeps() -> None:
    async with open_house() as house:
        headers, wanted = await bearer(house), {"domain": WWW, "issuer": "test"}

        async def made(method: str, path: str = "", **more: Any) -> str:
            call = getattr(house.http, method)
            answer = await (await call(f"/api/v1/certificate{path}", json=wanted | more, headers=headers)).get_json()
            return str(answer["cert"])

        chains = [await made("post"), *[await made("post", "/renew") for _ in range(5)]]
        for number in range(12):
            assert await made("put", labels=f"n={number}") == chains[-1]
        chains += [await made("post", "/renew") for _ in range(7)]
        done = await house.http.delete(f"/api/v1/certificate/test/{WWW}", headers=headers)
        assert done.headers["Still-Valid"].startswith("13 versions are still valid")
        done = await house.http.delete(f"/api/v1/certificate/test/{WWW}?revoke=true", headers=headers)
        assert (done.status_code, "Still-Valid" in done.headers) == (204, False)
        assert valid(house, *chains) == [False] * 13
        assert await house.world.storage.list("certificates/.acme-manager/unrevoked") == []


async def test_an_equal_update_writes_nothing() -> None:
    async with open_house() as house:
        headers, wanted = await bearer(house), {"domain": WWW, "issuer": "test", "labels": "team=web"}
        await house.http.post("/api/v1/certificate", json=wanted, headers=headers)
        key = f"certificates/alice/test/{WWW}"
        before = await house.world.storage.list_versions(key)
        tags = {
            (await house.http.put("/api/v1/certificate", json=wanted, headers=headers)).headers["ETag"] for _ in "12"
        }
        assert (len(tags), await house.world.storage.list_versions(key)) == (1, before)
        await house.http.put("/api/v1/certificate", json={**wanted, "labels": "team=shop"}, headers=headers)
        assert len(await house.world.storage.list_versions(key)) == len(before) + 1


@attrs.frozen(kw_only=True)
class Case:
    """A certificate with a key that somebody else has, and what then helps."""

    made: str  # by whom the key was made
    advice: str


@pytest.mark.parametrize(
    "case",
    [
        Case(made="server", advice="Renew the certificate"),
        Case(made="host", advice="If an agent manages the key, it generates a new key"),
        Case(made="client", advice="Make the ACME client order a new certificate"),
    ],
    ids=lambda case: case.made,
)
async def test_whoever_has_the_key_revokes_its_certificate_and_the_owner_hears_of_it(case: Case) -> None:
    async with open_house() as house:
        services, headers, key = house.world.services, await bearer(house), generate_private_key(KeyType.EC256)
        client, wanted, reader = await house.registered(), {"domain": WWW, "issuer": "test"}, Client(http=house.http)
        if case.made == "client":
            _, old = await client.certificate(WWW)
            _, new = await client.certificate(WWW, csr=csr_for(WWW, key=key))
        else:
            if case.made == "host":
                wanted["csr"] = for_api(csr_for(WWW, key=key))
            made = [
                await house.http.post(f"/api/v1/certificate{path}", json=wanted, headers=headers)
                for path in ("", "/renew")
            ]
            old, new = [(await one.get_json())["cert"] for one in made]
            if case.made == "server":
                key = load_pem_private_key((await made[1].get_json())["private_key"].encode(), None)
        async with run_in_background(lambda: house.world.audit(1)):
            assert await revoke(reader, new, key=key, reason=0) == (200, "")
            (entry, *_) = (await (await house.http.get("/api/v1/audit", headers=headers)).get_json())["entries"]
        assert valid(house, old, new) == [True, False]
        (one,) = await listed(house, headers)
        assert (int(one["serial"], 16), one["revoked_at"]) == (leaf(new).serial_number, 1795521600000)
        told = {name: entry[name] for name in ("action", "actor", "owner", "object")}
        assert told == {
            "action": "certificate.revoke",
            "actor": "holder of the certificate's private key",
            "owner": "alice",
            "object": "alice/" + (one.get("name") or f"test/{WWW}"),
        }
        with services.catalogue.watch_state():
            (problem,) = (await services.catalogue.build_overview(CertificateAccessFilter(owner="alice"))).wrong
            assert problem.condition.code is ConditionCode.REVOKED
            assert problem.condition.advice.startswith(case.advice)
            (trouble,) = services.alerts.compute_alerts(
                await services.alerts.take_snapshot(), lambda owner: owner == "alice"
            ).values()
            assert "revoked" in trouble.title

        # The same key gets no other certificate, and a new one ends the problem.
        if case.made == "client":
            for name in (WWW, "mail.example.com"):
                _, order = await client.order(name)
                answer, refusal = await client.post(order["finalize"], {"csr": csr_for(name, key=key)})
                assert (answer.status_code, "create another key" in refusal["detail"]) == (400, True)
            await client.certificate(WWW)
        elif case.made == "host":
            refused = await house.http.post("/api/v1/certificate/renew", json=wanted, headers=headers)
            assert (refused.status_code, "create a new key on the host" in await refused.get_data(as_text=True)) == (
                400,
                True,
            )
            await house.http.put("/api/v1/certificate", json={**wanted, "csr": for_api(csr_for(WWW))}, headers=headers)
        else:
            await house.http.post("/api/v1/certificate/renew", json=wanted, headers=headers)
        (one,) = await listed(house, headers)
        assert "revoked_at" not in one
        assert house.world.ca.has_revoked(old) is False


async def test_a_compromised_key_gets_no_certificate_whoever_says_so() -> None:
    async with open_house() as house:
        client, key = await house.registered(), generate_private_key(KeyType.EC256)
        _, chain = await client.certificate(WWW, csr=csr_for(WWW, key=key))
        assert await revoke(client, chain, reason=1) == (200, "")
        _, order = await client.order(WWW)
        answer, problem = await client.post(order["finalize"], {"csr": csr_for(WWW, key=key)})
        assert (answer.status_code, problem["type"].rpartition(":")[2]) == (400, "badCSR")
        await client.certificate(WWW)


async def replace_all(house: House, reason: str) -> str:
    wanted = OperationParams(all=True, revoke=True, reason=reason)
    return (await house.world.operations.start_operation(BulkOperationKind.REPLACE, wanted, "a test")).id


async def test_a_bulk_replacement_leaves_alone_what_a_client_may_still_use_and_says_so() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        _, rsa = await client.certificate(WWW)
        _, ecdsa = await client.certificate(WWW)
        clock.at += timedelta(minutes=1)
        operations, id = house.world.operations, await replace_all(house, "superseded")
        with capture_logs() as logs:
            _, new = await client.certificate(WWW, replaces=name_of(ecdsa))
        assert [len(line["serials"]) for line in logs if "serials" in line] == [1]
        assert valid(house, rsa, ecdsa, new) == [True, False, True]
        await operations.mark_finished(id)
        found = await operations.get_progress(operations.get_operation(id))
        assert (found.done, found.failed, found.spared) == (1, 0, 1)
        assert found.summary == "1 of 1 done, 1 with earlier versions that were not revoked"
        (left,) = found.failures
        assert "has not confirmed the replacement" in left.error
        await house.world.removal.revoke_replaced_versions(CertificateId.from_key(left.key))  # people have decided
        assert valid(house, rsa, ecdsa, new) == [False, False, True]


async def test_a_certificate_whose_key_has_leaked_is_revoked_whatever_its_client_says() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        _, rsa = await client.certificate(WWW)
        _, ecdsa = await client.certificate(WWW)
        clock.at += timedelta(minutes=1)
        id = await replace_all(house, "keyCompromise")
        _, new = await client.certificate(WWW)
        assert valid(house, rsa, ecdsa, new) == [True, False, True]
        assert (await house.world.operations.get_progress(house.world.operations.get_operation(id))).spared == 1


async def test_a_bulk_revocation_means_all_of_them() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        made = [(await client.certificate(WWW))[1] for _ in range(12)]
        clock.at += timedelta(minutes=1)
        wanted = OperationParams(all=True)
        await house.world.operations.start_operation(BulkOperationKind.REVOKE, wanted, "a test")
        _, new = await client.certificate(WWW)  # before its turn
        assert valid(house, *made, new) == [False] * 12 + [True]


async def test_after_an_account_was_deactivated_a_certificate_is_revoked_with_its_own_key() -> None:
    """Somebody whose host was taken over may do these in either order."""
    async with open_house() as house:
        client, key = await house.registered(), generate_private_key(KeyType.EC256)
        _, chain = await client.certificate("www.example.com", csr=csr_for("www.example.com", key=key))
        await client.post(client.account, {"status": "deactivated"})
        assert await revoke(client, chain) == (401, "unauthorized")
        assert valid(house, chain) == [True]
        assert await revoke(client, chain, key=key) == (200, "")
        assert valid(house, chain) == [False]


async def test_a_forged_certificate_with_the_serial_number_of_a_real_one_revokes_nothing() -> None:
    """Whoever sees a certificate knows its number and names, and can sign another one like it."""
    async with open_house() as house:
        client, key = await house.registered(), generate_private_key(KeyType.EC256)
        _, old = await client.certificate(WWW)
        _, new = await client.certificate(WWW)
        for chain in (old, new):
            real = leaf(chain)
            builder = x509.CertificateBuilder(
                issuer_name=real.issuer,
                subject_name=real.subject,
                public_key=key.public_key(),
                serial_number=real.serial_number,
                not_valid_before=real.not_valid_before_utc,
                not_valid_after=real.not_valid_after_utc,
                extensions=list(real.extensions),
            )
            forged = builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
            assert await revoke(client, forged, key=key) == (404, "malformed")
            assert await revoke(await house.registered(username="bob"), forged) == (404, "malformed")
        assert valid(house, old, new) == [True, True]
