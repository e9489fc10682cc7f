"""Tests that each client in client_behaviors.toml shows why an order failed, and recovers from temporary problems."""

from __future__ import annotations

from typing import Any

import attrs
import pytest
import trio

from acme_manager.common import errors
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.acme_server.client_behaviors import UNKNOWN_CLIENT, identify_client, load_client_behaviors
from acme_manager.domain.acme_server.client_guides import load_acme_client_guides
from acme_manager.server.acme_server.clients import CA_METADATA_PREFIX
from acme_manager.server.acme_server.problems import ACME_ERROR_PREFIX, to_acme_problem
from tests.unit.server.acme_server.harness import AcmeTestServer, Client, csr_for, open_acme_test_server
from tests.unit.server.acme_server.helpers import ADMIN, CADDY, Program, problem_type

BEHAVIORS = (*load_client_behaviors(), UNKNOWN_CLIENT)
CERT_MANAGER = "cert-manager-orders/v1.21.1 (linux/amd64) cert-manager/2d0d7f7"
PROFILES = {"tlsserver": "for servers"}


async def register_as(server: AcmeTestServer, user_agent: str) -> Client:
    client = await server.registered()
    client.http = Program(server.http, user_agent)
    return client


async def read_profiles(server: AcmeTestServer, user_agent: str = CERT_MANAGER) -> tuple[int, Any]:
    response = await server.http.get("/acme/directory", headers={"User-Agent": user_agent})
    return response.status_code, (await response.get_json()).get("meta", {}).get("profiles")


def make_ca_unavailable(server: AcmeTestServer) -> None:
    server.harness.services.issuer_health.record_check("test", errors.AcmeDirectoryUnavailable("connection refused"))


def change_issuer(server: AcmeTestServer, **changes: Any) -> None:
    settings = server.harness.services.settings
    issuers = {**settings.issuers, "test": attrs.evolve(settings.issuers["test"], **changes)}
    settings.apply_config(attrs.evolve(settings.config, issuers=issuers))


def test_every_open_source_client_in_the_manual_has_a_behavior() -> None:
    names = tuple(name for behavior in BEHAVIORS for name in (behavior.name, *behavior.used_by))
    missing = [guide.name for guide in load_acme_client_guides() if not guide.name.startswith(names)]
    assert missing == ["FortiGate", "FortiWeb", "Varnish Controller"]


def test_clients_are_identified_by_their_user_agent() -> None:
    assert all(identify_client(behavior.user_agent) is behavior for behavior in BEHAVIORS)
    names_by_header = {
        "Apache/2.4.65 mod_md/2.6.11": "Apache",
        "nginx-acme/0.4.1 nginx/1.29.8": "nginx",
        "CertbotACMEClient/5.8.0 (certbot; Debian) Authenticator/nginx Installer/nginx": "certbot",
        CADDY: "Caddy",
        CERT_MANAGER: "cert-manager",
    }
    assert {header: identify_client(header).name for header in names_by_header} == names_by_header


@pytest.mark.exhaustive
@pytest.mark.parametrize("seconds_until_failure", [0, 50])
async def test_every_client_shows_why_its_order_failed_and_can_order_again(
    autojump_clock: object, seconds_until_failure: int
) -> None:
    async def refuse(step: str) -> None:
        if step == "order":
            await trio.sleep(seconds_until_failure)
            ca_problem = errors.AcmeProblemDocument(f"{ACME_ERROR_PREFIX}rejectedIdentifier")
            raise errors.IssuanceFailed("the CA's reason", ca_problem)

    async with open_acme_test_server(before=refuse, wait=20.0) as server:
        for number, behavior in enumerate(BEHAVIORS):
            client = await register_as(server, behavior.user_agent)
            name = f"host{number}.example.com"
            created, order = await client.order(name)
            order_url = created.headers["Location"]
            response, body = await client.post(order["finalize"], {"csr": csr_for(name)})
            while body["status"] == ("pending" if behavior.abandons_processing_order else "processing"):
                assert "Retry-After" in response.headers
                response, body = await client.post(order_url)

            problem = body.get("error", body) if behavior.shows_order_error else body
            assert "the CA's reason" in problem.get("detail", ""), behavior.name
            assert problem_type(problem) not in behavior.final_error_types, behavior.name

            _, body = await client.post(order_url)
            expects_order = behavior.shows_order_error or behavior.resumes_order_until_invalid
            assert body["status"] == ("invalid" if expects_order else 403), behavior.name


@pytest.mark.exhaustive
async def test_no_client_gives_up_after_a_refused_name_or_a_lost_order(autojump_clock: object) -> None:
    async with open_acme_test_server() as server:
        for behavior in BEHAVIORS:
            client = await register_as(server, behavior.user_agent)
            _, refusal = await client.order("www.example.org")
            _, lost_order = await client.post("order/lost")
            expected = ["unauthorized"] * 2 if behavior.final_error_types else ["rejectedIdentifier", "malformed"]
            assert [problem_type(refusal), problem_type(lost_order)] == expected, behavior.name


@pytest.mark.parametrize(
    "error",
    [
        errors.HookFailed("timeout"),
        errors.ApprovalPending("pending", "a.example", ids=(), new_names=()),
        errors.NameOnHold("restored", "a.example"),
        errors.DnsFailed("timeout"),
        errors.StorageUnavailable("sealed"),
        errors.RateLimited("too many", 60),
    ],
    ids=lambda error: type(error).__name__,
)
def test_temporary_error_has_no_final_type_even_for_an_unidentified_client(error: errors.AcmeManagerError) -> None:
    assert not any(to_acme_problem(error).type in behavior.final_error_types for behavior in BEHAVIORS)


@pytest.mark.exhaustive
async def test_no_client_gives_up_after_a_short_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.acme_server.order_limits._MAX_OPEN_ORDERS_PER_ACCOUNT", 0)
    async with open_acme_test_server() as server:
        for behavior in BEHAVIORS:
            client = await register_as(server, behavior.user_agent)
            response, problem = await client.order("www.example.com")
            assert response.status_code == (503 if behavior.gives_up_on_429 else 429), behavior.name
            assert (problem_type(problem), response.headers["Retry-After"]) == ("rateLimited", "600")


async def test_node_that_lags_behind_asks_the_client_to_retry(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_acme_test_server(serve=False) as server:
        client = await server.registered()
        created, order = await client.order("www.example.com")
        await client.post(order["finalize"], {"csr": csr_for("www.example.com")})
        response, _ = await client.post(f"{created.headers['Location']}/certificate")
        assert response.status_code == 503

        monkeypatch.setattr(server.harness.cluster, "get_leader_name", lambda: None)
        response, problem = await client.post("order/elsewhere")
        assert response.status_code == 503
        assert "can't look up the order" in problem["detail"]


@pytest.mark.exhaustive
async def test_order_without_a_profile_gets_the_default_of_the_issuer() -> None:
    async with open_acme_test_server() as server:
        change_issuer(server, default_profile="tlsserver")
        client = await server.registered()
        await client.certificate("a.example.com")
        await client.certificate("b.example.com", profile="classic")
        assert [request.profile for request in server.harness.ca.requests] == ["tlsserver", "classic"]


async def test_directory_keeps_the_profiles_of_an_unavailable_ca() -> None:
    async with open_acme_test_server() as server:
        server.harness.ca.said = IssuerMetadata(profiles=PROFILES)
        await (await server.registered()).order("www.example.com")
        make_ca_unavailable(server)
        await server.acme.clean_up_expired_records()
        assert server.harness.cluster.items(CA_METADATA_PREFIX)
        assert await read_profiles(server) == (200, PROFILES)

        change_issuer(server, ca_dir_url="https://other-ca.example.com/directory")
        assert await read_profiles(server) == (503, None)


async def test_directory_with_unknown_profiles_is_withheld_from_clients_that_keep_it() -> None:
    async with open_acme_test_server() as server:
        make_ca_unavailable(server)
        for behavior in BEHAVIORS:
            status, _ = await read_profiles(server, behavior.user_agent)
            assert status == (503 if behavior.caches_profiles else 200), behavior.name

        change_issuer(server, fallback=("other",))
        assert await read_profiles(server) == (200, None)


@pytest.mark.exhaustive
async def test_cert_manager_moves_to_another_token_after_its_token_was_revoked() -> None:
    async with open_acme_test_server() as server:
        old_token = await server.token()
        client = Client(http=Program(server.http, CERT_MANAGER))
        await client.register(await server.eab(old_token))
        account_url = client.account
        await server.http.delete(f"/api/v1/token/{old_token.id}", headers=ADMIN)
        assert (await client.order("www.example.com"))[0].status_code == 403

        # cert-manager sends these requests after a change of spec.acme.email.
        await client.register(await server.eab(await server.token()))
        found, _ = await client.post("new-account", {"onlyReturnExisting": True}, kid="")
        updated, _ = await client.post(account_url, {"contact": ["mailto:new@example.com"]})
        assert (found.headers["Location"], updated.status_code) == (account_url, 200)
        await client.certificate("www.example.com")
