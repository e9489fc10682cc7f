from __future__ import annotations

import json
from collections.abc import AsyncIterator
from pathlib import Path

import attrs
import pytest

from acme_manager.common.util.concurrency import map_concurrently
from tests.support.faults import Answer, FaultProxy
from tests.support.servers.dns_apis import AcmeDns, acme_dns
from tests.unit.plugins.helpers import NAME, VALUE, Outcome, Zones, good, run


@attrs.frozen
class Server:
    api: AcmeDns
    at: FaultProxy
    dns: Zones
    file: Path

    def env(self, **more: str) -> dict[str, str]:
        return {"ACME_DNS_API_BASE": self.at.url, "ACME_DNS_STORAGE_PATH": str(self.file), **more}

    def register_account(self, domain: str, **spelled: str) -> str:
        """Register an account and write it into the file; returns its name."""
        account = self.api.account()
        self.file.write_text(json.dumps({domain: {spelled.get(key, key): value for key, value in account.items()}}))
        return str(account["fulldomain"])


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    dns = Zones()
    async with acme_dns(dns, "auth.test") as (api, at):
        yield Server(api, at, dns, tmp_path / "accounts.json")


def wants_alias(outcome: Outcome, target: str) -> bool:
    return (outcome.code, outcome.cause) == (1, "zone") and f"{NAME} CNAME {target}." in outcome.error


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "spelled", [{}, {"fulldomain": "FullDomain", "subdomain": "SubDomain", "password": "Password"}]
)
async def test_the_account_that_the_alias_points_to_is_used(server: Server, spelled: dict[str, str]) -> None:
    target = server.register_account("www.example.test", **spelled)
    await good("acmedns", "present", f"{target}.", VALUE, "auth.test.", env=server.env())
    await good("acmedns", "present", f"{target}.", "w" * 43, "auth.test.", env=server.env())
    assert server.dns.records == {target: [f'"{VALUE}"', f'"{"w" * 43}"']}
    await good("acmedns", "cleanup", f"{target}.", VALUE, "auth.test.", env=server.env())


@pytest.mark.exhaustive
async def test_new_domain_registers_an_account_and_prints_the_cname_record(server: Server) -> None:
    first = await run("acmedns", "present", NAME, VALUE, env=server.env(ACME_DNS_ALLOWLIST="192.0.2.0/24, ::1/128"))
    (account,) = server.api.accounts.values()
    assert account["allowfrom"] == ["192.0.2.0/24", "::1/128"]
    assert wants_alias(first, account["fulldomain"])
    assert account["password"] not in first.error
    assert server.file.stat().st_mode & 0o777 == 0o600
    again = await run("acmedns", "present", NAME, VALUE, env=server.env())
    assert wants_alias(again, account["fulldomain"])
    assert len(server.api.accounts) == 1


@pytest.mark.exhaustive
async def test_domains_that_register_at_once_all_stay_in_the_file(server: Server) -> None:
    domains = [f"h{number}.example.test" for number in range(5)]
    await map_concurrently(
        lambda domain: run("acmedns", "present", f"_acme-challenge.{domain}.", VALUE, env=server.env()), domains
    )
    assert sorted(json.loads(server.file.read_text())) == domains


async def test_domain_selects_the_account_when_cnames_are_not_followed(server: Server) -> None:
    target = server.register_account("www.example.test")
    await good("acmedns", "present", NAME, VALUE, env=server.env(LEGO_DISABLE_CNAME_SUPPORT="true"))
    assert server.dns.records == {target: [f'"{VALUE}"']}


async def test_cname_to_another_target_is_reported(server: Server) -> None:
    outcome = await run("acmedns", "present", "www.elsewhere.test.", VALUE, env=server.env())
    assert (outcome.code, outcome.cause) == (1, "zone")
    assert "points to www.elsewhere.test., but no account in ACME_DNS_STORAGE_PATH" in outcome.error


async def test_disabled_registration_is_reported(server: Server) -> None:
    server.api.registration = False
    outcome = await run("acmedns", "present", NAME, VALUE, env=server.env())
    assert (outcome.code, outcome.cause) == (1, "credentials")
    assert "does not register accounts" in outcome.error
    assert not server.file.exists()


@pytest.mark.exhaustive
async def test_rejected_password_is_reported_but_not_shown(server: Server) -> None:
    target = server.register_account("www.example.test")
    accounts = json.loads(server.file.read_text())
    accounts["www.example.test"]["password"] = "another-secret-word"
    server.file.write_text(json.dumps(accounts))
    outcome = await run("acmedns", "present", f"{target}.", VALUE, env=server.env())
    assert (outcome.code, outcome.cause) == (1, "credentials")
    assert "check that the account in ACME_DNS_STORAGE_PATH belongs to" in outcome.error
    assert "another-secret-word" not in outcome.error


@pytest.mark.exhaustive
async def test_a_failing_server_is_unavailable(server: Server) -> None:
    target = server.register_account("www.example.test")
    server.at.plan(Answer(500, (), b'{"error": "db_error"}'))
    outcome = await run("acmedns", "present", f"{target}.", VALUE, env=server.env())
    assert outcome.cause == "unavailable"
    assert outcome.error.endswith("responded with HTTP status 500: db_error")


@pytest.mark.exhaustive
@pytest.mark.parametrize("content", ["", "[]", '{"www.example.test": 7}'])
async def test_invalid_accounts_file_is_left_unchanged(server: Server, content: str) -> None:
    server.file.write_text(content)
    outcome = await run("acmedns", "present", NAME, VALUE, env=server.env())
    assert (outcome.code, outcome.cause) == (1, "input")
    assert "is not a JSON object of accounts" in outcome.error
    assert server.file.read_text() == content


@pytest.mark.exhaustive
@pytest.mark.parametrize("path", ["accounts.json", "/nowhere/accounts.json"])
async def test_unwritable_accounts_file_fails_before_registration(server: Server, path: str) -> None:
    outcome = await run("acmedns", "present", NAME, VALUE, env=server.env(ACME_DNS_STORAGE_PATH=path))
    assert (outcome.code, outcome.cause) == (1, "input")
    assert outcome.error.startswith("ACME_DNS_STORAGE_PATH: '")
    assert server.api.accounts == {}
