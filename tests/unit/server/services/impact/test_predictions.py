"""The impact analysis, compared with what the action then does to simulated hosts and clients."""

from __future__ import annotations

import random
from datetime import datetime, timedelta
from unittest.mock import AsyncMock

import attrs
import pytest

from acme_manager.common.errors import StorageDenied
from acme_manager.domain.access.team import Team
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.times import parse_go_time
from acme_manager.server.services.impact.losses import CERTIFICATE_LOSSES
from tests.fakes.dns import MemoryLookup
from tests.support.seeds import split_seeds
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import MovableClock, token_params

NAMES = ("www", "mail")
HOSTS = ("a", "b", "c", "d")


@attrs.define
class Fleet:
    """Hosts that install certificates through the API, and remember what they have."""

    api: object
    random: random.Random
    tokens: list = attrs.Factory(list)  # of (ID, headers)
    installed: dict = attrs.Factory(dict)  # the certificate records of each host, by name

    def get_token(self, host):
        return self.tokens[HOSTS.index(host) % len(self.tokens)]

    async def send(self, method, path, headers, body=None):
        response = await self.api.client.open(f"/api/v1{path}", method=method, json=body, headers=headers)
        assert response.status_code < 300, await response.get_data(as_text=True)
        return await response.get_json(silent=True)

    async def populate(self):
        for _ in range(3):
            token, bearer = await self.api.services.access.tokens.create_token(
                token_params(username="alice", scope=("create", "read", "update", "delete"), duration="300d")
            )
            self.tokens.append((token.id, {"Authorization": f"Bearer {bearer}"}))
        for name in NAMES:
            body = {"issuer": "test", "domain": f"{name}.example.com", "name": name}
            await self.send("POST", "/certificate?owner=alice", ADMIN, body)
        for _ in range(12):
            self.api.services.clock.at += timedelta(minutes=10)
            name = self.random.choice(NAMES)
            if self.random.random() < 0.3:
                await self.send("POST", "/certificate/renew?owner=alice", ADMIN, {"name": name})
            else:
                await self.install(self.random.choice(HOSTS), name)

    async def install(self, host, name):
        _, headers = self.get_token(host)
        records = self.installed.setdefault(host, {})
        records[name] = await self.send("GET", f"/certificate/{name}", headers)
        report = [{key: record[key] for key in ("name", "serial", "fingerprint")} for record in records.values()]
        await self.send("POST", "/certificate/report", headers, {"host": host, "certificates": report})
        await self.api.services.activity.fetches.flush()

    async def download_as_script(self, name):
        _, bearer = await self.api.services.access.tokens.create_token(token_params(username="alice", scope=("read",)))
        await self.send("GET", f"/certificate/{name}", {"Authorization": f"Bearer {bearer}"})
        await self.api.services.activity.fetches.flush()

    async def predict(self, action, **objects):
        (impact,) = (await self.send("POST", "/impact", ADMIN, {"action": action, **objects}))["impacts"]
        assert impact["in_use"] == bool(impact["dependents"])
        return impact

    def list_hosts_with_revoked_certificate(self):
        return {
            host
            for host, records in self.installed.items()
            if any(self.api.harness.ca.has_revoked(record["cert"]) for record in records.values())
        }

    async def list_failing_hosts(self):
        """Return the hosts that can no longer fetch one of their certificates, with the earliest expiry of those."""
        failing = {}
        for host, records in self.installed.items():
            for name, record in records.items():
                response = await self.api.client.get(f"/api/v1/certificate/{name}", headers=self.get_token(host)[1])
                if response.status_code != 200:
                    expiry = parse_go_time(record["expires"])
                    failing[host] = min(expiry, failing.get(host, expiry))
        return failing


def get_outages_by_host(impact):
    return {
        dependent["name"]: datetime.fromisoformat(dependent["outage_at"])
        for dependent in impact["dependents"]
        if dependent["kind"] == "host"
    }


@pytest.mark.parametrize("seed", split_seeds(range(40), in_ci=2))
@pytest.mark.parametrize("action", ["delete", "revoke", "revoke_earlier", "token", "narrow", "bulk"])
async def test_predicted_hosts_and_outages_are_those_that_the_action_causes(action, seed):
    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(seed))
        await fleet.populate()
        if action == "delete":
            impact = await fleet.predict("delete", certificates=["alice/www"])
            await fleet.send("DELETE", "/certificate/www?owner=alice", ADMIN)
        elif action == "token":
            impact = await fleet.predict("revoke", tokens=[fleet.tokens[0][0]])
            await fleet.send("DELETE", f"/token/{fleet.tokens[0][0]}", ADMIN)
        elif action == "narrow":
            rights = {"id": fleet.tokens[0][0], "scope": ["read"], "domains": ["mail.example.com"]}
            impact = await fleet.predict("update", token_updates=[rights])
            await fleet.send("PUT", "/token", ADMIN, {**rights, "keep_secret": True})
        elif action == "revoke_earlier":
            impact = await fleet.predict("revoke_earlier", certificates=["alice/www"])
            await fleet.send("POST", "/certificate/revoke-earlier?owner=alice", ADMIN, {"name": "www"})
        else:
            impact = await fleet.predict("revoke", certificates=["alice/www"])
            if action == "bulk":
                preview = await fleet.send("POST", "/operations/revoke", ADMIN, {"names": ["www"], "preview": True})
                assert preview["certificates"] == ["alice/www"]
                impact = preview["impact"]
            await fleet.send("DELETE", "/certificate/www?owner=alice&revoke=true", ADMIN)
        if action in {"delete", "token", "narrow"}:
            assert get_outages_by_host(impact) == await fleet.list_failing_hosts()
        else:
            assert set(impact["hosts"]) == fleet.list_hosts_with_revoked_certificate()
        assert len(impact["dependents"]) == len(impact["hosts"]), "an agent's downloads are not another client"


@pytest.mark.exhaustive
async def test_a_script_that_downloads_a_certificate_depends_on_the_certificate_and_on_its_token():
    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(0))
        await fleet.populate()
        await fleet.send("POST", "/certificate?owner=alice", ADMIN, {"issuer": "test", "domain": "new.example.com"})
        key = "alice/test/new.example.com"
        assert not (await fleet.predict("delete", certificates=[key]))["in_use"]
        token, bearer = await api.services.access.tokens.create_token(token_params(username="alice", scope=("read",)))
        assert not (await fleet.predict("revoke", tokens=[token.id]))["in_use"]

        headers = {"Authorization": f"Bearer {bearer}", "User-Agent": "curl/8.5.0"}
        record = await fleet.send("GET", "/certificate/test/new.example.com", headers)
        await api.services.activity.fetches.flush()
        impact = await fleet.predict("delete", certificates=[key])
        assert "curl/8.5.0" in impact["summary"]
        assert datetime.fromisoformat(impact["outage_at"]) == parse_go_time(record["expires"])
        assert "immediately" in (await fleet.predict("replace", tokens=[token.id]))["summary"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("names", "is_in_use"),
    [(["wwww.example.com"], True), (["WWW.example.com", "more.example.com"], False), (["*.example.com"], False)],
)
async def test_only_a_dropped_name_affects_the_hosts_of_a_reissued_certificate(names, is_in_use):
    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(0))
        await fleet.populate()
        await fleet.install("a", "www")
        impact = await fleet.predict("update", certificate_updates=[{"id": "alice/www", "names": names}])
        assert ("a" in impact["hosts"]) == is_in_use


@pytest.mark.exhaustive
@pytest.mark.parametrize("team_names", [(), ("*.example.com",), ("*.other.example",)])
async def test_an_agent_is_expected_to_recover_only_if_its_request_succeeds(team_names):
    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(0))
        await fleet.populate()
        _, headers = fleet.tokens[0]
        request = {"issuer": "test", "domain": "db.example.com", "name": "db"}
        await fleet.send("POST", "/certificate", headers, request)
        report = {"host": "db", "certificates": [{"name": "db", "listed": True}]}
        await fleet.send("POST", "/certificate/report", headers, report)
        await api.services.access.teams.save_team("alice", Team(names=team_names))
        impact = await fleet.predict("revoke", certificates=["alice/db"])
        await fleet.send("DELETE", "/certificate/db?owner=alice&revoke=true", ADMIN)
        response = await api.client.post("/api/v1/certificate", json=request, headers=headers)
        assert (impact["outage_at"] is None) == (response.status_code == 201)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ({}, "'action' must be one of"),
        ({"action": "retire", "certificates": ["a/b"]}, "does not apply to 'certificates'"),
        ({"action": "revoke", "serials": ["1f"]}, "need 'issuer'"),
        ({"action": "delete", "tokens": ["a", "a"]}, "twice"),
        ({"action": "delete", "tokens": list(map(str, range(1001)))}, "more than 1000"),
    ],
)
async def test_a_request_that_would_be_partly_ignored_is_refused(body, message):
    async with open_api() as api:
        response = await api.client.post("/api/v1/impact", json=body, headers=ADMIN)
        assert (response.status_code, message in await response.get_data(as_text=True)) == (400, True)


@pytest.mark.exhaustive
async def test_a_token_learns_nothing_about_other_owners_or_about_tokens():
    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(0))
        await fleet.populate()
        _, bearer = await api.services.access.tokens.create_token(token_params(username="bob", scope=("read",)))
        headers = {"Authorization": f"Bearer {bearer}"}
        body = {"action": "revoke", "certificates": ["alice/www", "alice/missing"]}
        hidden, missing = (await fleet.send("POST", "/impact", headers, body))["impacts"]
        assert {**hidden, "id": ""} == {**missing, "id": ""}
        for objects in ({"tokens": [fleet.tokens[0][0]]}, {"teams": ["alice"]}, {"issuer": "test", "serials": ["1"]}):
            response = await api.client.post("/api/v1/impact", json={"action": "revoke", **objects}, headers=headers)
            assert response.status_code == 403


@pytest.mark.exhaustive
async def test_unconfirmed_update_that_may_harm_a_script_returns_its_impact_and_raises_an_alert():
    async def update(domain, san="", **fields):
        body = {"name": "api", "issuer": "test", "domain": domain, "san": san, **fields}
        return await fleet.send("PUT", "/certificate", headers, body)

    async def has_alert(viewer):
        title = get_runbook_entry("lost names").format_title("alice/api")
        return title in repr(await fleet.send("GET", "/alerts", viewer))

    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(0))
        await fleet.populate()
        token_id, headers = fleet.get_token("a")
        await fleet.install("a", "mail")
        await fleet.send(
            "POST", "/certificate", headers, {"name": "api", "issuer": "test", "domain": "api.example.com"}
        )
        await fleet.download_as_script("api")
        assert (await update("www.example.com", allow_in_use=True))["impact"]["in_use"]
        assert not await has_alert(ADMIN)
        api.services.clock.at += timedelta(hours=1)
        assert (await update("new.example.com"))["impact"]["in_use"]
        assert await has_alert(headers)
        for stranger in (token_params(username="bob"), token_params(username="alice", domains=("mail.example.com",))):
            _, bearer = await api.services.access.tokens.create_token(stranger)
            assert not await has_alert({"Authorization": f"Bearer {bearer}"})
        assert "impact" not in await update("new.example.com", "www.example.com")
        assert not await has_alert(ADMIN)
        await update("www.example.com")
        assert await has_alert(ADMIN)
        api.services.clock.at += timedelta(days=1)
        assert not await has_alert(ADMIN)

        narrowed = {"id": token_id, "keep_secret": True, "domains": ["other.example"]}
        assert "a" in (await fleet.send("PUT", "/token", ADMIN, narrowed))["impact"]["hosts"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("challenge", "records", "has_alert"),
    [
        ("http_challenge", {"www.example.com A": ["192.0.2.1"]}, False),
        ("http_challenge", {"www.example.com A": ["192.0.2.1"], "old.example.com AAAA": ["2001:db8::1"]}, True),
        ("http_challenge", {}, True),  # the server sees another DNS view
        ("dns_challenge", {"www.example.com A": ["192.0.2.1"]}, True),  # the name may be internal
    ],
)
async def test_removing_a_name_that_has_left_dns_raises_no_alert(challenge, records, has_alert):
    async with open_api(lookup=MemoryLookup(records)) as api:
        token, bearer = await api.services.access.tokens.create_token(
            token_params(username="alice", scope=("create", "read", "update"))
        )
        headers = {"Authorization": f"Bearer {bearer}"}
        fleet = Fleet(api, random.Random(0), [(token.id, headers)])
        body = {"name": "www", "issuer": "test", "domain": "www.example.com", challenge: "kvring"}
        await fleet.send("POST", "/certificate", headers, {**body, "san": "old.example.com"})
        await fleet.download_as_script("www")
        await fleet.send("PUT", "/certificate", headers, body)
        title = get_runbook_entry("lost names").format_title("alice/www")
        assert (title in repr(await fleet.send("GET", "/alerts", ADMIN))) is has_alert


@pytest.mark.exhaustive
async def test_harmful_update_is_not_acknowledged_unless_its_alert_is_stored(monkeypatch):
    async with open_api(clock=MovableClock()) as api:
        fleet = Fleet(api, random.Random(0))
        headers = api.token()
        await fleet.send(
            "POST", "/certificate", headers, {"name": "www", "issuer": "test", "domain": "www.example.com"}
        )
        await fleet.download_as_script("www")
        losses = api.harness.base.collections.open(CERTIFICATE_LOSSES)
        monkeypatch.setattr(losses.stored, "write", AsyncMock(side_effect=StorageDenied("permission denied")))
        body = {"name": "www", "issuer": "test", "domain": "new.example.com", "san": ""}
        response = await api.client.put("/api/v1/certificate", json=body, headers=headers)
        assert response.status_code == 503
        assert len(losses.table) == 1
