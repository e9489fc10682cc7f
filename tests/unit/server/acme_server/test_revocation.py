"""Tests which certificates the CA revokes for each kind of revocation request.

A certificate may be in use although there is a later one for the same names: on another host, or with another key type.
So certificates that a request does not name stay valid, and a valid certificate is never reported as "already revoked".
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

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import (
    KeyType,
    compute_ari_certificate_id,
    generate_private_key,
)
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.acme_server.jws import decode_base64url
from tests.fakes.ca import MemoryCa
from tests.unit.server.acme_server.harness import AcmeTestServer, Client, csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import (
    Program,
    ari_id_of,
    bearer,
    leaf,
    list_validity_at_ca,
    problem_type,
    replace_all,
    revoke,
)
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts

pytestmark = pytest.mark.exhaustive

WWW = "www.example.com"


def for_api(csr: str) -> str:
    """Convert an ACME CSR into the format of the REST API."""
    return base64.b64encode(x509.load_der_x509_csr(decode_base64url(csr, "it")).public_bytes(Encoding.PEM)).decode()


async def listed(server: AcmeTestServer, headers: Mapping[str, str]) -> list[dict[str, Any]]:
    return list(await (await server.http.get("/api/v1/certificate/metadata", headers=headers)).get_json())


@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize("named", [0, 1, 2])
async def test_only_the_certificate_that_was_named_is_revoked(named: int, by_key: bool) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        keys = [generate_private_key(kind) for kind in (KeyType.EC256, KeyType.EC384, KeyType.EC256)]
        chains = [(await client.certificate(WWW, csr=csr_for(WWW, key=key)))[1] for key in keys]
        assert await revoke(client, chains[named], key=keys[named] if by_key else None) == (200, "")
        assert list_validity_at_ca(server, *chains) == [number != named for number in range(3)]
        assert await revoke(client, chains[named]) == (400, "alreadyRevoked")
        for chain, key in zip(chains, keys, strict=True):
            await revoke(client, chain, key=key)
        assert list_validity_at_ca(server, *chains) == [False] * 3


async def test_same_serial_at_two_cas_is_revoked_at_the_right_ca() -> None:
    async with open_acme_test_server(fallback={"other": (other := MemoryCa())}) as server:
        server.harness.ca.next_serial = other.next_serial = lambda: 3
        client = await server.registered()
        _, first = await client.certificate(WWW)
        await client.certificate("mail.example.com", issuer="other")
        assert await revoke(client, first) == (200, "")
        assert (list_validity_at_ca(server, first), other.revoked) == ([False], [])


async def test_revoking_current_certificate_promotes_other_hosts_certificate() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        headers = await bearer(server)
        _, first = await client.certificate(WWW)
        _, second = await client.certificate(WWW)  # the same account, and another key
        assert await revoke(client, second, reason=5) == (200, "")
        (remaining,) = await listed(server, headers)
        assert int(remaining["serial"], 16) == leaf(first).serial_number
        assert (await server.http.get(f"/acme/renewal-info/{compute_ari_certificate_id(first)}")).status_code == 200
        assert await revoke(client, first, reason=5) == (200, "")
        assert await listed(server, headers) == []


@pytest.mark.parametrize("with_replaces", [False, True])
async def test_replaced_certificate_is_not_promoted_after_revocation(with_replaces: bool) -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        server.harness.ca.now = clock.now
        client = await server.registered()
        headers = await bearer(server, duration="90d")
        _, old = await client.certificate(WWW)
        clock.at += timedelta(days=0 if with_replaces else 60)
        _, new = await client.certificate(WWW, **({"replaces": ari_id_of(old)} if with_replaces else {}))
        assert await revoke(client, new) == (200, "")
        assert (await listed(server, headers), list_validity_at_ca(server, old, new)) == ([], [True, False])
        clock.at += timedelta(days=8)
        server.acme.orders.remove_expired_orders()
        assert await revoke(client, old) == (200, "")


async def test_other_accounts_need_delete_permission_to_revoke() -> None:
    async with open_acme_test_server() as server:
        _, chain = await (await server.registered()).certificate(WWW)
        assert await revoke(await server.registered(username="bob"), chain) == (403, "unauthorized")
        assert await revoke(await server.registered(scope=(Scope.CREATE,)), chain) == (403, "unauthorized")
        assert await revoke(Client(http=server.http), chain, key=generate_private_key(KeyType.EC256)) == (
            403,
            "unauthorized",
        )
        assert list_validity_at_ca(server, chain) == [True]
        assert await revoke(await server.registered(), chain) == (200, "")


@pytest.mark.parametrize("later", [timedelta(), timedelta(days=10)])
@pytest.mark.parametrize("by_key", [False, True])
@pytest.mark.parametrize("record_change", ["deleted", "more names", "other names", "twelve renewals"])
async def test_a_valid_certificate_can_be_revoked_whatever_became_of_its_record(
    record_change: str, by_key: bool, later: timedelta
) -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        headers = await bearer(server, duration="90d")
        key = generate_private_key(KeyType.EC256)
        _, chain = await client.certificate(WWW, csr=csr_for(WWW, key=key))
        if record_change == "deleted":
            ((_, record),) = server.harness.state.certificates.items()
            assert (await server.http.delete(f"/api/v1/certificate/{record.name}", headers=headers)).status_code == 204
        elif record_change == "twelve renewals":
            for number in range(12):
                client.http = Program(server.http, host=f"192.0.2.{number}")  # a single host would be in a loop
                await client.certificate(WWW)
        else:
            names = [WWW, "a.example.com"] if record_change == "more names" else ["b.example.com"]
            await client.certificate(*names, replaces=ari_id_of(chain))
            assert len(server.harness.state.certificates) == (1 if WWW in names else 2)
        clock.at += later
        server.acme.orders.remove_expired_orders()
        assert await revoke(client, chain, key=key if by_key else None, reason=1) == (200, "")
        assert len(server.harness.ca.revoked) == 1
        assert list_validity_at_ca(server, chain) == [False]


async def test_already_revoked_follows_the_ca() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        headers = await bearer(server)
        _, by_owner = await client.certificate(WWW)
        ((_, record),) = server.harness.state.certificates.items()
        await server.http.delete(f"/api/v1/certificate/{record.name}?revoke=true", headers=headers)
        assert await revoke(client, by_owner) == (400, "alreadyRevoked")
        _, by_ca = await client.certificate(WWW)
        server.harness.ca.revoked.append((by_ca, 1))  # revoked at the CA without this server's knowledge
        assert await revoke(client, by_ca) == (400, "alreadyRevoked")
        clock.at += timedelta(days=8)
        server.acme.orders.remove_expired_orders()
        assert await revoke(client, by_owner) == (404, "malformed")  # no record of the certificate remains


async def test_revocation_covers_versions_beyond_storage_retention() -> None:
    async with open_acme_test_server() as server:
        headers = await bearer(server)
        payload = {"domain": WWW, "issuer": "test"}

        async def request_chain(method: str, path: str = "", **more: Any) -> str:
            call = getattr(server.http, method)
            response = await (await call(f"/api/v1/certificate{path}", json=payload | more, headers=headers)).get_json()
            return str(response["cert"])

        chains = [await request_chain("post"), *[await request_chain("post", "/renew") for _ in range(5)]]
        for number in range(12):
            assert await request_chain("put", labels=f"n={number}") == chains[-1]
        chains += [await request_chain("post", "/renew") for _ in range(7)]
        done = await server.http.delete(f"/api/v1/certificate/test/{WWW}", headers=headers)
        assert done.headers["Still-Valid"].startswith("13 versions are still valid")
        done = await server.http.delete(f"/api/v1/certificate/test/{WWW}?revoke=true", headers=headers)
        assert (done.status_code, "Still-Valid" in done.headers) == (204, False)
        assert list_validity_at_ca(server, *chains) == [False] * 13
        assert await server.harness.storage.list("certificates/.acme-manager/unrevoked") == []


async def test_an_equal_update_writes_nothing() -> None:
    async with open_acme_test_server() as server:
        headers = await bearer(server)
        payload = {"domain": WWW, "issuer": "test", "labels": "team=web"}
        await server.http.post("/api/v1/certificate", json=payload, headers=headers)
        key = f"certificates/alice/test/{WWW}"
        before = await server.harness.storage.list_versions(key)
        tags = {
            (await server.http.put("/api/v1/certificate", json=payload, headers=headers)).headers["ETag"] for _ in "12"
        }
        assert (len(tags), await server.harness.storage.list_versions(key)) == (1, before)
        await server.http.put("/api/v1/certificate", json={**payload, "labels": "team=shop"}, headers=headers)
        assert len(await server.harness.storage.list_versions(key)) == len(before) + 1


@attrs.frozen(kw_only=True)
class Case:
    """Who generated a compromised key, and the advice that the owner should get."""

    made: str
    advice: str


@pytest.mark.parametrize(
    "case",
    [
        Case(made="server", advice="Renew the certificate"),
        Case(made="host", advice="Unless an agent manages the key"),
        Case(made="client", advice="Make the ACME client order a new certificate"),
    ],
    ids=lambda case: case.made,
)
async def test_key_holder_can_revoke_and_owner_is_alerted(case: Case) -> None:
    async with open_acme_test_server() as server:
        services = server.harness.services
        headers = await bearer(server)
        key = generate_private_key(KeyType.EC256)
        client = await server.registered()
        payload = {"domain": WWW, "issuer": "test"}
        reader = Client(http=server.http)
        if case.made == "client":
            _, old = await client.certificate(WWW)
            _, new = await client.certificate(WWW, csr=csr_for(WWW, key=key))
        else:
            if case.made == "host":
                payload["csr"] = for_api(csr_for(WWW, key=key))
            responses = [
                await server.http.post(f"/api/v1/certificate{path}", json=payload, headers=headers)
                for path in ("", "/renew")
            ]
            old, new = [(await issued.get_json())["cert"] for issued in responses]
            if case.made == "server":
                key = load_pem_private_key((await responses[1].get_json())["private_key"].encode(), None)
        async with run_in_background(lambda: server.harness.audit(1)):
            assert await revoke(reader, new, key=key, reason=0) == (200, "")
            (entry, *_) = (await (await server.http.get("/api/v1/audit", headers=headers)).get_json())["entries"]
        assert list_validity_at_ca(server, old, new) == [True, False]
        (record,) = await listed(server, headers)
        assert (int(record["serial"], 16), record["revoked_at"]) == (leaf(new).serial_number, 1795521600000)
        audited = {name: entry[name] for name in ("action", "actor", "owner", "object")}
        assert audited == {
            "action": "certificate.revoke",
            "actor": "holder of the certificate's private key",
            "owner": "alice",
            "object": "alice/" + (record.get("name") or f"test/{WWW}"),
        }
        (problem,) = (
            await services.monitoring.catalogue.certificates.build_overview(CertificateAccessFilter(owner="alice"))
        ).problems
        assert problem.condition.code is ConditionCode.REVOKED
        assert problem.condition.advice.startswith(case.advice)
        (alert,) = (
            await compute_notified_alerts(services.monitoring.alerts.collector, lambda owner: owner == "alice")
        ).values()
        assert alert.title == f"Revoked: {WWW}"

        # The same key gets no other certificate, and a new one ends the problem.
        if case.made == "client":
            for name in (WWW, "mail.example.com"):
                _, order = await client.order(name)
                response, refusal = await client.post(order["finalize"], {"csr": csr_for(name, key=key)})
                assert (response.status_code, problem_type(refusal)) == (400, "badCSR")
            await client.certificate(WWW)
        elif case.made == "host":
            refused = await server.http.post("/api/v1/certificate/renew", json=payload, headers=headers)
            assert (refused.status_code, "create a new key on the host" in await refused.get_data(as_text=True)) == (
                400,
                True,
            )
            await server.http.put(
                "/api/v1/certificate", json={**payload, "csr": for_api(csr_for(WWW))}, headers=headers
            )
        else:
            await server.http.post("/api/v1/certificate/renew", json=payload, headers=headers)
        (record,) = await listed(server, headers)
        assert "revoked_at" not in record
        assert server.harness.ca.has_revoked(old) is False


async def test_compromised_key_is_rejected_in_new_orders() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        key = generate_private_key(KeyType.EC256)
        _, chain = await client.certificate(WWW, csr=csr_for(WWW, key=key))
        assert await revoke(client, chain, reason=1) == (200, "")
        _, order = await client.order(WWW)
        response, problem = await client.post(order["finalize"], {"csr": csr_for(WWW, key=key)})
        assert (response.status_code, problem["type"].rpartition(":")[2]) == (400, "badCSR")
        await client.certificate(WWW)


async def test_bulk_replacement_spares_and_reports_possibly_used_certificates() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        _, rsa = await client.certificate(WWW)
        _, ecdsa = await client.certificate(WWW)
        clock.at += timedelta(minutes=1)
        operations = server.harness.operations
        id = await replace_all(server, "superseded")
        with capture_logs() as logs:
            _, new = await client.certificate(WWW, replaces=ari_id_of(ecdsa))
        assert [len(line["serials"]) for line in logs if "serials" in line] == [1]
        assert list_validity_at_ca(server, rsa, ecdsa, new) == [True, False, True]
        await operations.mark_finished(id)
        progress = await operations.get_progress(operations.get_operation(id))
        assert (progress.done, progress.failed, progress.spared) == (1, 0, 1)
        assert progress.summary == "1 of 1 done, 1 with earlier versions that were not revoked"
        (remaining,) = progress.failures
        assert "has not confirmed the replacement" in remaining.error
        # An administrator's decision.
        await server.harness.removal.revoke_replaced_versions(CertificateId.from_key(remaining.key))
        assert list_validity_at_ca(server, rsa, ecdsa, new) == [False, False, True]


async def test_key_compromise_revokes_current_certificate_without_replaces() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        _, rsa = await client.certificate(WWW)
        _, ecdsa = await client.certificate(WWW)
        clock.at += timedelta(minutes=1)
        id = await replace_all(server, "keyCompromise")
        _, new = await client.certificate(WWW)
        assert list_validity_at_ca(server, rsa, ecdsa, new) == [True, False, True]
        assert (await server.harness.operations.get_progress(server.harness.operations.get_operation(id))).spared == 1


async def test_bulk_revocation_revokes_all_versions() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        chains = []
        for number in range(12):
            client.http = Program(server.http, host=f"192.0.2.{number}")
            chains.append((await client.certificate(WWW))[1])
        clock.at += timedelta(minutes=1)
        payload = OperationParams(all=True)
        await server.harness.operations.start_operation(BulkOperationKind.REVOKE, payload, "a test")
        _, new = await client.certificate(WWW)  # before the operation reaches the certificate
        assert list_validity_at_ca(server, *chains, new) == [False] * 12 + [True]


async def test_after_an_account_was_deactivated_a_certificate_is_revoked_with_its_own_key() -> None:
    """The operator of a compromised host may deactivate and revoke in either order."""
    async with open_acme_test_server() as server:
        client = await server.registered()
        key = generate_private_key(KeyType.EC256)
        _, chain = await client.certificate("www.example.com", csr=csr_for("www.example.com", key=key))
        await client.post(client.account, {"status": "deactivated"})
        assert await revoke(client, chain) == (401, "unauthorized")
        assert list_validity_at_ca(server, chain) == [True]
        assert await revoke(client, chain, key=key) == (200, "")
        assert list_validity_at_ca(server, chain) == [False]


async def test_a_forged_certificate_with_the_serial_number_of_a_real_one_revokes_nothing() -> None:
    """Anyone who sees a certificate knows its serial number and names, and can sign a lookalike."""
    async with open_acme_test_server() as server:
        client = await server.registered()
        key = generate_private_key(KeyType.EC256)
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
            assert await revoke(await server.registered(username="bob"), forged) == (404, "malformed")
        assert list_validity_at_ca(server, old, new) == [True, True]
