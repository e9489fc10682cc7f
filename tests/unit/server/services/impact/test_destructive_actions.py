"""Performs each destructive action on a generated installation. The preview must have named everything that broke.

The observer knows neither the index nor the effects: it repeats the requests of each client, and asks the CA.
"""

from __future__ import annotations

import json
import random
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.hosts.reports.record import HOST_REPORTS
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from acme_manager.server.services.impact.effects import ACTIONS, EFFECTS, Notice, Outage
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from acme_manager.server.services.state.references import ReferenceIndex
from tests.fakes.dns import MemoryLookup
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, use_memory_dns
from tests.unit.server.services.features.bulk_operations.harness import make_runner
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, token_params

pytestmark = pytest.mark.exhaustive

NAMES = ("www", "mail")
WWW = {"certificates": ["alice/www"]}


class Installation:
    """A team with its clients. Each probe tells whether the thing with that name still works."""

    def __init__(self, server, rng):
        self.server = server
        self.harness = server.harness
        self.rng = rng
        self.probes = {}
        self.token_ids = []
        self.downloads = {}  # the PEM text that each client has

    async def request(self, route, body=None, headers=ADMIN):
        method, path = route.split()
        return await self.server.http.open(f"/api/v1{path}", method=method, json=body, headers=headers)

    async def send(self, route, body=None, headers=ADMIN):
        response = await self.request(route, body, headers)
        assert response.status_code < 300, await response.get_data(as_text=True)
        return await response.get_json(silent=True)

    async def succeeds(self, route, body=None, headers=ADMIN):
        return (await self.request(route, body, headers)).status_code < 300

    async def create_token(self, purpose="", **rights):
        params = token_params(username="alice", scope=("create", "read"), purpose=purpose, **rights)
        token, bearer = await self.harness.tokens.create_token(
            params, origin=CredentialOrigin.for_administrator("oidc ann")
        )
        self.token_ids.append(token.id)
        return token, {"Authorization": f"Bearer {bearer}", "User-Agent": purpose or "agent"}

    async def populate(self):
        await self.send("PUT /dns/credentials/zone", DNS | {"zones": ["example.com"]})
        await self.send("PUT /issuers/ca", CA)
        await self.send("PUT /team/alice", {})
        await self.send("PUT /team/security", {"protected_names": ["pay.example.com"]})
        for name in NAMES:
            await self.add_certificate(name, "ca" if name == "www" else self.rng.choice(["ca", "test"]))
        agents = [await self.create_token() for _ in range(2)]
        for number in range(3):
            name = self.rng.choice(NAMES) if number else "www"
            await self.add_host(f"host-{number}", name, self.rng.choice(agents)[1])
            if not number or self.rng.random() < 0.3:
                await self.send("POST /certificate/renew?owner=alice", {"name": name})
        for name in NAMES:
            _, headers = await self.create_token(f"script-{name}")
            await self.download(f"script-{name}", name, headers)
        await self.add_acme_client()
        token, headers = await self.create_token(issuers=("ca",))
        self.probes[token.id] = partial(self.has_issuer, headers)
        approval = {"issuer": "ca", "domain": "pay.example.com"}
        await self.send("POST /approvals", approval, headers)
        self.probes["pay.example.com"] = partial(self.send, "GET /approvals")
        await self.harness.services.activity.fetches.flush()

    async def add_certificate(self, name, issuer):
        domain = f"*.{name}.example.com" if issuer == "ca" else f"{name}.example.com"
        await self.send("POST /certificate?owner=alice", {"issuer": issuer, "domain": domain, "name": name})
        certificate = self.harness.state.certificates.get(f"alice/{name}")
        self.probes[certificate.key] = partial(self.can_renew, certificate)
        endpoint = MonitoredEndpoint(owner="alice", host=f"{name}.test", port=443, certificate=certificate.key)
        await self.harness.services.features.endpoints.store.save("alice", [endpoint])
        self.probes[endpoint.title] = partial(self.succeeds, f"GET /certificate/{name}?owner=alice")

    async def add_script_with_certificate(self):
        await self.add_certificate("solo", "test")
        await self.download("script-solo", "solo", (await self.create_token("script-solo"))[1])
        await self.harness.services.activity.fetches.flush()

    async def add_host(self, host, name, headers):
        record = await self.download(host, name, headers)
        installed = {key: record[key] for key in ("name", "serial", "fingerprint")}
        await self.send("POST /certificate/report", {"host": host, "certificates": [installed]}, headers)

    async def download(self, client, name, headers):
        record = await self.send(f"GET /certificate/{name}", headers=headers)

        async def has_renewed_certificate():
            response = await self.request(f"GET /certificate/{name}", headers=headers)
            is_renewed = response.status_code == 200 and (await response.get_json())["serial"] != self.serials[name]
            return is_renewed and not self.harness.ca.has_revoked(record["cert"])

        self.downloads[client] = record["cert"]
        self.probes[client] = has_renewed_certificate
        return record

    async def rename(self, name, new_name):
        await self.send("POST /certificate/rename", {"id": f"alice/{name}", "new_id": f"alice/{new_name}"})

    async def reuse_names(self):
        """Give `www` the certificate that clients know as `mail`, and `mail` an unrelated certificate."""
        await self.add_host("host-0", "mail", (await self.create_token())[1])
        self.harness.base.clock.at += timedelta(seconds=1)  # the time of a download tells which version it returned
        await self.send("POST /certificate/renew?owner=alice", {"name": "mail"})
        await self.send("DELETE /certificate/www?owner=alice")
        await self.rename("mail", "www")
        await self.send("POST /certificate/renew?owner=alice", {"name": "www"})
        await self.send(
            "POST /certificate?owner=alice", {"issuer": "test", "domain": "new.example.com", "name": "mail"}
        )

    async def add_acme_client(self):
        token, _ = await self.create_token(domains=("*.example.com",))
        client = self.server.client()
        await client.register(await self.server.eab(token))
        _, chain = await client.certificate("caddy.example.com", issuer="ca")

        async def can_order():
            response, _ = await client.order("caddy.example.com", issuer="ca")
            return response.status_code == 201 and not self.harness.ca.has_revoked(chain)

        self.probes["caddy.example.com"] = can_order

    async def has_issuer(self, headers):
        return await self.succeeds("GET /whoami", headers=headers) and await self.succeeds("GET /issuers/ca")

    async def can_renew(self, certificate):
        try:
            await self.harness.certificates.renew(certificate.id, "test", quiet=True)
        except AcmeManagerError:
            return False
        return True

    async def list_broken(self):
        """Renew the certificates, whose probes come first, and then let each client get the new version."""
        self.serials = {
            certificate.name: certificate.serial for certificate in self.harness.state.certificates.records()
        }
        return {name for name, probe in self.probes.items() if not await probe()}

    async def preview(self, action, objects):
        return await self.send("POST /impact", {"action": action, **objects})


async def change_object(action, objects, route, body, site):
    preview = await site.preview(action, objects)
    await site.send(route, body)
    return preview


async def change_tokens(action, route, site):
    token_ids = site.rng.sample(site.token_ids, 4)
    preview = await site.preview(action, {"tokens": token_ids})
    for token_id in token_ids:
        await site.send(route.format(token_id), {} if action.startswith("replace") else None)
    return preview


async def use_own_preview(route, body, site):
    preview = await site.send(route, {**body, "preview": True})
    await site.send(route, body)
    return preview


async def move_certificate(route, body, site):
    await site.add_script_with_certificate()
    return await use_own_preview(route, body, site)


async def delete_team(site):
    enrollment = site.harness.services.hosts.enrollment
    certificate = site.harness.state.certificates.get("alice/www")
    await enrollment.create_enrollment_code(certificate, InstallCommandCreator(actor="API key"))
    (command,) = await enrollment.commands.list_open_commands()
    site.probes[command.id] = enrollment.commands.list_open_commands
    return await change_object("delete", {"teams": ["alice"]}, "DELETE /team/alice?revoke_tokens=true", None, site)


async def offboard(site):
    review = await site.send("GET /access-review?user=ann")
    await site.send("POST /users/offboard", {"user": "ann", "in_use": "end"})
    return [token for token in review["tokens"] if token["in_use"]], review["acme_accounts"]


LOCK_OUT = {"owner": "alice", "host": "host-0", "revoke_shared_tokens": True}
RENAME = {"id": "alice/solo", "new_id": "alice/renamed"}
TRANSFER = {"names": ["solo"], "to": "security"}
PERFORMERS = {
    "rename certificate": partial(move_certificate, "POST /certificate/rename", RENAME),
    "transfer certificate": partial(move_certificate, "POST /operations/transfer", TRANSFER),
    "delete certificate": partial(change_object, "delete", WWW, "DELETE /certificate/www?owner=alice", None),
    "revoke certificate": partial(
        change_object, "revoke", WWW, "DELETE /certificate/www?owner=alice&revoke=true", None
    ),
    "revoke_earlier certificate": partial(
        change_object, "revoke_earlier", WWW, "POST /certificate/revoke-earlier?owner=alice", {"name": "www"}
    ),
    "replace certificate": partial(
        change_object, "replace", WWW, "POST /certificate/replace-key", {"owner": "alice", "name": "www"}
    ),
    "revoke in bulk": partial(use_own_preview, "POST /operations/revoke", {"names": ["www", "caddy.example.com"]}),
    "delete token": partial(change_tokens, "delete", "DELETE /token/{}"),
    "revoke token": partial(change_tokens, "revoke", "DELETE /token/{}"),
    "replace token": partial(change_tokens, "replace", "POST /token/{}/rotate"),
    "replace_keeping_accounts token": partial(
        change_tokens, "replace_keeping_accounts", "POST /token/{}/rotate?end_acme_accounts=false"
    ),
    "delete team": delete_team,
    "delete issuer": partial(change_object, "delete", {"issuers": ["ca"]}, "DELETE /issuers/ca?force=true", None),
    "delete dns-credentials": partial(
        change_object, "delete", {"dns_credentials": ["zone"]}, "DELETE /dns/credentials/zone?force=true", None
    ),
    "revoke host": partial(use_own_preview, "POST /hosts/lock-out", LOCK_OUT),
    "revoke user": offboard,
}


@asynccontextmanager
async def open_installation(seed):
    async with open_acme_test_server(lookup=MemoryLookup({}, ["example.com"]), clock=MovableClock()) as server:
        deps = server.harness.base
        use_memory_dns(deps)
        test_issuer = ConfiguredIssuer(deps.context.settings.issuers["test"], server.harness.ca)  # with HTTP-01
        deps.issuers.replace_all({"test": test_issuer})
        site = Installation(server, random.Random(seed))
        await site.populate()
        yield site


async def finish_bulk_revocations(harness):
    """Run the revocations. A key replacement takes effect with the observer's renewal."""
    with harness.base.tasks.runs.record_run(HOSTS_WORKER, 60, leader_only=True):
        pass
    idle_renewals = SimpleNamespace(is_running=True, is_ari_refresh_pending=lambda _: False)
    runner = make_runner(harness, idle_renewals, CollectorRegistry())
    with trio.fail_after(30):
        async with runner.run_during_leader_term():
            while any(
                harness.state.directives.get_requirements(certificate).is_scheduled_for_revocation
                for certificate in harness.state.certificates.records()
            ):
                await runner.check_open_operations()
                await trio.sleep(0.01)


async def list_unannounced_damage(action, seed):
    async with open_installation(f"{action} {seed}") as site:
        preview = json.dumps(await PERFORMERS[action](site))
        await finish_bulk_revocations(site.harness)
        broken = await site.list_broken()
    assert broken
    return {name for name in broken if name not in preview}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 10))])
@pytest.mark.parametrize("action", PERFORMERS)
async def test_preview_names_everything_that_breaks(action, seed):
    assert await list_unannounced_damage(action, seed) == set()


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
@pytest.mark.parametrize(
    "action", ["revoke certificate", "revoke_earlier certificate", "revoke in bulk", "revoke host"]
)
async def test_preview_follows_renamed_and_recreated_certificates(action, seed):
    async with open_installation(f"{action} {seed}") as site:
        await site.reuse_names()
        preview = json.dumps(await PERFORMERS[action](site))
        await finish_bulk_revocations(site.harness)
        broken = {client for client, pem in site.downloads.items() if site.harness.ca.has_revoked(pem)}
    if action == "revoke host":  # a shared certificate is revoked only after its key replacement
        assert "alice/www" in json.dumps(json.loads(preview)["certificates"])
    else:
        assert "host-0" in broken
    assert {client for client in broken | {"script-mail"} if client not in preview} == set()
    assert "script-www" not in preview


async def test_successor_inherits_no_downloads():
    async with open_installation(0) as site:
        await site.send("DELETE /certificate/www?owner=alice")
        await site.send("POST /certificate?owner=alice", {"issuer": "test", "domain": "new.example.com", "name": "www"})
        assert "script-www" not in json.dumps(await site.preview("revoke", WWW))


@pytest.mark.parametrize(
    ("reason", "is_restored", "is_revoked"),
    [("keyCompromise", False, True), ("keyCompromise", True, False), ("superseded", False, False)],
)
async def test_key_compromise_includes_the_predecessor_after_a_rename(reason, is_restored, is_revoked):
    async with open_installation(0) as site:
        await site.send("DELETE /certificate/www?owner=alice")
        await site.add_certificate("www", "ca")
        await site.rename("www", "interim")
        await site.rename("interim", "web")
        if is_restored:
            await site.send("POST /certificate/restore?owner=alice", {"name": "www"})
        preview = json.dumps(await site.preview("revoke", {"certificates": ["alice/web"]}))
        assert ("Deleted certificates" in preview) != is_restored
        await site.send(f"DELETE /certificate/web?owner=alice&revoke=true&reason={reason}")
        assert site.harness.ca.has_revoked(site.downloads["script-www"]) == is_revoked


async def test_observer_notices_a_missing_relation(monkeypatch):
    monkeypatch.setitem(HOST_REPORTS.references, Relation.HOST_HAS_CERTIFICATE, lambda _key, _host: ())
    assert "host-0" in await list_unannounced_damage("delete certificate", 0)


def test_every_action_is_performed():
    declared = {f"{action} {kind}" for kind, actions in ACTIONS.items() for action in actions}
    # An offboarding ends accounts. Retiring a root needs a private CA, so an integration test covers it.
    assert declared - PERFORMERS.keys() == {"revoke acme-account", "retire certificate"}


@pytest.mark.parametrize("is_replaced", [False, True])
async def test_lock_out_spares_an_unrelated_certificate_with_the_id_of_a_bound_certificate(is_replaced):
    async with open_api() as api:
        bound = (await api.harness.certificates.request(ALICE, certificate_params(name="www"))).certificate
        params = token_params(username="alice", domains=(bound.domain,))
        _, bearer = await api.harness.tokens.create_token(params, (bound.ref,), host="web")
        await api.client.post(
            "/api/v1/certificate/report", json={"host": "web"}, headers={"Authorization": f"Bearer {bearer}"}
        )
        if is_replaced:
            await api.client.delete("/api/v1/certificate/www?owner=alice", headers=ADMIN)
            await api.harness.certificates.request(ALICE, certificate_params(name="www", domain="other.example"))
        plan = await api.services.hosts.access.plan_lock_out("alice", "web")
    assert [(used.certificate.ref, used.is_deleted) for used in plan.certificates] == [(bound.ref, is_replaced)]


async def test_offboarding_hands_over_the_token_of_a_script():
    async with open_installation(0) as site:
        assert await site.list_broken() == set()
        unused, _ = await site.create_token()
        result = await site.send("POST /users/offboard", {"user": "ann", "in_use": "hand_over"})
    scripts = {token["id"] for token in result["review"]["tokens"] if token["label"].startswith("script")}
    assert len(scripts & set(result["handed_over"])) == len(NAMES)
    assert unused.id in result["ended"]


@pytest.mark.parametrize("reason", ["keyCompromise", "superseded"])
async def test_move_does_not_cancel_a_key_replacement(reason):
    async with open_installation(0) as site:
        await site.add_script_with_certificate()
        await site.send("POST /certificate/replace-key", {"owner": "alice", "name": "solo", "reason": reason})
        assert not await site.succeeds("POST /certificate/rename", RENAME)
        result = await site.send("POST /operations/transfer", TRANSFER)
    assert "then transfer or rename" in result["errors"]["alice/solo"]


async def test_lock_out_replaces_the_key_of_a_certificate_that_a_script_shares():
    async with open_installation(0) as site:
        await site.add_script_with_certificate()
        await site.add_host("lone", "solo", (await site.create_token())[1])
        plan = await site.send("POST /hosts/lock-out", {"owner": "alice", "host": "lone", "preview": True})
    (certificate,) = plan["certificates"]
    assert certificate["action"] == "replace"
    assert [name.split()[0] for name in certificate["shared_with"]] == ["script-solo"]


async def test_every_declared_effect_has_a_reader(monkeypatch):
    """Each relation gets an extra record. Its notice must reach the preview, and its outage needs a reader."""
    async with open_installation(0) as site:
        find_keys = ReferenceIndex.find_keys

        async def find_extra_key(index, relation, name):
            return [*await find_keys(index, relation, name), "alice/extra"]

        monkeypatch.setattr(ReferenceIndex, "find_keys", find_extra_key)
        objects = {
            ObjectKind.CERTIFICATE: WWW,
            ObjectKind.TOKEN: {"tokens": site.token_ids[:1]},
            ObjectKind.TEAM: {"teams": ["alice"]},
            ObjectKind.ISSUER: {"issuers": ["ca"]},
            ObjectKind.DNS_CREDENTIALS: {"dns_credentials": ["zone"]},
        }
        for kind, actions in ACTIONS.items():
            for action in actions:
                preview = ""
                if (kind, action) == (ObjectKind.HOST, "revoke"):
                    preview = json.dumps(await site.send("POST /hosts/lock-out", {**LOCK_OUT, "preview": True}))
                elif kind in objects and action != "retire":  # raises for an outage without a reader
                    preview = json.dumps(await site.preview(action, objects[kind]))
                for relation, effects in EFFECTS[kind].items():
                    effect = effects[action]
                    if isinstance(effect, Notice):
                        assert effect.text.rpartition("{name}")[2] in preview, f"no preview shows {relation}"
                    elif isinstance(effect, Outage):
                        assert kind in {ObjectKind.CERTIFICATE, ObjectKind.TOKEN}, f"no preview reads {relation}"


async def renew_solo(site):
    site.harness.base.clock.at += timedelta(seconds=5)
    await site.send("POST /certificate/renew?owner=alice", {"name": "solo"})


@pytest.mark.parametrize("later_callers", ["nobody", "agents", "scripts", "same script"])
async def test_preview_and_cleanup_agree_on_the_earlier_version_of_a_script(later_callers):
    async with open_installation(0) as site:
        await site.add_certificate("solo", "test")
        _, script = await site.create_token("script")
        earlier = (await site.download("script", "solo", script))["cert"]
        await renew_solo(site)
        for number in range(3):
            if later_callers == "agents":
                await site.add_host(f"web-{number}", "solo", (await site.create_token())[1])
            elif later_callers == "scripts":
                await site.download("other", "solo", (await site.create_token("script"))[1])
            elif later_callers == "same script":
                await site.download("script", "solo", script)
        await site.harness.services.activity.fetches.flush()
        site.harness.base.clock.at = parse_leaf_certificate(earlier).not_after - timedelta(days=7)
        preview = json.dumps(await site.preview("revoke_earlier", {"certificates": ["alice/solo"]}))
        assert ('"in_use": true' in preview) == (later_callers in {"nobody", "agents"})
        assert ('"usage_unknown": true' in preview) == (later_callers == "scripts")
        await site.harness.services.cleanup.run_once()
        assert site.harness.ca.has_revoked(earlier) == (later_callers == "same script")


@pytest.mark.parametrize(
    ("team", "settings"),
    [
        ("alice", {}),
        ("alice", {"names": ["other.example.com"]}),
        ("alice", {"issuers": ["test"]}),
        ("alice", {"max_certificates": 2}),
        ("alice", {"max_certificates": 3}),
        ("security", {"protected_names": ["caddy.example.com"]}),
    ],
)
async def test_preview_promises_recovery_only_if_the_acme_client_can_order_again(team, settings):
    async with open_installation(0) as site:
        await site.send(f"PUT /team/{team}", settings)
        (certificate,) = (record for record in site.harness.state.certificates.records() if record.acme_account)
        preview = json.dumps(await site.preview("delete", {"certificates": [certificate.key]}))
        await site.send(f"DELETE /certificate/{certificate.name}?owner=alice")
        assert ("No lasting outage" in preview) == await site.probes["caddy.example.com"]()


async def test_issuer_preview_ignores_the_case_of_allowed_issuers():
    async with open_installation(0) as site:
        token, _ = await site.create_token(issuers=("CA",))
        assert token.id in json.dumps(await site.preview("delete", {"issuers": ["ca"]}))


async def test_recreated_issuer_lists_the_grants_that_it_has_not_inherited():
    async with open_installation(0) as site:
        await site.send("PUT /team/alice", {"issuers": ["ca"]})
        (request,) = await site.send("GET /approvals")
        await site.send(f"POST /approvals/{request['id']}/approve", {})
        await site.send("DELETE /issuers/ca?force=true")
        response = json.dumps(await site.send("PUT /issuers/ca", CA | {"restricted": True}))
    assert f"tokens: alice/{site.token_ids[-1]}; teams: alice; approvals: pay.example.com for alice" in response
