"""A restricted issuer's keys need the grant or an install right, and an upgrade stops no existing download."""

from __future__ import annotations

import base64
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from itertools import count
from unittest.mock import patch

import attrs
import pytest
import trio.testing
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import NameNotAllowed, StorageUnavailable, Unavailable
from acme_manager.common.storage import keys
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.team import Team
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS, REVIEW_KEY, RestoreReview
from acme_manager.server.services.runtime.background_tasks import WorkerGroup
from tests.fakes.ca import MemoryCa
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params, token_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.browser import Browser

MEMBER = CredentialOrigin.for_member("kim", "alice")
ALL_SCOPES = ("create", "read", "update", "delete")


@attrs.frozen
class Site:
    """A node with the certificates `anna` and `bert` from the restricted issuer `test`."""

    api: Api
    clock: MovableClock
    workers: dict

    async def upgrade(self):
        await trio.testing.wait_all_tasks_blocked()
        await self.workers["key rights upgrade"]()

    async def token(self, name, **fields):
        params = token_params(**{"token_name": name, "username": "alice", "scope": ALL_SCOPES, **fields})
        _, bearer = await self.api.harness.tokens.create_token(params)
        return {"Authorization": f"Bearer {bearer}"}

    def find_token_id(self, name):
        return next(token.id for token in self.api.harness.tokens.list_tokens() if token.token_name == name)

    async def send(self, method, path, headers, **body):
        return await self.api.client.open(f"/api/v1{path}", method=method, headers=headers, json=body or None)

    async def gets_key(self, headers, name="anna"):
        response = await self.send("GET", f"/certificate/{name}", headers)
        return b"PRIVATE KEY" in await response.get_data()

    async def list_ways_to_key(self, headers):
        """Return the interfaces whose response has the key of `anna`, or offers the key."""
        ways = set()
        for method, path, body in (
            ("GET", "/certificate/anna", {}),
            ("POST", "/certificates/key", {"name": "anna"}),
            ("POST", "/certificates/key", {"name": "anna", "combined": True, "place": "laptop"}),
            ("POST", "/certificate/renew", {"name": "anna"}),
            ("PUT", "/certificate", {"name": "anna", "issuer": "test", "domain": "anna.example", "labels": "a=b"}),
        ):
            if b"PRIVATE KEY" in await (await self.send(method, path, headers, **body)).get_data():
                ways.add(f"{method} {path}")
        if (
            await self.send("POST", "/certificates/pkcs12", headers, name="anna", password="x" * 12)
        ).status_code == 200:
            ways.add("pkcs12")
        if (await (await self.send("GET", "/certificates/key-access?name=anna", headers)).get_json())["downloadable"]:
            ways.add("key-access")
        browser = await Browser(self.api).log_in(headers["Authorization"].removeprefix("Bearer "))
        page = await browser.get("certificate-key?owner=alice&name=anna")
        values = page.form("certificate-key").values if page.has_form("certificate-key") else None
        if values and b"PRIVATE KEY" in await browser.raw("certificate-key", values):
            ways.add("web UI")
        return ways

    async def read_alert(self):
        alerts = await compute_notified_alerts(self.api.services.monitoring.alerts.collector, None)
        return alerts.get("kept key rights")


@asynccontextmanager
async def open_site(**options):
    workers = {}
    clock = MovableClock()

    def record_worker(_group, _period, name, work, _wakeup=None):
        workers[name] = work

    with patch.object(WorkerGroup, "add_periodic_worker", record_worker):
        async with open_api(clock=clock, **options) as api, audited(api):
            for name in ("anna", "bert"):
                await api.harness.certificates.request(ALICE, certificate_params(name=name, domain=f"{name}.example"))
            settings = api.services.settings
            issuers = {**settings.issuers, "test": attrs.evolve(settings.issuers["test"], restricted=True)}
            settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
            yield Site(api, clock, workers)


DOWNLOADS = {"GET /certificate/anna", "POST /certificates/key", "pkcs12", "key-access", "web UI"}
EVERY_WAY = DOWNLOADS | {"POST /certificate/renew", "PUT /certificate"}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fields", "team_issuers", "expected"),
    [
        ({}, (), set()),
        ({"issuers": ("*", "te*")}, ("*",), set()),
        ({"installs": ("bert",), "domains": ("*",)}, (), set()),
        ({"issuers": ("test",)}, (), EVERY_WAY),
        ({}, ("test",), EVERY_WAY),
        ({"installs": ("anna",), "scope": ("read",)}, (), DOWNLOADS),
    ],
)
async def test_key_needs_the_grant_or_an_install_right(fields, team_issuers, expected):
    async with open_site() as site:
        await site.upgrade()
        await site.api.services.access.teams.save_team("alice", Team(issuers=team_issuers))
        headers = await site.token("ci", **fields)
        assert await site.list_ways_to_key(headers) == expected
        assert (await site.send("GET", "/certificates/download?name=anna&part=leaf", headers)).status_code == 200
        if not expected:
            refusal = await site.send("GET", "/certificate/anna", headers)
            assert refusal.status_code == 403
            assert "restricted issuer 'test'" in await refusal.get_data(as_text=True)


async def test_key_cannot_be_carried_to_another_issuer():
    async with open_site(fallback={"open": MemoryCa()}) as site:
        await site.upgrade()
        headers = await site.token("ci")
        edit = {"name": "anna", "domain": "anna.example", "reuse_key": True}
        for change in ({"issuer": "open"}, {"issuer": "test", "move_to": "open"}):
            response = await site.send("PUT", "/certificate", headers, **edit, **change)
            assert "restricted issuer 'test'" in await response.get_data(as_text=True)

        leaf_pem = await (await site.send("GET", "/certificates/download?name=anna&part=leaf", headers)).get_data()
        leaf = x509.load_pem_x509_certificate(leaf_pem)
        builder = x509.CertificateBuilder(
            leaf.issuer, leaf.subject, leaf.public_key(), 7, NOW, NOW + timedelta(days=30), list(leaf.extensions)
        )
        own_pem = builder.sign(ec.generate_private_key(ec.SECP256R1()), hashes.SHA256()).public_bytes(Encoding.PEM)
        files = [{"name": "own.crt", "base64": base64.b64encode(own_pem).decode()}]
        response = await site.send("POST", "/certificate/import", headers, name="anna", files=files)
        assert "restricted issuer 'test'" in await response.get_data(as_text=True)


async def test_team_member_cannot_obtain_an_install_right_without_the_teams_grant():
    async with open_site() as site:
        await site.upgrade()
        tokens = site.api.harness.tokens
        installer = token_params(username="alice", installs=("anna",), duration="30d")
        host_token, _ = await tokens.create_token(installer)
        own_token, _ = await tokens.create_token(token_params(username="alice", duration="30d"), origin=MEMBER)
        edit = attrs.evolve(installer, id=own_token.id, keep_secret=True)
        certificate = site.api.harness.state.certificates.get("alice/anna")

        async def create_install_command():
            member = attrs.evolve(ALICE, id="kim", issuers=())
            site.api.services.certificates.authorization.authorize_installation(member, certificate)

        attempts = (
            lambda: tokens.create_token(installer, origin=MEMBER),
            lambda: tokens.rotate_secret(host_token.id, origin=MEMBER),
            lambda: tokens.replace_token(edit, origin=MEMBER),
            create_install_command,
        )
        for attempt in attempts:
            with pytest.raises(NameNotAllowed, match="restricted issuer 'test'"):
                await attempt()
        await site.api.services.access.teams.save_team("alice", Team(issuers=("test",)))
        for attempt in attempts:
            await attempt()


async def test_install_command_gives_the_key_or_fails():
    async with open_site() as site:
        await site.upgrade()

        async def enroll(headers):
            command = await (await site.send("POST", "/enrollments?owner=alice", ADMIN, name="anna")).get_json()
            return await site.send("POST", "/invitation/host", headers, code=command["enrollment_token"], host="web")

        assert (await enroll(await site.token("shared"))).status_code == 409
        enrollment = await (await enroll({})).get_json()
        assert await site.gets_key({"Authorization": f"Bearer {enrollment['token']}"})


@pytest.mark.exhaustive
@pytest.mark.parametrize("evidence", ["audit log", "last callers", "host report"])
async def test_upgrade_keeps_exactly_the_downloaded_keys(evidence):
    common = None if evidence == "audit log" else CommonConfig(audit_key_reads=False)
    async with open_site(common=common) as site:
        script = await site.token("script", duration="30d")
        idle = await site.token("idle")
        if evidence == "host report":
            report = {"host": "web", "certificates": [{"name": "anna", "issuer": "test", "domain": "anna.example"}]}
            assert (await site.send("POST", "/certificate/report", script, **report)).status_code < 300
        else:
            assert await site.gets_key(script)
        if evidence == "last callers":
            await site.api.services.activity.fetches.flush()
        await site.upgrade()

        assert await site.list_ways_to_key(script) == EVERY_WAY  # also after a renewal
        assert not await site.gets_key(script, "bert")
        assert not await site.gets_key(idle)
        alert = await site.read_alert()
        assert alert.title == get_runbook_entry("kept key rights").format_title()
        assert "(script) gets alice/anna" in alert.detail
        assert "idle" not in alert.detail
        with pytest.raises(NameNotAllowed):
            await site.api.harness.tokens.rotate_secret(site.find_token_id("script"), origin=MEMBER)


@pytest.mark.exhaustive
@pytest.mark.parametrize("right", [{"issuers": ["test"]}, {"installs": ["anna"]}])
async def test_explicit_right_ends_the_alert_and_replaces_the_kept_right(right):
    async with open_site() as site:
        script = await site.token("script")
        assert await site.gets_key(script)
        await site.upgrade()

        async def update(**fields):
            response = await site.send(
                "PUT", "/token", ADMIN, id=site.find_token_id("script"), keep_secret=True, **fields
            )
            assert response.status_code == 200, await response.get_data()

        await update(**right)
        assert await site.read_alert() is None
        await site.workers["key rights cleanup"]()
        assert await site.gets_key(script)
        await update(issuers=[], installs=[], domains=["*"])
        assert not await site.gets_key(script)


async def test_late_record_of_an_earlier_download_counts_but_no_later_download():
    async with open_site(common=CommonConfig(audit_key_reads=False)) as site:
        early = await site.token("early")
        late = await site.token("late")
        assert await site.gets_key(early)
        await site.upgrade()
        site.clock.at += timedelta(minutes=1)
        teams = site.api.services.access.teams
        await teams.save_team("alice", Team(issuers=("test",)))
        assert await site.gets_key(late)
        await teams.save_team("alice", Team())
        await site.api.services.activity.fetches.flush()
        site.clock.at += timedelta(minutes=2)
        await site.upgrade()
        assert await site.gets_key(early)
        assert not await site.gets_key(late)


async def test_rollback_of_storage_to_before_the_upgrade_releases_no_key():
    async with open_site() as site:
        idle = await site.token("idle")
        await site.upgrade()
        base = site.api.harness.base
        await base.storage.purge(keys.KEY_RULE_START.build_path(base.certificate_prefix))
        base.ring.storage.rolled_back = True
        await base.collections.reconcile(after_rollback=True)
        assert not await site.gets_key(idle)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_recent", [True, False])
async def test_no_key_is_released_between_a_restore_and_the_start_of_the_rule(is_recent):
    async with open_site() as site:
        polling = await site.token("polling")
        granted = await site.token("granted", issuers=("test",))
        restored_at = site.clock.at - timedelta(days=0 if is_recent else 1)
        reviews = site.api.harness.base.collections.open(RESTORE_REVIEWS)
        await reviews.edit(REVIEW_KEY, lambda _: RestoreReview(restored_at=restored_at))
        assert await site.gets_key(granted)
        assert await site.gets_key(polling) is not is_recent
        await site.upgrade()
        assert await site.gets_key(polling) is not is_recent


@pytest.mark.exhaustive
async def test_upgrade_that_fails_at_any_storage_call_stops_no_download_and_can_be_repeated():
    for successful_calls in count():
        async with open_site() as site:
            script = await site.token("script")
            idle = await site.token("idle")
            assert await site.gets_key(script)
            await trio.testing.wait_all_tasks_blocked()
            calls = count()

            async def fail_eventually(calls=calls, limit=successful_calls):
                await trio.lowlevel.checkpoint()
                if next(calls) >= limit:
                    raise StorageUnavailable("sealed")

            with patch.object(site.api.harness.storage, "_checkpoint", fail_eventually), suppress(Unavailable):
                await site.upgrade()
            assert await site.gets_key(script)
            await site.upgrade()
            assert await site.gets_key(script)
            assert not await site.gets_key(idle)
            if next(calls) <= successful_calls:
                break
    assert successful_calls > 2
