"""The commands of `acme-manager`, against the API of an in-memory node with two teams and a host."""

from __future__ import annotations

import shutil
import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key, pkcs12

from acme_manager.admin_cli.api import client
from acme_manager.admin_cli.api.client import ApiClient
from acme_manager.common.errors import IssuerUnavailable, StorageUnavailable
from acme_manager.domain.certificates.names import derive_certificate_name
from tests.integration.site import case
from tests.unit.admin_cli.cli import SHOP, open_cli, work_in_empty_folder
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.access import harness
from tests.unit.server.access.harness import DOMAIN, HOST, PROTECTED_DOMAIN
from tests.unit.server.access.principals import Principal
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.web.access.helpers import configure_common

pytestmark = pytest.mark.exhaustive

__all__ = ["work_in_empty_folder"]  # fixtures

BLOG = Principal.OTHER_TOKEN


def is_private(name: str) -> bool:
    return stat.S_IMODE(Path(name).stat().st_mode) == 0o600


async def test_certificates_are_requested_updated_and_downloaded(tmp_path, monkeypatch):
    async with open_cli() as cli:
        with case("a request names what is missing"):
            assert "--issuer test" in await cli.text("certificate request a.shop.example", SHOP, expect=2)
            wildcard = "certificate request '*.shop.example' --issuer other"
            assert "a wildcard needs DNS-01" in await cli.text(wildcard, SHOP, expect=2)
        with case("a SPIFFE ID gets the same name as in the web UI"):
            spiffe_id = "spiffe://shop.example/a..b/worker"
            result = await cli.run(f"certificate request {spiffe_id} --issuer test --dry-run", SHOP, expect=4)
            assert f"--name {derive_certificate_name(spiffe_id)}." in result.stderr
        with case("a request prints no private key"):
            line = "certificate request a.shop.example b.shop.example --issuer test --name site --label env=prod"
            record = await cli.json(line, SHOP)
            assert (record["id"], record["san"], "private_key" in record) == ("shop/site", "b.shop.example", False)
        with case("lists have all pages, and filters"):
            monkeypatch.setattr(client, "_PAGE_SIZE", 1)
            assert len(await cli.json("certificate list")) == 2
            assert len(await cli.json("certificate list --limit 1")) == 1
            assert [entry["id"] for entry in await cli.json("certificate list --label env=prod")] == ["shop/site"]
            assert await cli.json("certificate list", BLOG) == []
            assert DOMAIN in await cli.text("certificate list --csv")
        with case("an update keeps the other settings"):
            record = await cli.json("certificate update a.shop.example --key-type 'ECDSA P-384'")
            assert (record["key_type"], record["san"], record["labels"]) == ("ec384", "b.shop.example", "env=prod")
            assert "labels" not in await cli.json("certificate update site --clear labels")
            command = f"certificate update {DOMAIN} --domain x.shop.example"
            assert "--allow-in-use" in await cli.text(command, SHOP, expect=1)
        with case("PEM files"):
            configure_common(cli.scene.harness.services, admin_key_downloads=False)
            assert "private key is not included" in await cli.text("certificate download site")
            assert not (tmp_path / "site.key").exists()
            await cli.confirm("certificate download site", SHOP)
            key = load_pem_private_key((tmp_path / "site.key").read_bytes(), None)
            leaf, *_ = x509.load_pem_x509_certificates((tmp_path / "site.crt").read_bytes())
            assert (leaf.public_key() == key.public_key(), is_private("site.key")) == (True, True)
            assert "admin_key_downloads" in await cli.text("certificate download site --part key", expect=3)
        with case("a certificate is never written beside the key of another certificate"):
            await cli.run("certificate download site --yes")
            shutil.copy(tmp_path / "site.key", tmp_path / f"{DOMAIN}.key")
            assert "does not belong" in await cli.text(f"certificate download {DOMAIN} --yes", expect=1)
            assert not (tmp_path / f"{DOMAIN}.crt").exists()
        with case("PKCS#12"):
            await cli.run("certificate download site --part pkcs12 -o iis.pfx", SHOP, stdin="correct horse\n")
            assert pkcs12.load_pkcs12((tmp_path / "iis.pfx").read_bytes(), b"correct horse").cert.certificate == leaf
            assert is_private("iis.pfx")
        with case("a CSR is sent, but never a private key"):
            line = "certificate request c.shop.example --issuer test --owner shop --csr"
            assert "contains a private key" in await cli.text(f"{line} site.key", expect=2)
            (tmp_path / "c.der").write_bytes(build_csr("c.shop.example"))
            await cli.run(f"{line} c.der")
            assert "has no private key" in await cli.text(
                "certificate download c.shop.example --part key", SHOP, expect=1
            )


async def test_spaces_around_a_password_are_removed_with_a_warning(tmp_path):
    async with open_cli() as cli:
        line = f"certificate download {DOMAIN} -o shop.pfx --password-file - --yes"
        assert "whitespace" not in await cli.text(line, SHOP, stdin="horse\r\n")
        assert "whitespace" in await cli.text(line, SHOP, stdin="horse \n")
        assert pkcs12.load_pkcs12((tmp_path / "shop.pfx").read_bytes(), b"horse").key is not None


async def test_administrator_downloads_keys(tmp_path, monkeypatch):
    async with open_cli() as cli, audited(cli.scene):
        download = f"certificate download {DOMAIN}"
        assert f"{DOMAIN}.key" in await cli.text(f"{download} --dry-run")
        await cli.run(download)
        await cli.run(download, expect=2)  # would overwrite the files
        assert len(cli.scene.harness.audit.recent_entries_for_action("key.download")) == 1
        key = (tmp_path / f"{DOMAIN}.key").read_bytes()
        leaf, _, _ = x509.load_pem_x509_certificates((tmp_path / f"{DOMAIN}.crt").read_bytes())
        assert leaf.public_key() == load_pem_private_key(key, None).public_key()
        assert is_private(f"{DOMAIN}.key")
        assert "PRIVATE" not in (tmp_path / f"{DOMAIN}.crt").read_text()
        assert await cli.text(f"{download} --part key") == key.decode()
        for _ in range(2):
            await cli.run(f"{download} --part combined -o haproxy.pem --yes")
        assert (tmp_path / "haproxy.pem").read_bytes() == key + (tmp_path / f"{DOMAIN}.crt").read_bytes()
        assert is_private("haproxy.pem")
        await cli.run(f"{download} -o iis.pfx", stdin="correct horse\n")
        assert pkcs12.load_pkcs12((tmp_path / "iis.pfx").read_bytes(), b"correct horse").cert.certificate == leaf
        with case("a server of an earlier release"):
            get = ApiClient.get
            monkeypatch.setattr(
                ApiClient, "get", lambda self, path, query=None: get(self, path.replace("key-access", "unknown"), query)
            )
            assert "token create --owner shop" in await cli.text(f"{download} --yes")


async def test_certificates_are_renewed_deleted_and_revoked_by_an_unambiguous_name():
    async with open_cli() as cli:
        record = await cli.json("certificate request a.shop.example b.shop.example --issuer test --name site", SHOP)
        with case("an ambiguous or unknown name changes nothing"):
            await cli.run("certificate request a.shop.example --issuer test", SHOP)
            assert "shop/test/a.shop.example" in await cli.text("certificate revoke a.shop.example --yes", expect=2)
            assert "shop/site" in await cli.text("certificate revoke b.shop.example --yes", expect=1)
            await cli.run("certificate revoke shop/site --yes", BLOG, expect=1)
        with case("renew, delete, restore and revoke"):
            assert (await cli.json("certificate renew site"))["serial"] != record["serial"]
            await cli.confirm("certificate revoke site --earlier-versions")
            restore = (await cli.confirm("certificate delete site")).partition("acme-manager ")[2]
            [deleted] = await cli.json("certificate list-deleted site --owner shop")
            assert (deleted["certificate"]["id"], deleted["restorable"]) == ("shop/site", True)
            assert "certificate restore ID" in await cli.text("certificate list-deleted", SHOP)
            assert await cli.json("certificate list-deleted --owner blog") == []
            assert "Restored shop/site" in await cli.text(restore)
            await cli.confirm("certificate revoke site --reason cessationOfOperation")
            await cli.run("certificate restore shop/site", expect=1)
            assert "was revoked" in await cli.text("certificate list-deleted site")


def build_csr(domain: str) -> bytes:
    key = ec.generate_private_key(ec.SECP256R1())
    builder = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.DNSName(domain)]), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER)


async def test_tokens_teams_and_approvals(tmp_path):
    async with open_cli() as cli:
        with case("a new token expires, and only its secret goes to standard output"):
            result = await cli.run("token create --owner shop --name ci --scope create,read --domain '*.shop.example'")
            assert cli.scene.services.access.tokens.authenticate(result.stdout.strip()).duration == "90d"
        with case("an empty variable or an unwritable file creates no token"):
            count = len(await cli.json("token list"))
            await cli.run("token create --owner shop --scope read --domain ''", expect=2)
            await cli.run("token create --owner shop --scope read -o missing/token", expect=2)
            assert len(await cli.json("token list")) == count
        with case("rotation and updates keep the restrictions"):
            await cli.confirm("token rotate shop/ci --duration 30d -o ci.token")
            token = await cli.json("token update ci --purpose deploy --renewable-for 1y")
            assert (token["domains"], token["duration"], token["purpose"]) == (["*.shop.example"], "30d", "deploy")
            assert (
                cli.scene.services.access.tokens.authenticate((tmp_path / "ci.token").read_text().strip()).id
                == token["id"]
            )
            assert is_private("ci.token")
            assert "HMAC key" in await cli.text("acme-client eab ci")
            assert "domains" not in await cli.json("token update ci --clear domains")
            await cli.confirm("token revoke ci")
            await cli.run("token show ci", expect=1)
        with case("a secret in place of an ID is not repeated"):
            assert cli.scene.bearers[SHOP] not in await cli.text(f"token show {cli.scene.bearers[SHOP]}", expect=1)
        with case("a team"):
            await cli.run("team create pay --group staff --contact pay@example.com --max-certificates 5")
            await cli.run("team create pay", expect=1)
            team = await cli.json("team update pay --max-token-days 90 --clear max-certificates")
            assert (team["groups"], team["contact"], team["max_certificates"]) == (["staff"], "pay@example.com", 0)
            await cli.run("token create --owner pay --scope read")
            assert "Deleted the team" in await cli.confirm("team delete pay")
            assert await cli.json("token list --owner pay") == []
        with case("another team's name"):
            line = f"certificate request {PROTECTED_DOMAIN} --issuer test --purpose checkout"
            approve = (await cli.text(line, BLOG, expect=5)).partition("acme-manager ")[2]
            (request,) = await cli.json("approval list --status pending", SHOP)
            assert "checkout" in await cli.text(f"approval show {request['id']}", SHOP)
            assert request["id"] in await cli.text("approval list-queued", BLOG)
            await cli.confirm(f"approval cancel blog/test/{PROTECTED_DOMAIN}", BLOG)
            assert "is denied" in await cli.confirm(f"approval deny {request['id']} --reason reserved", SHOP)
            assert "reserved" in await cli.text(f"approval show {request['id']}", BLOG)
            await cli.run(approve, BLOG, expect=1)
            assert "is approved" in await cli.text(approve, SHOP)
            assert "Issued blog/test/" in await cli.text(line, BLOG)
            assert "is withdrawn" in await cli.confirm(f"approval withdraw {request['id']}", SHOP)


async def test_status_hosts_discovery_and_audit(tmp_path):
    async with open_cli() as cli, audited(cli.scene):
        with case("status explains an alert, and its commands work as printed"):
            await harness.given_failed_request(cli.scene)
            status = await cli.text("status", SHOP, expect=4)
            assert "the CA refuses" in status
            commands = [
                line.partition(": acme-manager ")[2] for line in status.splitlines() if ": acme-manager " in line
            ]
            assert "the CA refuses" in await cli.text(commands[0], SHOP, expect=4)
            assert "failed.shop.example" in await cli.text(f"alert show {cli.scene.values['alert']}")
            assert "Dismissed 1" in await cli.text(commands[-1], SHOP)
        with case("a certificate shows what its hosts serve"):
            await cli.run(f"certificate renew {DOMAIN}")
            assert f"{HOST}  Deploying" in await cli.text(f"certificate show {DOMAIN}")
            assert f"shop/test/{DOMAIN}  Deploying" in await cli.text(f"host show {HOST}")
        with case("discovered certificates"):
            (tmp_path / "found.pem").write_text(
                pem(make_certificate("printer.example", "printer.example", by="Another CA"))
            )
            assert "Imported 1" in await cli.text("discovery import found.pem")
            (entry,) = await cli.json("discovery list printer")
            assert "discovery list --key-type" in await cli.text(f"certificate list --key-type {entry['key_type']}")
            await cli.run(f"discovery ignore --reason vendor -- {entry['id']}")
            assert "vendor" in await cli.text(f"discovery show -- {entry['id']}")
            await cli.run(f"certificate download {DOMAIN} --part pkcs12 -o with-key.pfx", SHOP, stdin="correct horse")
            assert "Nothing was sent" in await cli.text("discovery import with-key.pfx", expect=2)
        with case("hosts"):
            assert "/install/" in (await cli.run(f"host add {DOMAIN}")).stdout
            await cli.run(f"host redeploy {HOST}")
            assert f"Revoke and delete shop/test/{DOMAIN}" in await cli.text(f"host lock-out {HOST} --dry-run")
            await cli.confirm(f"host remove {HOST} --revoke-tokens")
            assert await cli.json("host list") == []
        with case("who did that?"):
            await cli.run(f"certificate delete {DOMAIN} --yes", SHOP)
            (entry,) = await cli.json("audit list store --action certificate.delete")
            assert entry["actor"] == f"token {cli.scene.plain_token.id}"
        with case("ACME clients and nodes"):
            await harness.given_pending_account(cli.scene)
            (account,) = await cli.json("acme-client list-pending")
            await cli.confirm(f"acme-client deny --reason unknown -- {account['id']}")
            await cli.run(f"acme-client approve --token {cli.scene.values['token']} -- {account['id']}")
            assert await cli.json("acme-client list-pending") == []
            await cli.confirm(f"cluster remove-node {cli.scene.values['dead_node']}")
            await cli.confirm("cluster accept-storage")


async def test_bulk_operations_show_a_preview_and_need_a_selection():
    async with open_cli() as cli:
        assert "--all" in await cli.text("operation revoke --yes", expect=2)
        assert "0 certificates" in await cli.text("operation revoke --owner nobody --yes", expect=1)
        assert (await cli.json("operation replace --owner shop --revoke-old --dry-run"))["total"] == 1
        assert await cli.json("operation list") == []
        assert "Changed 1" in await cli.confirm("operation label --owner shop --add-label env=prod")
        assert "Not possible" in await cli.text("operation transfer --owner shop --new-owner blog --yes", expect=4)
        assert "Selected: 1 certificate" in await cli.confirm("operation renew --label env=prod --no-wait")
        (operation,) = await cli.json("operation list")
        assert "is paused" in await cli.text(f"operation pause {operation['id']}")
        assert "0 of 1" in await cli.text(f"operation wait {operation['id']}", expect=4)
        assert "is running" in await cli.text(f"operation resume {operation['id']}")
        assert "is aborted" in await cli.confirm(f"operation abort {operation['id']}")


async def test_lock_out_revokes_the_token_of_a_host():
    async with open_cli() as cli:
        assert "no offline hosts" in await cli.confirm("host prune")
        assert "no agent packages" in await cli.text("host upgrade", expect=1)
        assert "Revoked 1 token" in await cli.confirm(f"host lock-out {HOST}")
        await cli.run("certificate list", Principal.HOST_TOKEN, expect=3)


async def test_read_commands_print_text_and_json():
    expected_texts = {
        "alert list": "",
        "certificate list": DOMAIN,
        f"certificate show {DOMAIN}": "Versions",
        "cluster show": "node-2",
        "cluster preview-cleanup": "keep=",
        "dns show": "Default challenges",
        "host list": HOST,
        "host list --tokens-without-host": "LAST USED",
        "host list --unreported": "No enrolled host",
        "issuer list": "https://ca.test/dir",
        "issuer show test": "other",
        "issuer list-rate-limits": DOMAIN,
        "issuer list-roots test": "Root",
        "issuer download test": "BEGIN CERTIFICATE",
        "receiver list": "chat",
        "receiver show chat": "config",
        "report inventory": "shop=2",
        "report compliance": "Needs attention:",
        "team list": "shop-staff",
        "team show shop": PROTECTED_DOMAIN,
        "token list": "shop",
    }
    async with open_cli() as cli, audited(cli.scene):
        await harness.given_private_ca(cli.scene)
        await harness.given_acme_certificate(cli.scene)
        expected_texts[f"acme-client list {cli.scene.tokens[Principal.ACME_ACCOUNT].id}"] = harness.ACME_DOMAIN
        for line, expected in expected_texts.items():
            assert expected in await cli.text(line), line
            assert isinstance(await cli.json(line), list | dict), line


async def test_receivers_take_their_secrets_from_standard_input():
    url = "https://hooks.slack.com/services/T0AAAAAAA/B0BBBBBBB/cccccccccccccccccccccccc"
    async with open_cli() as cli:
        assert "--url-file" in await cli.text("receiver create ops --type slack", expect=2)
        output = await cli.text("receiver create ops --type slack --owner shop --quiet-hours sat,sun", stdin=url)
        assert "receiver resume ops" in await cli.text("receiver pause ops")
        receiver = await cli.json("receiver update ops --min-severity critical --clear owners")
        assert (receiver["type"], receiver["owners"], receiver["quiet_hours"]) == ("slack", [], ["sat,sun"])
        assert "paused" in await cli.text("receiver list")
        assert not (await cli.json("receiver resume ops"))["paused"]
        assert "cccc" not in output + await cli.text("receiver show ops")
        await cli.run("receiver create ops --type slack", stdin=url, expect=1)
        await cli.confirm("receiver delete ops")
        await cli.run("receiver show ops", expect=1)
        assert "Not delivered" in await cli.text("receiver test chat", expect=1)  # its URL can't be read


async def test_earlier_versions_that_the_ca_has_not_revoked_are_not_reported_as_revoked(monkeypatch):
    async def refuse(*_arguments, **_options):
        raise IssuerUnavailable("the CA is down")

    async with open_cli() as cli:
        await harness.given_renewal(cli.scene)
        monkeypatch.setattr(cli.scene.harness.ca, "revoke_certificate", refuse)
        output = await cli.text(f"certificate revoke {DOMAIN} --earlier-versions --yes", expect=1)
        assert "revocation is pending" in output
        assert "the CA is down" in await cli.text(f"certificate show {DOMAIN}")


async def test_commands_say_what_becomes_of_a_deleted_certificate_and_of_a_mistyped_owner():
    async with open_cli() as cli:
        request = "certificate request {} --name old --owner shop --issuer test"
        assert "Warning" not in await cli.text(request.format("a.shop.example"))
        await cli.run("certificate delete shop/old --yes")
        await cli.run(request.format("b.shop.example"))
        assert "with --new-name" in await cli.text("certificate list-deleted")
        refusal = await cli.text("certificate restore shop/old", expect=1)
        advice = refusal.partition("Run: acme-manager ")[2].strip()
        assert "Restored shop/first." in await cli.text(advice.replace("NAME", "first"))
        assert "a.shop.example" in await cli.text("certificate show shop/first")
        await cli.run("certificate revoke shop/old --yes")
        assert "was revoked" in await cli.text("certificate restore shop/old", expect=1)
        assert "'shpo' has no certificates" in await cli.text("operation revoke --owner shop --owner shpo --dry-run")


async def test_search_says_what_it_found_and_what_it_could_not_search(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.features.search.storage_index._STEP_TIMEOUT_SECONDS", 120)
    async with open_cli() as cli:
        (current,) = [
            result for result in (await cli.json(f"search {DOMAIN}"))["results"] if result["kind"] == "current"
        ]
        await cli.run(f"certificate renew {DOMAIN}")
        text = await cli.text(f"search serial={current['serial']}")
        assert text.splitlines()[1].startswith("earlier")
        await cli.run(text.partition("History: acme-manager ")[2])
        assert "Nothing matches." in await cli.text(f"search {current['serial']}", BLOG)
        cli.scene.harness.storage.down = StorageUnavailable("storage is sealed")
        assert "storage is sealed" in await cli.text(f"search {'ab' * 32}", expect=4)


async def test_audit_entry_is_one_line_with_details_on_request():
    async with open_cli() as cli, audited(cli.scene):
        cli.scene.harness.audit.record_action(
            action="token.create", subject=None, actor="API key", purpose="ben", status=403, error="read-only key"
        )
        _heading, line = (await cli.run("audit list --actor ben")).stdout.splitlines()
        assert line.endswith("ben (API key)  Denied")
        details = await cli.text("audit list --actor 'ben (API key)' --details")
        assert "read-only key" in details
        assert "Purpose:" not in details
        assert "Did you mean 'token.revoke'?" in (await cli.run("audit export --action token.revoked")).stderr


async def test_audit_list_names_alerts_and_takes_today_and_yesterday(monkeypatch):
    async with open_cli() as cli, audited(cli.scene):
        monkeypatch.setattr("acme_manager.admin_cli.parsing.options.get_current_time", cli.scene.services.clock.now)
        cli.scene.services.audit.record_system_action("problem.begin", None, detail="The CA is unavailable")
        for options in ("--since today --through today", "--since Yesterday --action alert.open"):
            output = await cli.text(f"audit list {options}")
            assert "alert.open The CA is unavailable" in " ".join(output.split())
        assert "alert.open" not in await cli.text("audit list --through yesterday")
        await cli.run("audit list --through soon", expect=2)


async def test_audit_filters_take_command_words_and_a_last_day():
    async with open_cli() as cli, audited(cli.scene):
        for action, words in (
            ("dns_credentials.change", "dns"),
            ("team.remove", "'team delete'"),
            ("acme_account.approve", "acme-client.approve"),
        ):
            cli.scene.harness.audit.record_action(action=action, subject=None)
            result = await cli.run(f"audit list --action {words}")
            assert action in result.stdout
            assert "unknown" not in result.stderr
        today = cli.scene.services.clock.now().date()
        assert "--through" in (await cli.run(f"audit list --since {today} --until {today}")).stderr
        assert "team.remove" in await cli.text(f"audit list --since {today} --through {today}")
        assert "only one" in await cli.text(f"audit list --until {today} --through {today}", expect=2)


async def test_single_names_are_added_and_removed():
    async with open_cli() as cli:
        await cli.run("certificate request a.example b.example c.example --issuer test --owner lab --name www")
        update = "certificate update lab/www"
        await cli.run(f"{update} --add-domain d.example,A.example --remove-domain b.example")
        for mistake in (
            "--remove-domain b.example",
            "--remove-domain a.example,c.example,d.example",
            "--add-domain e.example --domain a.example",
        ):
            await cli.run(f"{update} {mistake}", expect=2)
        (certificate,) = await cli.json("certificate list --owner lab")
        assert certificate["names"] == ["a.example", "c.example", "d.example"]
