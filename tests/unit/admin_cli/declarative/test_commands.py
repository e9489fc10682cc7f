"""`export`, `diff` and `apply` against the API of an in-memory node."""

from __future__ import annotations

import errno
import stat
from datetime import timedelta
from pathlib import Path

import jsonschema
import pytest
import yaml

from acme_manager.admin_cli.declarative import server_check
from acme_manager.admin_cli.declarative.editor_schema import build_json_schema
from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.services.harness import MovableClock, token_params

pytestmark = pytest.mark.exhaustive

FILE = """\
version: 1
teams:
  - owner: shop
    groups: [shop-staff]
    contact: shop@example.com
    names: ["*.shop.example", " Bücher.example."]
    issuers: [test]
    max_certificates: 3
    max_orders_per_week: 50
    max_token_days: 400
    protected_names: [pay.shop.example]
    approved_names: [a.example]
tokens:
  - owner: shop
    name: ci
    purpose: no
    scope: [read, create]
    domains: ["*.shop.example"]
    issuers: [test]
    duration: 30d
    renewable_for: 1y
    rate_limit_window: 1h
    rate_limit_max_requests: 5
certificates:
  - owner: shop
    issuer: test
    domain: Bücher.example
    http_challenge: builtin
    bundle: false
  - owner: shop
    name: www
    issuer: test
    domain: www.shop.example
    san: [b.shop.example, a.shop.example]
    key_type: ec384
    reuse_key: true
    bundle: true
    days: 40
    renewal_days: 10
    labels: {tier: 1, env: prod}
"""


async def test_apply_is_idempotent_and_its_export_reproduces_the_server(monkeypatch):
    async with open_site() as first, open_site() as second:
        preview = await first.run("diff", FILE, ACME_MANAGER_API_KEY="auditor")
        assert preview.exit_code == 1
        assert "+ certificate shop/test/xn--bcher-kva.example\n" in preview.stdout
        assert preview.stdout.endswith("Plan: 4 to create.\n")
        assert (await first.run("apply", FILE)).exit_code == 2, "no confirmation"
        assert not first.services.access.teams.list_teams()

        applied = await first.run("apply", FILE, "--yes")
        assert applied.exit_code == 0, applied.stderr
        assert first.services.access.tokens.authenticate(applied.stdout.split()[-1]).token_name == "ci"
        assert await first.run("diff", FILE, "--prune") == (0, "No changes.\n", "")
        monkeypatch.setattr(server_check, "_MAX_BATCH_BYTES", 1)
        assert await first.apply(FILE) == {}

        exported = (await first.run("export", ACME_MANAGER_API_KEY="auditor")).stdout
        document = yaml.safe_load(exported)
        jsonschema.validate(document, build_json_schema())
        for section in ("teams", "tokens", "certificates"):
            assert [set(item) for item in document[section]] == [set(item) for item in yaml.safe_load(FILE)[section]]
        await second.apply((await first.run("export", None, "--json")).stdout)
        assert (await second.run("export")).stdout == exported


async def test_updates_keep_secrets_and_certificates_unless_the_plan_says_otherwise():
    clock = MovableClock()
    async with open_site(clock=clock) as site:
        secret = (await site.apply(FILE))["shop/ci"]["token"]
        respelled = FILE.replace("30d", "720h").replace("read, create", "create, read").replace("ec384", "EC384")
        assert await site.apply(respelled.replace("tier: 1, env: prod", "env: prod, tier: 1")) == {}

        edited = FILE.replace('    domains: ["*.shop.example"]\n', "").replace("1y", "200d").replace("prod", "test")
        changes = await site.apply(edited.replace("    max_orders_per_week: 50\n", ""))
        assert {name: (change["action"], *change["fields"]) for name, change in changes.items()} == {
            "shop": ("update", "max_orders_per_week"),
            "shop/ci": ("update", "domains", "renewable_for"),
            "shop/www": ("update", "labels"),
        }
        assert site.services.access.tokens.authenticate(secret).domains == ()

        edited = edited.replace("30d", "20d").replace("b.shop", "c.shop")
        shown = (await site.run("diff", edited)).stdout
        assert (
            "! token shop/ci (gets a new secret, and the old secret stops working)\n    duration: 30d -> 20d" in shown
        )
        assert "! certificate shop/www (is reissued)" in shown
        secret = (await site.apply(edited))["shop/ci"]["token"]
        assert site.services.access.tokens.authenticate(secret).duration == "20d"
        assert await site.apply(edited) == {}

        clock.at += timedelta(days=21)
        site.services.access.tokens.authenticate((await site.apply(edited))["shop/ci"]["token"])


async def test_prune_deletes_only_what_the_format_describes():
    async with open_site() as site:
        await site.apply(FILE)
        unnamed, _ = await site.services.access.tokens.create_token(token_params(username="shop", duration="1d"))
        in_use, bearer = await site.services.access.tokens.create_token(token_params(token_name="operator"))
        host, _ = await site.services.access.tokens.create_token(
            token_params(token_name="host"), (Certificate(owner="bob", name="a").ref,)
        )
        foreign = [
            Certificate(
                owner="shop", name="agent", issuer="test", domain="a.example", quoted_csr=encode_quoted_text("x")
            ),
            Certificate(owner="shop", name="client", issuer="test", domain="b.example", acme_account="1"),
            Certificate(owner="acme-server", name="api.tls", issuer="test", domain="c.example"),
        ]
        for certificate in foreign:
            site.server.api.harness.state.certificates.put(certificate.key, certificate)
        empty = "version: 1\nteams: []\ntokens: []\ncertificates: []\n"
        assert await site.apply(empty) == {}
        assert await site.apply("version: 1\n", "--prune") == {}
        await site.run("apply", empty, "--prune", "--yes", "--dry-run")
        takeover = "version: 1\ncertificates: [{owner: shop, name: agent, issuer: test, domain: a.example}]"
        assert "has its key" in (await site.run("diff", takeover)).stderr

        changes = await site.apply(empty, "--prune", ACME_MANAGER_TOKEN=bearer)

        assert list(changes) == ["shop/www", "shop/test/xn--bcher-kva.example", "shop/ci", f"shop/{unnamed.id}", "shop"]
        assert changes[f"shop/{unnamed.id}"]["note"] == "is revoked with its team"
        assert {token.id for token in site.services.access.tokens.list_tokens()} == {in_use.id, host.id}
        assert site.list_certificates() == sorted(certificate.key for certificate in foreign)


async def test_what_the_server_would_refuse_is_reported_with_its_line_before_any_change():
    text = """\
version: 1
teams:
  - {owner: shop, names: ["*.shop.example"], max_certificates: 1, max_token_days: 7}
  - {owner: Shop}
  - {owner: blog, issuers: [nope]}
tokens:
  - {owner: shop, name: ci, scope: [read], duration: 30d}
  - {owner: blog, name: CI, scope: [all]}
  - {owner: a/b, name: ci, scope: [read]}
certificates:
  - {owner: shop, issuer: test, domain: a.example}
  - {owner: shop, issuer: test, domain: a.shop.example}
  - {owner: shop, issuer: test, domain: A.shop.example.}
  - {owner: shop, issuer: test, domain: b.shop.example}
  - {owner: acme-server, issuer: test, domain: a.example}
  - {owner: blog, issuer: test, domain: a.example, profile: nope}
  - owner: blog
    issuer: nope
    domain: a..example
"""
    async with open_site() as site:
        result = await site.run("apply", text, "--yes", "--json")
        assert result.exit_code == 2
        assert [(mistake["line"], mistake["path"]) for mistake in result.json()["mistakes"]] == [
            (4, "teams[1].owner"),
            (5, "teams[2].issuers"),
            (7, "tokens[0].duration"),
            (8, "tokens[1].name"),
            (8, "tokens[1].scope"),
            (9, "tokens[2].owner"),
            (11, "certificates[0]"),
            (13, "certificates[2]"),
            (14, "certificates[3]"),
            (15, "certificates[4].owner"),
            (16, "certificates[5].profile"),
            (18, "certificates[6].issuer"),
            (19, "certificates[6].domain"),
        ]
        assert (
            "<stdin>:13: certificates[2]: the certificate shop/test/a.shop.example is declared twice" in result.stderr
        )
        assert not site.services.access.teams.list_teams()
        assert (await site.run("diff", text)).exit_code == 2
        assert (await site.run("diff", FILE, ACME_MANAGER_API_KEY="wrong")).exit_code == 3
        assert "remove the space" in (await site.run("diff", "version: 1\nteams: [{owner: 'a '}]")).stderr
        pasted_key = "version: 1\nteams:\n  - owner: a\n    contact: '-----BEGIN PRIVATE KEY----- MIGH'\n"
        assert "<stdin>:4: teams[0].contact: " in (await site.run("diff", pasted_key)).stderr


async def test_new_secret_survives_failures(tmp_path, monkeypatch):
    async def refuse_order(_name):
        raise IssuanceFailed("the CA refused the order")

    async with open_site(before=refuse_order) as site:
        old, _ = await site.services.access.tokens.create_token(token_params(token_name="old"))
        (tmp_path / "file").touch()
        unwritable = await site.run("apply", FILE, "--yes", "--token-dir", str(tmp_path / "file"))
        assert unwritable.exit_code == 2
        assert not site.services.access.teams.list_teams()

        result = await site.run("apply", FILE, "--yes", "--json", "--prune", "--token-dir", str(tmp_path / "tokens"))
        assert result.exit_code == 1
        assert [change["status"] for change in result.json()["changes"]] == [
            *("applied", "applied"),
            *("failed", "failed", "skipped"),
        ]
        secret_file = tmp_path / "tokens/shop/ci"
        secret = secret_file.read_text().strip()
        assert stat.S_IMODE(secret_file.stat().st_mode) == 0o600
        assert site.services.access.tokens.authenticate(secret).token_name == "ci"
        assert secret not in result.stdout + result.stderr
        assert site.services.access.tokens.get_token(old.id)

        def fill_disk(*_):
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(Path, "replace", fill_disk)
        text = "version: 1\ntokens: [{owner: bob, name: new, scope: [read]}]"
        changes = await site.apply(text, "--token-dir", str(tmp_path / "tokens"))
        assert site.services.access.tokens.authenticate(changes["bob/new"]["token"]).token_name == "new"


async def test_protected_name_waits_for_approval():
    text = "version: 1\nteams: [{owner: pay, protected_names: [pay.example]}]\n"
    text += "certificates: [{owner: shop, issuer: test, domain: pay.example}]\n"
    async with open_site() as site:
        result = await site.run("apply", text, "--yes")
        assert result.exit_code == 5
        assert "acme-manager approval approve" in result.stderr
        assert site.list_certificates() == []
