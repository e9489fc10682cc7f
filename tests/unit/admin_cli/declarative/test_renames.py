"""`moved_from`: renamed certificates and tokens keep their keys and secrets."""

from __future__ import annotations

from unittest import mock

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import IssuanceFailed, StorageDenied
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN

pytestmark = pytest.mark.exhaustive

TEAMS = "version: 1\nteams: [{owner: web, max_certificates: 1}, {owner: shop}]\n"


def describe(*certificates):
    items = (f"{{issuer: test, domain: a.example, {keys}}}" for keys in certificates)
    return f"{TEAMS}certificates: [{', '.join(items)}]\n"


async def read_key_and_serial(site, key):
    stored = await site.services.certificate_moves.store.read(CertificateId.from_key(key))
    return stored.private_key, stored.certificate.serial


async def test_certificate_keeps_its_key_and_stays_revocable_through_renames():
    async with open_site() as site, audited(site.server.api):
        api = site.server.api
        await site.apply(describe("owner: web"))
        old_key = "web/test/a.example"
        await site.services.certificates.actions.renew(CertificateId.from_key(old_key), "it is due")
        before = await read_key_and_serial(site, old_key)
        for keys, new_key in (
            ("owner: web, name: www", "web/www"),
            ("owner: web, name: WWW, labels: {a: b}", "web/WWW"),
            ("owner: shop, name: front", "shop/front"),
            ("owner: shop", "shop/test/a.example"),
        ):
            text = describe(f"{keys}, moved_from: {old_key}")
            assert f"> certificate {old_key} to {new_key} (keeps its key" in (await site.run("diff", text)).stdout
            await site.apply(text, "--prune")
            assert site.list_certificates() == [new_key]
            assert await read_key_and_serial(site, new_key) == before
            assert await site.apply(text, "--prune") == {}
            old_key = new_key

        assert len(await entries(api, "?action=certificate.rename")) == 8
        await api.client.delete("/api/v1/certificate/test/a.example?owner=shop&revoke=true", headers=ADMIN)
        assert len(api.harness.ca.revoked) == len(api.harness.ca.placed) == 2


@pytest.mark.parametrize("failing_operation", ["put", "purge"])
async def test_interrupted_rename_loses_nothing_and_is_completed(failing_operation, monkeypatch):
    async def deny(key, *_arguments, **_options):
        raise StorageDenied(f"Vault denies access to {key}")

    async with open_site() as site:
        await site.apply(describe("owner: web, name: old"))
        before = await read_key_and_serial(site, "web/old")
        text = describe("owner: web, name: new, moved_from: web/old, labels: {a: b}")
        with monkeypatch.context() as patch:
            patch.setattr(site.server.api.harness.storage, failing_operation, deny)
            result = await site.run("apply", text, "--yes", "--prune", "--json")
        assert [change["status"] for change in result.json()["changes"]] == ["failed", "skipped"]
        assert await read_key_and_serial(site, "web/old") == before

        await site.apply(text, "--prune")

        assert site.list_certificates() == ["web/new"]
        assert await read_key_and_serial(site, "web/new") == before
        assert await site.apply(text, "--prune") == {}


async def test_name_changes_only_with_the_new_version(monkeypatch):
    async with open_site() as site:
        await site.apply(describe("owner: web, name: old"))
        text = describe("owner: web, name: new, moved_from: web/old, key_type: ec384")
        with monkeypatch.context() as patch:
            patch.setattr(site.server.api.harness.ca, "place_order", mock.AsyncMock(side_effect=IssuanceFailed("no")))
            result = await site.run("apply", text, "--yes", "--prune", "--json")
        assert [change["status"] for change in result.json()["changes"]] == ["skipped", "failed"]
        assert site.list_certificates() == ["web/old"]

        await site.apply(text, "--prune")

        assert site.list_certificates() == ["web/new"]
        assert await site.apply(text, "--prune") == {}


async def test_rename_and_reissue_fit_into_a_full_quota():
    async with open_site() as site:
        await site.apply(describe("owner: web, name: old"))
        text = describe("owner: web, name: new, moved_from: web/old, san: [b.example]")
        assert (await site.apply(text))["web/new"]["action"] == "replace"
        assert await site.apply(text, "--prune") == {}


async def test_impossible_renames_are_refused_before_any_change():
    async with open_site() as site:
        await site.apply(describe("owner: web, name: www", "owner: shop, name: a", "owner: shop, name: b"))
        installed = InstalledCertificate(name="www", issuer="test", domain="a.example")
        site.services.hosts.reports.accept_report(
            "web", AgentHostReport(host="web1", version="1", certificates=(installed,))
        )
        for certificates, message in (
            (["owner: shop, name: b, moved_from: shop/a"], "a different certificate shop/b already exists"),
            (["owner: shop, name: a", "owner: shop, name: c, moved_from: shop/a"], "is also declared or moved"),
            ([f"owner: shop, name: {name}, moved_from: shop/a" for name in "cd"], "is also declared or moved"),
            (["owner: shop, name: c, moved_from: web/www"], "the host web1 uses this certificate"),
            (["owner: web, name: www", "owner: web, name: c, moved_from: shop/a"], "quota"),
            (["owner: shpo, name: c, moved_from: shop/a"], "did you mean 'shop'"),
            (["owner: shop, name: B, moved_from: shop/a"], "too similar"),
            (["owner: shop, name: a/b, moved_from: shop/a"], "path separator"),
        ):
            result = await site.run("apply", describe(*certificates), "--yes", "--prune")
            assert (result.exit_code, message in result.stderr) == (2, True), result.stderr
        takeover = "version: 1\nteams: [{owner: pay}]\n"
        takeover += "certificates: [{owner: pay, name: a, issuer: test, domain: a.example, moved_from: shop/a}]"
        refused = await site.run("apply", takeover, "--yes", "--owner", "pay")
        assert "moved_from: the owner 'shop' is outside the limit" in refused.stderr
        missing = await site.run("diff", describe("owner: shop, name: c, moved_from: shop/typo"))
        assert "+ certificate shop/c (there is no certificate shop/typo to rename)" in missing.stdout

        for body, headers, status in (
            ({"new_id": "shop/c", "preview": True}, {}, 200),
            ({"new_id": "shop/c"}, {"If-Match": '"1"'}, 412),
            ({"new_id": "shop/a"}, {}, 400),
            ({"new_id": "shop"}, {}, 400),
            ({"new_id": "shop/test/b.example"}, {}, 400),
            ({"new_id": "acme-server/a"}, {}, 400),
            ({"new_id": "web/a"}, {}, 403),
        ):
            response = await site.server.api.client.post(
                "/api/v1/certificate/rename", json={"id": "shop/a", **body}, headers={**ADMIN, **headers}
            )
            assert response.status_code == status, body
        assert site.list_certificates() == ["shop/a", "shop/b", "web/www"]


async def test_renamed_token_keeps_its_secret_and_its_owner():
    template = "version: 1\ntokens: [{{scope: [read], {}}}]"
    async with open_site() as site:
        secret = (await site.apply(template.format("owner: web, name: old")))["web/old"]["token"]
        text = template.format("owner: web, name: new, moved_from: web/old, purpose: CI")
        await site.apply(text, "--prune")
        token = site.services.access.tokens.authenticate(secret)
        assert (token.token_name, token.purpose) == ("new", "CI")
        assert await site.apply(text, "--prune") == {}

        other_owner = await site.run("diff", template.format("owner: shop, name: new, moved_from: web/new"))
        assert "a token can't move to another owner" in other_owner.stderr
        await site.apply(template.format("owner: web, name: old"))
        assert "both exist" in (await site.run("diff", text)).stderr


async def test_token_installs_a_certificate_through_a_rename():
    async with open_site() as site:
        await site.apply(describe("owner: web, name: www"))
        body = {"username": "web", "token_name": "host", "scope": ["read"]}
        await site.server.api.client.post("/api/v1/token", json=body, headers=ADMIN)
        tokens = "tokens: [{owner: web, name: host, scope: [read], installs: [www]}]\n"
        for keys in ("owner: web, name: www", "owner: web, name: front, moved_from: web/www"):
            await site.apply(describe(keys) + tokens)
            assert await site.apply(describe(keys) + tokens) == {}
        [token] = [token for token in site.services.access.tokens.list_tokens() if token.installs]
        assert token.certificates == ("web/front",)
        result = await site.run("token", None, "update", "host", "--install", "front")
        assert site.services.access.tokens.get_token(token.id).installs == ("front",), result.stderr


@pytest.mark.parametrize("only_installs", [False, True])
async def test_rename_needs_no_flag_if_the_hosts_follow(only_installs):
    async with open_site() as site:
        created = await site.apply(describe("owner: web, name: www") + "tokens: [{owner: web, name: a, scope: [read]}]")
        token = site.services.access.tokens.authenticate(created["web/a"]["token"])
        installed = InstalledCertificate(name="www", issuer="test", domain="a.example", only_installs=only_installs)
        report = AgentHostReport(host="web1", certificates=(installed,))
        site.services.hosts.reports.accept_report("web", report, sender=token.id)
        result = await site.run("apply", describe("owner: web, name: new, moved_from: web/www"), "--yes")
        assert ("--allow-in-use" in result.stderr) != only_installs
        assert site.list_certificates() == ["web/new" if only_installs else "web/www"]


@pytest.mark.parametrize("keys", ["owner: web", "owner: web, name: www"])
async def test_plan_says_how_to_keep_an_imported_certificate_that_renews_automatically(keys):
    async with open_site() as site:
        text = describe(keys).replace("max_certificates: 1", "max_certificates: 3")
        await site.apply(text.replace("a.example", "b.example"))
        certificates = site.server.api.harness.state.certificates
        ((_, issued),) = certificates.items()
        automated = replace(issued, domain="a.example", issuer="imported", moved_to="test")
        certificates.put(automated.key, automated)
        result = await site.run("diff", text)
        assert "write 'issuer: imported'" in result.stdout + result.stderr
        assert (await site.run("diff", text.replace("issuer: test", "issuer: imported"))).exit_code == 0
