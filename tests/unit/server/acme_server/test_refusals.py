"""Tests that rejected requests get a helpful error and leave no state behind."""

from __future__ import annotations

import base64
import ipaddress
import json
from contextlib import nullcontext
from datetime import timedelta

import attrs
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from acme_manager.common.config.model import AcmeServerConfig, CommonConfig
from acme_manager.common.errors import AcmeDirectoryUnavailable, AcmeProblemDocument, BudgetSpent, IssuerRateLimited
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, parse_csr
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.limits.ca_rate_limits import TokenBucketLimit
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.acme_server.jws import NONCE_LIFETIME_SECONDS, ReplayNonceManager
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.http_server.listener.capacity import ConnectionLimits
from acme_manager.server.issuance.jws import AccountKey
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.support.old_csr import old_csr
from tests.unit.server.acme_server.harness import (
    URL,
    AcmeTestServer,
    Client,
    csr_for,
    der,
    key_change,
    open_acme_test_server,
)
from tests.unit.server.acme_server.helpers import problem_type
from tests.unit.server.services.harness import ALICE, certificate_params, preflight, with_limits
from tests.unit.server.services.limits.nodes import record_issuance


async def test_error_names_the_identifier_that_token_may_not_request() -> None:
    async with open_acme_test_server() as server:
        response, problem = await (await server.registered()).order("www.example.com", "www.example.org")
        assert (response.status_code, problem_type(problem)) == (403, "rejectedIdentifier")
        assert "may not request www.example.org" in problem["detail"]
        assert "allowed names: *.example.com, example.com" in problem["detail"]
        assert f"(request {response.headers['X-Request-ID']})" in problem["detail"]
        assert [subproblem["identifier"]["value"] for subproblem in problem["subproblems"]] == ["www.example.org"]
        assert "Replay-Nonce" in response.headers


@pytest.mark.exhaustive
async def test_order_for_a_protected_name_succeeds_after_approval() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        teams = server.harness.services.access.teams
        await teams.save_team("security", Team(protected_names=("pay.example.com",), contact="security@example.com"))
        response, problem = await client.order("pay.example.com")
        assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
        assert "pending approval: pay.example.com is protected by the team 'security' (security@" in problem["detail"]
        approvals = server.harness.services.features.approvals
        (request,) = approvals.list_requests()
        await approvals.approve(request.id, ApprovalParticipant(name="sam", is_admin=True))
        order, _ = await client.certificate("pay.example.com")
        assert order["status"] == "valid"
        # Existing certificates stay allowed.
        await teams.save_team("alice", Team(names=("*.shop.example",), max_certificates=1))
        again = await server.registered()  # the client has lost its account
        assert (await again.order("pay.example.com"))[0].status_code == 201
        assert (await again.order("www.example.com"))[0].status_code == 403


@pytest.mark.exhaustive
async def test_weekly_order_limit_does_not_block_renewals() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        await server.harness.services.access.teams.save_team("alice", Team(max_orders_per_week=1))
        await client.certificate("www.example.com")
        await client.certificate("www.example.com")
        response, problem = await client.order("mail.example.com")
        assert (response.status_code, problem_type(problem)) == (429, "rateLimited")


@pytest.mark.exhaustive
async def test_a_csr_of_an_old_certbot_is_accepted() -> None:
    csr = encode_base64url(old_csr("www.example.com"))
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        _, order = await client.post(order["finalize"], {"csr": csr})
        assert order["status"] == "valid"


@pytest.mark.exhaustive
async def test_revoking_token_disables_its_accounts_immediately() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        order, _ = await client.certificate("www.example.com")
        (token,) = server.harness.tokens.list_tokens()
        await server.harness.tokens.revoke_token(token.id)
        before = dict(server.harness.cluster.items("acme-account/"))
        for url, payload in (
            ("new-order", {"identifiers": [{"type": "dns", "value": "a.example.com"}]}),
            (order["certificate"], None),
            (client.account, {"contact": ["mailto:b@example.com"]}),
            (client.account, {"status": "deactivated"}),
            ("key-change", key_change(client, AccountKey.from_private_key(generate_private_key(KeyType.EC256)))),
        ):
            response, problem = await client.post(url, payload)
            assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
            assert "was revoked" in problem["detail"]
        assert dict(server.harness.cluster.items("acme-account/")) == before


async def test_a_certificate_is_not_handed_out_if_its_token_is_revoked_meanwhile() -> None:
    async def revoke(step: str) -> None:
        if step == "validate":
            await server.harness.tokens.revoke_token(server.harness.tokens.list_tokens()[0].id)

    async with open_acme_test_server(before=revoke) as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        _, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        response, problem = await client.post(order["certificate"])
        assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
        assert len(server.harness.state.certificates) == 1


@pytest.mark.exhaustive
async def test_unavailable_ca_rejects_order_unless_there_is_a_fallback() -> None:
    async def fail_unavailable(_step: str) -> None:
        raise AcmeDirectoryUnavailable("the CA does not answer")

    for fallback in ({}, {"second": MemoryCa()}):
        async with open_acme_test_server(before=fail_unavailable, fallback=fallback) as server:
            client = await server.registered()
            server.harness.issuer_health.record_check("test", AcmeDirectoryUnavailable("the CA does not answer"))
            if fallback:
                await client.certificate("www.example.com")
            else:
                response, problem = await client.order("www.example.com")
                assert (response.status_code, problem_type(problem), response.headers["Retry-After"]) == (
                    503,
                    "serverInternal",
                    "60",
                )
                assert "the CA 'test' is unavailable, try again later: the CA does not answer" in problem["detail"]


@pytest.mark.exhaustive
async def test_renewal_uses_the_issuer_that_certificate_was_moved_to() -> None:
    closed = False

    async def fail_unavailable(_step: str) -> None:
        if closed:
            raise AcmeDirectoryUnavailable("the CA does not answer")

    second = MemoryCa()
    async with open_acme_test_server(before=fail_unavailable, fallback={"second": second}) as server:
        client = await server.registered(issuers=("test",))
        settings = server.harness.services.settings
        alone = attrs.evolve(settings.issuers["test"], fallback=())
        issuers = {**settings.issuers, "test": alone}
        acme = AcmeServerConfig(url=URL)
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers, acme_server=acme))
        await client.certificate("www.example.com")
        closed = True
        server.harness.issuer_health.record_check("test", AcmeDirectoryUnavailable("the CA does not answer"))
        await server.harness.operations.start_operation(
            BulkOperationKind.MOVE, OperationParams(all=True, to="second", allow_in_use=True), "a test"
        )
        for _ in range(2):
            await client.certificate("www.example.com")
        assert len(second.placed) == 2


@pytest.mark.exhaustive
async def test_renewal_keeps_its_issuer_when_default_issuer_changes() -> None:
    second = MemoryCa()
    async with open_acme_test_server(fallback={"second": second}) as server:
        client = await server.registered()
        settings = server.harness.services.settings
        for names in (("test", "second"), ("second", "test")):
            issuers = {name: settings.issuers[name] for name in names}
            acme = AcmeServerConfig(url=URL)
            settings.apply_config(attrs.evolve(settings.config, issuers=issuers, acme_server=acme))
            await client.certificate("www.example.com")
        assert (len(server.harness.ca.placed), len(second.placed)) == (2, 0)
        _, order = await client.order("new.example.com")
        assert server.acme.orders.get(order["finalize"].split("/")[-2]).issuer == "second"


async def test_ca_rate_limit_is_reported_on_new_order() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        names = [parse_identifier("www.example.com")]
        ca_problem = AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", "too many certificates")
        server.harness.budgets.record_failure(
            "test", names, IssuerRateLimited("too many", ca_problem, retry_after=7200)
        )
        response, problem = await client.order("www.example.com")
        assert (response.status_code, problem_type(problem), response.headers["Retry-After"]) == (
            429,
            "rateLimited",
            "7200",
        )
        assert "would exceed a rate limit of the CA 'test'" in problem["detail"]


@pytest.mark.exhaustive
async def test_renewal_in_ari_window_is_exempt_from_rate_limits() -> None:
    async with open_acme_test_server() as server:
        state = server.harness.state
        budgets = server.harness.budgets
        with_limits(server.harness.base.context.settings, "letsencrypt")
        client = await server.registered()
        await client.certificate("www.example.com")
        www = PlannedOrder(identifiers=(parse_identifier("www.example.com"),))
        while not budgets.forecast_delay("test", www)[0]:
            record_issuance(budgets, "test", www)
        await client.certificate("www.example.com")  # a preset refuses no order
        configured = TokenBucketLimit(5, 7 * 86400)
        with_limits(server.harness.base.context.settings, "letsencrypt", certificates_per_set=configured)
        assert (await client.order("www.example.com"))[0].status_code == 429
        ((key, present),) = state.certificates.items()
        now = budgets.now()
        window = AriRenewalWindow(start=now, end=now + timedelta(days=1))
        state.publish_renewal_state(key, RenewalState(leaf=present.fingerprint, ari=window))
        assert (await client.order("www.example.com"))[0].status_code == 201


async def test_a_token_that_may_only_read_orders_nothing() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        tokens = server.harness.state.tokens
        ((id, token),) = tokens.items()
        tokens.put(id, attrs.evolve(token, scope=(Scope.READ,)))
        response, problem = await client.order("www.example.com")
        assert (response.status_code, problem["detail"].partition(" (")[0]) == (
            403,
            "the token of this ACME account lacks the scope 'create': ask an administrator to add the scope",
        )


async def test_eab_credentials_need_token_with_domains_and_end_with_its_secret() -> None:
    async with open_acme_test_server() as server:
        unlimited = await server.token(domains=())
        refused = await server.http.post(f"/api/v1/token/{unlimited.id}/acme-key", headers={"X-API-Key": "admin"})
        assert (refused.status_code, "domains" in await refused.get_data(as_text=True)) == (400, True)
        reading = await server.token(scope=(Scope.READ,))
        refused = await server.http.post(f"/api/v1/token/{reading.id}/acme-key", headers={"X-API-Key": "admin"})
        assert (refused.status_code, "scope 'create'" in await refused.get_data(as_text=True)) == (400, True)

        token = await server.token()
        eab = await server.eab(token)
        assert await server.eab(token) == eab
        params = {"id": token.id, "username": "alice", "scope": ["create"], "domains": ["*.example.com"]}
        await server.http.put("/api/v1/token", json=params, headers={"X-API-Key": "admin"})
        response, problem = await server.client().register(eab)
        assert (response.status_code, problem_type(problem)) == (403, "unauthorized")
        assert "get new EAB credentials" in problem["detail"]


async def test_token_holder_gets_only_own_eab_credentials() -> None:
    async with open_acme_test_server() as server:
        mine = await server.token()
        other = await server.token("bob")
        bearer = await server.http.put(
            "/api/v1/token",
            json={"id": mine.id, "username": "alice", "scope": ["create"], "domains": ["*.example.com"]},
            headers={"X-API-Key": "admin"},
        )
        headers = {"Authorization": f"Bearer {(await bearer.get_json())['token']}"}
        assert (await server.http.post("/api/v1/token/self/acme-key", headers=headers)).status_code == 200
        assert (await server.http.post(f"/api/v1/token/{other.id}/acme-key", headers=headers)).status_code == 404
        assert (await server.http.post(f"/api/v1/token/{mine.id}/acme-key")).status_code == 401


async def test_per_owner_request_limit_applies_to_acme_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        ConnectionLimits,
        "for_current_process",
        lambda: ConnectionLimits(max_connections=1, spare_connections=0, max_requests=1, max_requests_per_owner=0),
    )
    async with open_acme_test_server() as server:
        client = await server.registered()
        response, problem = await client.order("www.example.com")
        assert (response.status_code, problem_type(problem), response.headers["Retry-After"]) == (
            503,
            "serverInternal",
            "10",
        )


async def test_new_account_requires_eab() -> None:
    async with open_acme_test_server() as server:
        client = server.client()
        response, problem = await client.post("new-account", {}, kid="")
        assert (response.status_code, problem_type(problem)) == (403, "externalAccountRequired")
        # Also served on the ACME listener.
        manual_path = next(word for word in problem["detail"].split() if word.startswith("/"))
        assert b"## Get EAB credentials" in await (await server.http.get(manual_path)).get_data(as_text=False)
        response, problem = await client.post("new-account", {"onlyReturnExisting": True}, kid="")
        assert (response.status_code, problem_type(problem)) == (400, "accountDoesNotExist")
        eab = await server.eab(await server.token())
        response, problem = await client.register({**eab, "hmac_key": encode_base64url(bytes(32))})
        assert (response.status_code, problem_type(problem)) == (403, "unauthorized")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("changes", "status", "type"),
    [
        ({"nonce": "bm9uY2U"}, 400, "badNonce"),
        ({"signed_url": f"{URL}/acme/new-account"}, 401, "unauthorized"),
        ({"signed_url": "https://elsewhere.test/acme/new-order"}, 401, "unauthorized"),
        ({"kid": f"{URL}/acme/account/{43 * 'a'}"}, 400, "accountDoesNotExist"),
        ({"kid": ""}, 400, "malformed"),
    ],
)
async def test_misdirected_requests_are_refused(changes: dict[str, str], status: int, type: str) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        response, problem = await client.post("new-order", {"identifiers": []}, **changes)
        assert (response.status_code, problem_type(problem)) == (status, type)
        if type == "badNonce":  # acme.sh looks for these words
            assert "JWS has an invalid anti-replay nonce" in problem["detail"]
        assert server.acme.orders.list_account_orders(client.account.rpartition("/")[2]) == []


async def repeated(server: AcmeTestServer) -> tuple[Client, bytes]:
    client = await server.registered()
    body = client.key.sign_jws(f"{URL}/acme/new-order", b"{}", nonce=await client.nonce(), kid=client.account)
    return client, body


async def test_replayed_request_is_rejected() -> None:
    async with open_acme_test_server() as server:
        client, body = await repeated(server)
        assert problem_type((await client.send("/acme/new-order", body))[1]) == "malformed"  # it has no names
        assert problem_type((await client.send("/acme/new-order", body))[1]) == "badNonce"


@pytest.mark.exhaustive
@pytest.mark.parametrize("alg", ["none", "HS256", "RS256", 5, None])
async def test_invalid_signature_algorithm_is_rejected(alg: object) -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        header = {"alg": alg, "kid": client.account, "nonce": await client.nonce(), "url": f"{URL}/acme/new-order"}
        jws = {
            "protected": encode_base64url(json.dumps(header).encode()),
            "payload": encode_base64url(b"{}"),
            "signature": "",
        }
        response, problem = await client.send("/acme/new-order", json.dumps(jws).encode())
        assert (response.status_code, problem_type(problem)) == (
            400,
            "malformed" if alg == "RS256" else "badSignatureAlgorithm",
        )


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"{",
        b'{"protected": 1}',
        b'{"protected":"e30","payload":"","signatures":[]}',
        b"[" * 20000,
        b"x" * 70000,
    ],
)
async def test_invalid_jws_body_is_malformed(body: bytes) -> None:
    async with open_acme_test_server() as server:
        response, problem = await server.client().send("/acme/new-order", body)
        assert (response.status_code, problem_type(problem)) == (413 if len(body) > 65536 else 400, "malformed")


async def test_a_csr_must_have_the_names_of_its_order() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, order = await client.order("www.example.com")
        for csr in (csr_for("other.example.com"), "AAAA", None):
            response, problem = await client.post(order["finalize"], {"csr": csr})
            assert response.status_code == 400
            assert problem_type(problem) in {"badCSR", "malformed"}
        assert not server.harness.ca.placed


async def test_a_key_that_the_ca_is_known_to_refuse_is_refused_with_its_csr() -> None:
    async with open_acme_test_server() as server:
        server.harness.ca.said = IssuerMetadata(caa_identities=("letsencrypt.org",))
        client = await server.registered()
        _, order = await client.order("www.example.com")
        unsupported_csr = csr_for("www.example.com", key=ec.generate_private_key(ec.SECP521R1()))
        response, problem = await client.post(order["finalize"], {"csr": unsupported_csr})
        assert (response.status_code, problem_type(problem)) == (400, "badCSR")
        assert "does not accept keys of type ECDSA-521. Use one of: ECDSA-256" in problem["detail"]
        _, order = await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        assert order["status"] == "valid"


@pytest.mark.parametrize(("ca", "refused"), [("letsencrypt.org", True), ("ca.house.test", False)])
async def test_an_address_as_common_name_is_refused_before_the_ca_does_so(ca: str, refused: bool) -> None:
    """uacme, and some versions of lego, dehydrated and nginx, send such a CSR."""
    address = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("192.0.2.1"))])
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "192.0.2.1")])
    request = x509.CertificateSigningRequestBuilder(subject).add_extension(address, critical=False)
    pem = request.sign(generate_private_key(KeyType.EC256), hashes.SHA256()).public_bytes(Encoding.PEM)
    csr = base64.b64encode(pem).decode()
    async with open_acme_test_server() as server:
        server.harness.ca.said = IssuerMetadata(caa_identities=(ca,))
        with pytest.raises(AcmeProblem, match="an IP address as the common name") if refused else nullcontext():
            await server.acme.order_service.check_ca_accepts_csr("test", parse_csr(csr))
        results = await preflight(server.harness).check_request(ALICE, certificate_params(domain="192.0.2.1", csr=csr))
        assert (
            any(result.ok is False and "common name" in result.detail for result in results if result.check == "key")
            is refused
        )


async def test_order_forbidden_by_caa_is_rejected_early() -> None:
    records = {"example.com CAA": ['0 issue "other.test"'], "free.example.com CAA": ['0 issue "ca.test"']}
    ca = MemoryCa()
    ca.said = IssuerMetadata(caa_identities=("ca.test",))
    async with open_acme_test_server(ca=ca, lookup=MemoryLookup(records)) as server:
        client = await server.registered()
        response, problem = await client.order("free.example.com", "www.example.com")
        assert (response.status_code, problem_type(problem)) == (403, "caa")
        assert 'www.example.com: CAA 0 issue "other.test" at example.com is for a different CA' in problem["detail"]
        await client.certificate("free.example.com")


@pytest.mark.exhaustive
async def test_own_order_limit_applies_unless_certificate_was_never_fetched() -> None:
    async with open_acme_test_server(common=CommonConfig(rate_limit_enabled=True)) as server:
        client = await server.registered()
        await client.certificate("www.example.com")
        await client.certificate("other.example.com")
        assert (await client.order("www.example.com"))[0].status_code == 201  # no download has been recorded yet
        await server.harness.services.activity.fetches.flush()
        response, problem = await client.order("www.example.com")
        assert (response.status_code, problem_type(problem), response.headers["Retry-After"]) == (
            429,
            "rateLimited",
            "3600",
        )
        assert "this server's own order limit" in problem["detail"]


async def test_order_waits_for_short_rate_limit(autojump_clock: object) -> None:
    attempt_times = []

    async def busy(step: str) -> None:
        if step != "order":
            return
        attempt_times.append(trio.current_time())
        if len(attempt_times) == 1:
            raise BudgetSpent("the limit is used up", retry_after=15.0)

    async with open_acme_test_server(before=busy) as server:
        await (await server.registered()).certificate("www.example.com")
    refused_at, retried_at = attempt_times
    assert retried_at >= refused_at + 15.0


async def test_disabled_acme_server_returns_404_naming_the_setting() -> None:
    async with open_acme_test_server() as server:
        token = await server.token()
        settings = server.harness.services.settings
        settings.apply_config(attrs.evolve(settings.config, acme_server=AcmeServerConfig()))
        key = await server.http.post(f"/api/v1/token/{token.id}/acme-key", headers={"X-API-Key": "admin"})
        for response in (await server.http.get("/acme/directory"), key):
            assert (response.status_code, "acme_server.url" in (await response.get_json())["detail"]) == (404, True)


def test_nonces_are_good_on_every_node_for_an_hour() -> None:
    this_node = ReplayNonceManager(b"k" * 32)
    other_node = ReplayNonceManager(b"k" * 32)
    nonce = this_node.issue_nonce(1000)
    assert other_node.consume_nonce(nonce, 1000)
    assert not other_node.consume_nonce(nonce, 1001)
    assert this_node.consume_nonce(nonce, 1000 + NONCE_LIFETIME_SECONDS - 1)
    assert not this_node.consume_nonce(this_node.issue_nonce(1000), 1001 + NONCE_LIFETIME_SECONDS)
    assert not ReplayNonceManager(b"x" * 32).consume_nonce(this_node.issue_nonce(1000), 1000)
    assert not this_node.consume_nonce("", 1000)


def test_a_used_nonce_is_remembered_as_long_as_it_is_fresh() -> None:
    nonces = ReplayNonceManager(b"k" * 32)
    nonces.consume_nonce(nonces.issue_nonce(10_000), 10_000)  # the first rotation
    late = nonces.issue_nonce(10_000 + NONCE_LIFETIME_SECONDS)
    assert nonces.consume_nonce(late, 10_000 + NONCE_LIFETIME_SECONDS)
    # The second rotation.
    assert nonces.consume_nonce(nonces.issue_nonce(10_001 + NONCE_LIFETIME_SECONDS), 10_001 + NONCE_LIFETIME_SECONDS)
    assert not nonces.consume_nonce(late, 10_002 + NONCE_LIFETIME_SECONDS)


async def test_a_short_rsa_key_is_refused() -> None:
    async with open_acme_test_server() as server:
        client = Client(http=server.http, key=AccountKey.from_private_key(rsa.generate_private_key(65537, 1024)))
        response, problem = await client.register(await server.eab(await server.token()))
        assert (response.status_code, problem_type(problem)) == (400, "badPublicKey")


@pytest.mark.exhaustive
async def test_csr_with_account_key_is_rejected() -> None:
    async with open_acme_test_server() as server:
        keys = [generate_private_key(KeyType.EC256), generate_private_key(KeyType.RSA2048)]
        clients = [Client(http=server.http, key=AccountKey.from_private_key(key)) for key in keys]
        for client in clients:
            await client.register(await server.eab(await server.token()))
        for key in keys:
            _, order = await clients[0].order("www.example.com")
            csr = csr_for("www.example.com", key=key)
            response, problem = await clients[0].post(order["finalize"], {"csr": csr})
            assert (response.status_code, problem_type(problem)) == (400, "badCSR")
            assert "the key of an ACME account" in problem["detail"]


@pytest.mark.exhaustive
async def test_csr_with_compromised_key_of_earlier_version_is_rejected() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        key = generate_private_key(KeyType.EC256)
        _, first = await client.certificate("www.example.com", csr=csr_for("www.example.com", key=key))
        await client.certificate("www.example.com")
        response, _ = await client.post("revoke-cert", {"certificate": der(first), "reason": 1})
        assert response.status_code == 200
        _, order = await client.order("www.example.com")
        response, problem = await client.post(order["finalize"], {"csr": csr_for("www.example.com", key=key)})
        assert (response.status_code, problem_type(problem)) == (400, "badCSR")
        assert "keyCompromise" in problem["detail"]


async def test_unknown_paths_and_methods_get_acme_errors() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        for method, path, status in (
            ("GET", "new-order", 405),
            ("GET", "nowhere/at/all", 404),
            ("PUT", "key-change", 405),
        ):
            response = await server.http.open(f"/acme/{path}", method=method)
            assert (response.status_code, problem_type(await response.get_json())) == (status, "malformed")
            assert response.headers["Replay-Nonce"]
        assert (await client.post("new-nonce"))[0].status_code == 204
        response, directory = await client.post("directory")
        assert directory["newOrder"]
        assert "Link" not in response.headers


async def test_invalid_punycode_label_is_rejected() -> None:
    async with open_acme_test_server() as server:
        client = await server.registered()
        assert problem_type((await client.order("xn--99999999999999.example.com"))[1]) == "rejectedIdentifier"
        assert (await client.order("xn--bcher-kva.example.com"))[0].status_code == 201
