"""Revocation and roots in an operator's own PKI engine, in OpenBao or Vault."""

from __future__ import annotations

import json

import attrs
import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.keys import KeyType, build_x509_name, generate_private_key, key_to_pem
from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from scripts.support.markdown_pages import blocks
from tests.fakes.crl_ca import CrlCa
from tests.fakes.hierarchy import make_ca
from tests.integration.issuance.private_ca_nodes import ISSUER_URL, CaNode, ShiftedClock, open_ca_node
from tests.integration.issuance.vault_commands import SET_UP
from tests.integration.site import case
from tests.integration.storage.roles import SHIPPED_POLICY, make_role, set_policy
from tests.support.faults import Answer, fault_proxy
from tests.support.mutual_tls import CLIENT_ISSUER, create_private_ca
from tests.support.servers.openbao import OpenBao, openbao
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.web.browser import administrator

SIGN_AND_REVOKE = """
path "pki/sign/*" { capabilities = ["update"] }
path "pki/revoke" { capabilities = ["update"] }
"""
ROTATE = 'path "pki/crl/rotate" { capabilities = ["read"] }\n'
[ADD_TO_CRL] = (block.text for block in blocks("docs/certificates/own-ca.md") if block.language == "hcl")
SIGN_CRL, MERGE_CRLS = ADD_TO_CRL.strip().splitlines()
DOCUMENTED_POLICY = "\n".join(line for line in SET_UP.splitlines() if line.startswith("path "))
TOO_LARGE = "1 error occurred:\n\t* error storing CRL: put failed due to value being too large; got 1072840 bytes\n\n"
UNKNOWN_SERIAL = 0x0FA0_0003


async def issue_directly(bao: OpenBao, name: str, role: str = "clients", uri: str = "") -> x509.Certificate:
    """Issue a certificate directly from the engine, bypassing the server."""
    csr = x509.CertificateSigningRequestBuilder(build_x509_name(name))
    if uri:
        csr = csr.add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False)
    pem = csr.sign(generate_private_key(KeyType.EC256), SHA256()).public_bytes(Encoding.PEM).decode()
    issued = await bao.api("POST", f"pki/sign/{role}", {"csr": pem})
    return x509.load_pem_x509_certificate(issued["data"]["certificate"].encode())


def assert_refused(answer: httpx.Response, status: int, words: str) -> None:
    assert answer.status_code == status, answer.text
    assert words in answer.json()["detail"]


@pytest.mark.vault
async def test_revocations_are_published_by_every_node_or_fail_with_advice(tmp_path, monkeypatch):
    async with openbao(tmp_path) as bao, fault_proxy(bao.url) as proxy:
        await create_private_ca(bao)
        await set_policy(bao, "pki", SIGN_AND_REVOKE)
        storage = attrs.evolve(await make_role(bao, token_policies=["shipped", "pki"]), url=proxy.url)
        clock = ShiftedClock()
        async with open_ca_node(storage, clock) as leader, open_ca_node(storage, clock) as other, audited(leader.api):
            assert await other.listed_serials() == set()
            with case("the engine does not rebuild its CRL"):
                await unpublished_revocation_fails(bao, leader, other)
            with case("the CRL can't be built"):
                await failed_rebuild_is_an_alert(proxy, leader)
            with case("concurrent revocations"):
                await concurrent_revocations_share_a_rebuild(bao, leader)
            with case("by serial number or PEM"):
                await any_certificate_is_revoked(bao, leader, other)
            with case("an unknown serial number"):
                await unknown_serial_is_added_to_the_crl(bao, leader, other, monkeypatch)
            with case("an agent's CRL"):
                await only_a_signed_crl_restores_revocations(bao, leader)
            with case("records of the last release, and revocations in the engine"):
                await leader_reconciles_engine_and_storage(bao, leader)
            with case("the web UI"):
                await pages_revoke_and_retire(bao, leader, monkeypatch)
            with case("roots"):
                await revoked_roots_leave_the_bundle(bao, other)


async def unpublished_revocation_fails(bao: OpenBao, leader: CaNode, other: CaNode) -> None:
    leaf = (await leader.issue("first"))[0]
    for _ in range(2):  # the second time, the engine reports that it has revoked the certificate
        assert_refused(await leader.revoke_and_delete("first"), 503, """Allow 'read' on "pki/crl/rotate\"""")
    await set_policy(bao, "pki", SIGN_AND_REVOKE + ROTATE)
    assert (await leader.revoke_and_delete("first")).is_success
    assert await other.listed_serials() == {leaf.serial_number}


async def failed_rebuild_is_an_alert(proxy, leader: CaNode) -> None:
    leaf = (await leader.issue("second"))[0]
    private_cas = leader.api.services.features.private_cas
    proxy.plan(
        Answer(status=500, body=json.dumps({"errors": [TOO_LARGE]}).encode()), on="GET /v1/pki/crl/rotate", times=2
    )
    assert_refused(await leader.revoke_and_delete("second"), 503, "value being too large")
    await leader.api.services.health.dependencies.run_probe(private_cas.check_crl_readiness)
    assert leader.api.served("acme_manager_dependency_error", part="crl pki") == 1
    home = await (await administrator(leader.api)).get()
    assert "The CRL of the PKI engine pki needs attention" in home.text
    assert "value being too large" in home.text
    assert await private_cas.check_crl_readiness() == {}
    assert leaf.serial_number in await leader.listed_serials()
    assert (await leader.revoke_and_delete("second")).is_success


async def concurrent_revocations_share_a_rebuild(bao: OpenBao, leader: CaNode) -> None:
    async def crl_number() -> int:
        return parse_crl_bundle((await leader.trust()).json()["revoked"])[0].number

    leaves = [await issue_directly(bao, f"bulk-{number}") for number in range(20)]
    before = await crl_number()
    assert all(await map_concurrently(leader.ca.revoke_certificate, leaves))
    assert await crl_number() - before <= 2 * 3  # a rebuild takes two numbers, one of them for the delta CRL
    assert {leaf.serial_number for leaf in leaves} <= await leader.listed_serials()


async def any_certificate_is_revoked(bao: OpenBao, leader: CaNode, other: CaNode) -> None:
    await bao.api("POST", "pki/roles/unstored", {"allow_any_name": True, "key_type": "any", "no_store": True})
    stored = await issue_directly(bao, "stored")
    unstored = await issue_directly(bao, "unstored", role="unstored")
    serial = f"{stored.serial_number:x}"
    answer = await leader.as_admin("revocations", serial=f"serial={serial.upper()}")
    assert answer.json() == {"serial": serial, "subject": "CN=stored", "already_revoked": False}
    assert (await leader.as_admin("revocations", serial=serial)).json()["already_revoked"]
    assert (await leader.as_admin("revocations", certificate=certificate_to_pem(unstored))).is_success
    assert {stored.serial_number, unstored.serial_number} <= await other.listed_serials()
    logged = [entry["detail"] for entry in await entries(leader.api, "?action=issuer.revoke")]
    assert f"serial {serial} CN=stored" in logged

    root = (await leader.trust()).json()["roots"]
    for body, words in (
        ({}, "either the serial number or the certificate"),
        ({"serial": "xyz"}, "hex digits"),
        ({"serial": "00"}, "hex digits"),
        ({"serial": "f" * 41}, "hex digits"),
        ({"certificate": "text"}, "certificate in PEM"),
        ({"certificate": CrlCa().root}, "not signed by the CA"),
        ({"certificate": root}, "retire its root"),
        ({"certificate": certificate_to_pem(stored) + key_to_pem(generate_private_key(KeyType.EC256))}, "private key"),
    ):
        assert_refused(await leader.as_admin("revocations", **body), 400, words)
    with_token = await leader.client.post(
        f"{ISSUER_URL}/revocations", json={"serial": "01"}, headers=leader.api.token()
    )
    assert with_token.status_code == httpx.codes.UNAUTHORIZED


async def unknown_serial_is_added_to_the_crl(bao: OpenBao, leader: CaNode, other: CaNode, monkeypatch) -> None:
    serial = "0f:a0:00:03"
    assert_refused(await leader.as_admin("revocations", serial=serial), 400, "set 'force'")
    assert_refused(await leader.as_admin("revocations", serial=serial, force=True), 500, "sign-revocation-list")
    await set_policy(bao, "pki", SIGN_AND_REVOKE + ROTATE + SIGN_CRL)
    assert_refused(await leader.as_admin("revocations", serial=serial, force=True), 500, "resign-crls")
    before = await other.listed_serials()
    await set_policy(bao, "pki", SIGN_AND_REVOKE + ROTATE + ADD_TO_CRL)
    assert (await leader.as_admin("revocations", serial=serial, force=True)).is_success
    assert await other.listed_serials() == before | {UNKNOWN_SERIAL}
    served = (await other.trust()).json()
    await leader.ca.records.announce_change()
    assert (await other.trust()).json() == served, "hosts would reload their services for nothing"


async def only_a_signed_crl_restores_revocations(bao: OpenBao, leader: CaNode) -> None:
    async def report(**body) -> httpx.Response:
        host_token = leader.api.token(Scope.READ, issuers=("another",))
        return await leader.client.post(f"{ISSUER_URL}/revocations/restore", json=body, headers=host_token)

    valid = await issue_directly(bao, "valid")
    before = await leader.listed_serials()
    now = leader.api.harness.base.clock.now()
    assert (await report(serials=[f"{valid.serial_number:x}"])).json() == {"droppable": [], "restored": 0}
    forged = CrlCa().crl(now, [valid.serial_number, *range(2**150, 2**150 + 25_000)])  # above the usual limit of 1 MiB
    assert (await report(crl=forged)).raise_for_status().json()["restored"] == 0
    anonymous = await leader.client.post(f"{ISSUER_URL}/revocations/restore", json={"crl": "x"})
    assert anonymous.status_code == httpx.codes.UNAUTHORIZED
    assert_refused(await report(crl="text"), 400, "not a CRL")
    assert_refused(await report(), 400, "either")
    assert await leader.listed_serials() == before
    assert all(entry["status"] >= 400 for entry in await entries(leader.api, "?action=issuer.restore_revocations"))

    lost = [
        {"serial_number": f"{serial:040x}", "revocation_time": now.isoformat()} for serial in (valid.serial_number, 7)
    ]
    request = {"crl_number": 99, "next_update": "1h", "revoked_certs": lost}
    earlier_crl = (await bao.api("POST", "pki/issuer/default/sign-revocation-list", request))["data"]["crl"]
    await set_policy(bao, "pki", SIGN_AND_REVOKE + ROTATE + MERGE_CRLS)
    assert (await report(crl=earlier_crl)).status_code == httpx.codes.INTERNAL_SERVER_ERROR
    assert (
        "lost in a storage restore" in (await leader.api.services.features.private_cas.check_crl_readiness())["crl pki"]
    )
    await set_policy(bao, "pki", SIGN_AND_REVOKE + ROTATE + ADD_TO_CRL)
    assert (await report(crl=earlier_crl)).json()["restored"] == 1
    assert await leader.listed_serials() == before | {valid.serial_number, 7}
    assert await leader.api.services.features.private_cas.check_crl_readiness() == {}
    assert (await report(crl=earlier_crl)).json() == {"droppable": [], "restored": 0}


async def leader_reconciles_engine_and_storage(bao: OpenBao, leader: CaNode) -> None:
    noted = await issue_directly(bao, "noted")
    path = f"certificates/.acme-manager/house-ca-revoked/{noted.serial_number:x}"
    await bao.write(path, {"owner": ".acme-manager", "pem": certificate_to_pem(noted)})
    direct = await issue_directly(bao, "direct")
    await bao.api("POST", "pki/revoke", {"certificate": certificate_to_pem(direct)})
    assert await leader.api.services.features.private_cas.reconcile() == {"revoked again": 1, "copied": 1}
    assert {noted.serial_number, direct.serial_number} <= await leader.listed_serials()
    assert await leader.ca.records.read_revoked_certificate(direct.serial_number) == direct


async def pages_revoke_and_retire(bao: OpenBao, leader: CaNode, monkeypatch) -> None:
    admin = await administrator(leader.api)
    # Its PEM has lines like tokens.
    leaf = await issue_directly(bao, "pasted", uri="spiffe://example.com" + "/ns:a" * 30)
    page = await admin.get(f"private-ca-revoke?issuer={CLIENT_ISSUER}")
    assert "set 'force'" in (await admin.submit(page.form("private-ca"), serial="abcdef")).text
    assert (
        "said=serial-revoked"
        in (await admin.submit(page.form("private-ca"), certificate=certificate_to_pem(leaf))).goes_to
    )
    assert leaf.serial_number in await leader.listed_serials()

    await leader.api.services.access.restore_reviews.complete_review()  # the recovered revocations have opened a review
    in_use, *_ = await leader.issue("in-use")
    [old] = await leader.roots()
    assert_refused(await leader.as_admin("roots"), 409, "root/rotate/internal")
    assert_refused(await leader.as_admin("roots/retire", fingerprint="00"), 404, "no root")
    assert_refused(await leader.as_admin("roots/retire", fingerprint=old["fingerprint"]), 409, "root/replace")
    await bao.api("POST", "pki/root/rotate/internal", {"common_name": "Next", "issuer_name": "next", "key_type": "ec"})
    await bao.api("POST", "pki/root/replace", {"default": "next"})
    assert_refused(await leader.as_admin("roots/retire", fingerprint=old["fingerprint"]), 409, "in-use")
    await a_host_with_an_earlier_version_keeps_the_root(leader, old["fingerprint"], in_use)
    page = await admin.get(f"root-retire?issuer={CLIENT_ISSUER}&fingerprint={old['fingerprint']}")
    assert "On hosts: gate" in page.text
    assert "said=root-retired" in (await admin.submit(page.form("root-retire"), typed="retire", force="on")).goes_to
    assert [root["retired"] for root in await leader.roots()] == [True, False]


async def a_host_with_an_earlier_version_keeps_the_root(leader: CaNode, root: str, leaf: x509.Certificate) -> None:
    async def predict(action: str, **objects) -> dict:
        body = {"action": action, "issuer": CLIENT_ISSUER, **objects}
        answer = await leader.client.post("/api/v1/impact", json=body, headers=ADMIN)
        return answer.raise_for_status().json()["impacts"][0]

    assert "in-use" in (await predict("retire", root=root))["summary"]
    certificate = {"issuer": CLIENT_ISSUER, "domain": "in-use"}
    serial = f"{leaf.serial_number:x}"
    report = {"host": "gate", "certificates": [{**certificate, "serial": serial, "fingerprint": "earlier"}]}
    for path, body in (("report", report), ("renew", certificate)):
        answer = await leader.client.post(f"/api/v1/certificate/{path}", json=body, headers=leader.api.token())
        answer.raise_for_status()
    assert (await predict("retire", root=root))["hosts"] == ["gate"]
    assert (await predict("revoke", serials=[serial]))["hosts"] == ["gate"]
    assert not (await predict("revoke", serials=["1f"]))["in_use"]
    assert_refused(await leader.as_admin("roots/retire", fingerprint=root), 409, "would be refused: gate")


async def revoked_roots_leave_the_bundle(bao: OpenBao, node: CaNode) -> None:
    [root] = x509.load_pem_x509_certificates((await node.trust()).json()["roots"].encode())
    assert root.subject.rfc4514_string() == "CN=Next"
    await bao.api("POST", "pki/issuer/next/revoke")
    assert_refused(await node.trust(), 503, "revoked or retired")

    await bao.api("POST", "sys/mounts/top", {"type": "pki"})
    top = (await bao.api("POST", "top/root/generate/internal", {"common_name": "Top", "key_type": "ec"}))["data"]
    await bao.api("DELETE", "pki/root")
    request = await bao.api("POST", "pki/intermediate/generate/internal", {"common_name": "CA", "key_type": "ec"})
    signed = await bao.api("POST", "top/root/sign-intermediate", {"csr": request["data"]["csr"], "ttl": "1h"})
    await bao.api("POST", "pki/intermediate/set-signed", {"certificate": signed["data"]["certificate"]})
    for path in ("trust", "root.crt"):
        assert_refused(await node.client.get(f"{ISSUER_URL}/{path}"), 503, "pki/issuers/import/cert pem_bundle=")
    imported = await bao.api("POST", "pki/issuers/import/cert", {"pem_bundle": top["certificate"]})
    assert (await node.trust()).json()["roots"].strip() == top["certificate"].strip()
    await set_policy(bao, "pki", DOCUMENTED_POLICY)
    await bao.api("POST", f"pki/issuer/{imported['data']['imported_issuers'][0]}/revoke")
    assert_refused(await node.trust(), 503, "revoked or retired")


@pytest.mark.parametrize(
    "is_current_policy", [pytest.param(True, marks=pytest.mark.vault), False], ids=["current policy", "earliest policy"]
)
async def test_documented_policy_suffices_without_vaults_default_policy(tmp_path, is_current_policy):
    """The earliest documented policy allows no optional reads, which must cause neither alerts nor logins."""
    async with openbao(tmp_path) as bao:
        await create_private_ca(bao)
        leaked = make_ca("Leaked")
        bundle = key_to_pem(leaked.key) + certificate_to_pem(leaked.certificate)
        imported = await bao.api("POST", "pki/issuers/import/bundle", {"pem_bundle": bundle})
        await bao.api("POST", f"pki/issuer/{imported['data']['imported_issuers'][0]}/revoke")
        storage = await make_role(bao, token_policies=["shipped", "pki"], token_no_default_policy=True)
        await set_policy(bao, "shipped", SHIPPED_POLICY.read_text().partition('path "sys/capabilities-self"')[0])
        await set_policy(bao, "pki", DOCUMENTED_POLICY if is_current_policy else SIGN_AND_REVOKE + ROTATE)
        async with open_ca_node(storage, ShiftedClock()) as node:
            [leaf, *_] = await node.issue("client")
            token = await node.vault._login.get_token()
            assert (await node.revoke_and_delete("client")).is_success
            assert await node.listed_serials() >= {leaf.serial_number}
            is_retired = certificate_to_pem(leaked.certificate) not in (await node.trust()).json()["roots"]
            assert is_retired == is_current_policy
            assert bool(await node.ca.engine.read_if_allowed("roles/clients")) == is_current_policy
            assert await node.vault._login.get_token() == token

            await bao.api("POST", "auth/token/revoke", {"token": token})  # also causes a 403
            assert bool(await node.ca.engine.read_if_allowed("roles/clients")) == is_current_policy
            assert await node.vault._client.check_permissions() == {}
