"""Tests host enrollment: a single-use code, valid for an hour, yields a host token for one certificate."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest, StorageDenied, StorageUnavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope, Token, encode_bearer_token, hash_secret, token_from_json
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.storage_upgrade.records.tokens import convert_token
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.hosts.enrollment import HOST, create_enrollment_code, list_visible_domains
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params


async def join(api: Api, code: str, host: str = "web-1", bearer: str = "") -> Any:
    headers = {"Authorization": f"Bearer {bearer}"} if bearer else {}
    response = await api.client.post(HOST, json={"code": code, "host": host}, headers=headers)
    return response.status_code, await response.get_json()


def tokens_of(api: Api, host: str) -> list[Token]:
    return [token for token in api.services.access.tokens.list_tokens() if token.enrolled_host == host]


async def test_audit_log_names_the_enrolling_host() -> None:
    async with open_api() as api, audited(api):
        await api.harness.certificates.request(ALICE, certificate_params(domain="example.com"))
        code = await create_enrollment_code(api)
        await api.client.post(HOST, json={"code": code, "host": "web-0", "trouble": "no nginx"})
        _, enrolled = await join(api, code)
        await join(api, code, host="web-2")
        await join(api, await create_enrollment_code(api), bearer=enrolled["token"])
        (token,) = tokens_of(api, "web-1")
        joins = [entry for entry in await entries(api) if entry["action"] == "host.join"]
        assert sorted((entry["actor"], entry["purpose"], entry["status"]) for entry in joins) == [
            ("enrollment token", "host web-0", 502),
            ("enrollment token", "host web-1", 200),
            ("enrollment token", "host web-2", 409),
            (f"token {token.id}", "host web-1", 200),
        ]


async def test_each_code_grants_host_one_more_certificate() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="*.example.com", dns_challenge="rfc2136")
        )
        for domain in ("www.example.com", "other.example.com"):
            await api.harness.certificates.request(ALICE, certificate_params(domain=domain))
        code = await create_enrollment_code(api, "*.example.com")
        _, preview = await join(api, code, host="")
        assert (preview["owner"], preview["names"], preview["token"]) == ("alice", ["*.example.com"], "")
        assert preview["certificate"]["issuer"] == "test"
        assert not preview["needs_route"]

        status, enrollment = await join(api, code)
        assert status == 200
        assert await list_visible_domains(api, enrollment["token"]) == {"*.example.com"}
        (token,) = tokens_of(api, "web-1")
        assert token.scope == (Scope.READ,)
        assert (token.machine, token.expires) == ("agent", "Never")

        status, again = await join(
            api, await create_enrollment_code(api, "www.example.com"), bearer=enrollment["token"]
        )
        assert (status, again["token"], again["needs_route"]) == (200, "", True)
        assert await list_visible_domains(api, enrollment["token"]) == {"*.example.com", "www.example.com"}
        assert tokens_of(api, "web-1") != [token]


async def test_used_or_expired_code_is_rejected_with_reason() -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        used, late = await create_enrollment_code(api), await create_enrollment_code(api)
        await join(api, used)
        for host in ("web-2", ""):
            status, problem = await join(api, used, host)
            assert status == 409
            assert "was already used at" in problem["detail"]
        clock.at += timedelta(hours=1)
        status, problem = await join(api, late)
        assert (status, problem["detail"]) == (
            404,
            "the code is wrong, or older than an hour: check it for typing errors, or "
            "create a new code with 'acme-manager-server invite' (for a node) "
            "or on the page 'Add a host' (for an agent)",
        )
        assert len(api.services.access.tokens.list_tokens()) == 1


async def test_a_code_can_be_used_again_after_storage_has_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        code, put = await create_enrollment_code(api), api.harness.storage.put

        async def fail(key: str, *args: Any, **named: Any) -> int:
            if key.startswith(failing):
                raise StorageUnavailable("away")
            return await put(key, *args, **named)

        async def deny(*_: Any) -> None:
            raise StorageDenied("Vault denies that")

        monkeypatch.setattr(api.harness.storage, "put", fail)
        monkeypatch.setattr(api.harness.storage, "destroy_versions", deny)
        for failing in ("tokens/", "certificates/", "nothing/"):
            status, _ = await join(api, code)
            assert (status, len(tokens_of(api, "web-1"))) == ((200, 1) if failing == "nothing/" else (503, 0))


async def test_host_keeps_existing_token_that_cannot_access_certificate() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        code = await create_enrollment_code(api)
        for headers, reason in (
            (api.token(username="bob"), "an agent can have only one owner"),
            (api.token(username="bob"), "host remove HOST --revoke-tokens"),
            (
                api.token(domains=("shop.example.com",), limits_reading=True),
                "write the token to /etc/acme-manager/token",
            ),
        ):
            response = await api.client.post(HOST, json={"code": code, "host": "web-1"}, headers=headers)
            assert response.status_code == 409
            assert reason in (await response.get_json())["detail"]
        covered = await api.client.post(HOST, json={"code": code, "host": "web-1"}, headers=api.token(Scope.READ))
        assert (await covered.get_json())["token"] == ""


@pytest.mark.exhaustive
@pytest.mark.parametrize("pattern", ["own.example.com", "example.com"])
@pytest.mark.parametrize("hosts", [("web-1",), ("web-1", "web-2")])
async def test_requesting_token_is_bound_unless_other_hosts_use_the_token(pattern: str, hosts: tuple[str, ...]) -> None:
    async with open_api() as api:
        certificate = (await api.harness.certificates.request(ALICE, certificate_params())).certificate
        tokens = api.services.access.tokens
        params = TokenParams(username="alice", scope=(Scope.READ, Scope.CREATE, Scope.UPDATE), domains=(pattern,))
        token, bearer = await tokens.create_token(params)
        for host in hosts:
            api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host), sender=token.id)
        await join(api, await create_enrollment_code(api), bearer=bearer)
        updated = tokens.get_token(token.id)
        if len(hosts) > 1:
            assert updated == token
        else:
            assert (updated.domains, updated.installs) == ((pattern,), ("test/example.com",))
            assert not updated.write_access.covers(certificate)


async def test_enrollment_is_rejected_for_deleted_certificate_or_host_held_key() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        code = await create_enrollment_code(api)
        metadata = api.services.certificates.actions.get_metadata(
            next(iter(api.harness.state.certificates.items()))[1].id, ALL_CERTIFICATES
        )
        await api.client.delete("/api/v1/certificate/test/example.com", headers=api.token())
        await api.settle()
        status, problem = await join(api, code)
        assert status == 404
        assert metadata.key in problem["detail"]
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        own = api.services.certificates.actions.get_metadata(metadata.id, ALL_CERTIFICATES)
        with pytest.raises(InvalidRequest, match="does not have this certificate's private key"):
            await api.services.hosts.enrollment.create_enrollment_code(own, InstallCommandCreator(actor="API key"))


async def edit(api: Api, domain: str = "example.com", **changes: Any) -> None:
    await api.harness.certificates.update(ALICE, certificate_params(domain=domain, **changes))


@pytest.mark.exhaustive
async def test_host_sees_only_its_certificate_after_names_change() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(san="old.example.com"))
        _, enrollment = await join(api, await create_enrollment_code(api))
        await edit(api, san="new.example.com")
        await api.harness.certificates.request(ALICE, certificate_params(domain="new.example.com"))
        await api.harness.certificates.request(ALICE, certificate_params(domain="old.example.com"))
        await api.harness.certificates.request(ALICE, certificate_params(name="second"))
        assert await list_visible_domains(api, enrollment["token"]) == {"example.com"}
        response = await api.client.get("/api/v1/events", headers={"Authorization": f"Bearer {enrollment['token']}"})
        assert len((await response.get_json())["certificates"]) == 1

        (token,) = tokens_of(api, "web-1")
        same = TokenParams(id=token.id, username="alice", scope=("read",), domains=token.domains, issuers=token.issuers)
        assert (await api.services.access.tokens.replace_token(same))[0].certificates == token.certificates
        other = attrs.evolve(same, domains=("new.example.com",))
        _, bearer = await api.services.access.tokens.replace_token(other)
        assert await list_visible_domains(api, bearer) == {"new.example.com"}


async def test_host_keeps_named_certificate_after_domain_change() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(name="shop"))
        _, enrollment = await join(api, await create_enrollment_code(api))
        await edit(api, "other.example", name="shop")
        assert await list_visible_domains(api, enrollment["token"]) == {"other.example"}


@pytest.mark.exhaustive
async def test_recreated_certificate_reaches_old_host_only_with_same_names() -> None:
    """The certificate may have been deleted because its host was decommissioned."""
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        _, enrollment = await join(api, await create_enrollment_code(api))
        for san, reached in (("", {"example.com"}), ("admin.example.com", set())):
            await api.client.delete("/api/v1/certificate/test/example.com", headers=api.token())
            await api.settle()
            assert await list_visible_domains(api, enrollment["token"]) == set()
            await api.harness.certificates.request(ALICE, certificate_params(san=san))
            assert await list_visible_domains(api, enrollment["token"]) == reached


@pytest.mark.exhaustive
async def test_host_and_install_command_apply_to_a_replacement_from_the_same_issuer_only() -> None:
    async with open_api() as api:
        first = await api.harness.certificates.request(ALICE, certificate_params(name="shop"))
        _, enrollment = await join(api, await create_enrollment_code(api))
        code = await create_enrollment_code(api)
        await api.harness.removal.delete(first.certificate.id, revoke=True)
        api.harness.state.publish_certificate(replace(first.certificate, uid="another", issuer="private"))
        assert (await join(api, code, "web-2"))[0] == 409
        assert await list_visible_domains(api, enrollment["token"]) == set()
        api.harness.state.unpublish_certificate(first.certificate.key)
        await api.harness.certificates.request(ALICE, certificate_params(name="shop"))
        assert (await join(api, code, "web-2"))[1]["token"]
        await edit(api, "other.example", name="shop")
        assert await list_visible_domains(api, enrollment["token"]) == {"other.example"}


async def test_lock_out_revokes_the_deleted_certificate_of_a_host_and_spares_its_successor() -> None:
    async with open_api() as api:
        held = await api.harness.certificates.request(ALICE, certificate_params(name="shop"))
        _, enrollment = await join(api, await create_enrollment_code(api))
        headers = {"Authorization": f"Bearer {enrollment['token']}"}
        report = {"host": "web-1", "version": "1", "certificates": []}
        await api.client.post("/api/v1/certificate/report", json=report, headers=headers)
        await api.harness.removal.delete(held.certificate.id, revoke=False)
        await api.harness.certificates.request(ALICE, certificate_params(name="shop", domain="other.example"))
        response = await api.client.post(
            "/api/v1/hosts/lock-out", json={"owner": "alice", "host": "web-1"}, headers=ADMIN
        )
        assert response.status_code < 300, await response.get_data()
        assert [cert for cert, _ in api.harness.ca.revoked] == [held.cert]
        assert not api.harness.state.directives.open


@pytest.mark.exhaustive
async def test_previous_release_token_follows_its_original_certificates() -> None:
    """The token record is in the previous release's format, for a host with two certificates."""
    record = {
        "id": "t-1",
        "duration": "90d",
        "rate_limit_window": "",
        "rate_limit_max_requests": 0,
        "tokenHash": hash_secret("s"),
        "username": "alice",
        "scope": ["read"],
        "expires": "Never",
        "updated_at": 1766502000000,
        "domains": ["[*].example.com", "example.com", "shop.example.com"],
        "issuers": ["test"],
        "limits_reading": True,
        "purpose": "host web-1",
    }
    async with open_api() as api:
        await api.harness.storage.put("tokens/alice/t-1", record, expected=0)
        api.harness.state.tokens.publish("t-1", token_from_json("t-1", convert_token(record)))
        bearer = encode_bearer_token("t-1", "s")
        wildcard = {"dns_challenge": "rfc2136"}
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="*.example.com", san="example.com", **wildcard)
        )
        await api.harness.certificates.request(ALICE, certificate_params(domain="shop.example.com"))
        await api.harness.certificates.request(ALICE, certificate_params(san="never.example.com"))
        await edit(api, "shop.example.com", san="new.example.com")
        assert await list_visible_domains(api, bearer) == {"*.example.com"}

        await api.harness.upgrade.storage.run_due_steps()
        assert await list_visible_domains(api, bearer) == {"*.example.com", "shop.example.com"}
        stored = (await api.harness.storage.get("tokens/alice/t-1")).value
        assert stored.pop("provenance")["host"] == record["purpose"].removeprefix("host ")
        assert len(stored.pop("bindings")) == 2
        assert stored == record | {"certificates": ["alice/test/*.example.com", "alice/test/shop.example.com"]}
        await edit(api, "*.example.com", san="more.example.com", **wildcard)
        assert await list_visible_domains(api, bearer) == {"*.example.com", "shop.example.com"}
