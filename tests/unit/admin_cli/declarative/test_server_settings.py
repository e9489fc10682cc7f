"""Issuers and DNS credentials in resource files."""

from __future__ import annotations

import pytest
import trio

from acme_manager.server.services.issuer_settings.validation import IssuerSettingsValidator
from tests.unit.admin_cli.declarative.site import open_site

pytestmark = pytest.mark.exhaustive

SECRET = "c2VjcmV0LXRoYXQtaXMtbmV2ZXItc2hvd24tYWdhaW4h"
FILE = """
version: 1
certificates:
  - {owner: web, name: wildcard, issuer: main, domain: "*.lab.example"}
teams:
  - {owner: web, issuers: [main, test]}
issuers:
  - {name: main, ca_dir_url: "https://ca.test/main", kid: key-1, dns_challenge: lab, fallback: [spare]}
  - {name: spare, ca_dir_url: "https://ca.test/spare"}
dns_credentials:
  - name: lab
    provider: rfc2136
    zones: [Lab.Example.]
    fields: {RFC2136_NAMESERVER: "127.0.0.1:1", RFC2136_TSIG_KEY: acme}
"""


@pytest.fixture
def secret_dir(tmp_path):
    for name in ("issuers/main/hmac", "dns_credentials/lab/RFC2136_TSIG_SECRET"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{SECRET}\n")
    return f"--secret-dir={tmp_path}"


async def test_one_file_creates_and_prunes_everything_in_dependency_order(secret_dir):
    async with open_site() as site:
        settings = site.services.settings
        without_secrets = await site.run("apply", FILE, "--yes")
        assert "issuers/main/hmac" in without_secrets.stderr
        assert (without_secrets.exit_code, list(settings.issuers)) == (2, ["test", "bare"])

        await site.apply(FILE, secret_dir)
        assert site.list_certificates() == ["web/wildcard"]
        exported = (await site.run("export")).stdout
        assert "name: spare" in exported
        assert SECRET not in exported
        assert await site.apply(FILE, "--prune") == await site.apply(exported, "--prune") == {}
        assert "spare" not in (await site.run("export", None, "--owner", "web")).stdout

        await site.apply(FILE.replace("kid:", "description: Main, kid:"))
        assert settings.issuers["main"].hmac == SECRET
        assert "needs RFC2136_TSIG_SECRET" in (await site.run("diff", FILE.replace(":1", ":2"))).stdout

        empty = "version: 1\nissuers: []\ndns_credentials: []\n"
        assert await site.apply(empty, "--prune", "--owner", "web") == {}
        assert "--allow-in-use" in (await site.run("apply", empty, "--prune", "--yes")).stderr
        await site.apply(empty, "--prune", "--allow-in-use")
        assert (list(settings.issuers), settings.config.dns_credentials) == (["test", "bare"], {})


async def test_existing_certificate_moves_to_an_issuer_of_the_same_plan(secret_dir):
    async with open_site() as site:
        await site.apply("version: 1\ncertificates: [{owner: web, name: wildcard, issuer: test, domain: lab.example}]")
        change = (await site.apply(FILE, secret_dir))["web/wildcard"]
        assert (change["action"], list(change["fields"])) == ("replace", ["issuer", "domain"])
        assert await site.apply(FILE) == {}


async def test_plan_warns_before_it_opens_a_private_ca(monkeypatch):
    issuer = "version: 1\nissuers:\n- name: internal\n  type: vault-pki\n  role: clients\n"
    async with open_site() as site:
        validator_class = type(site.services.issuer_settings.validator)
        monkeypatch.setattr(validator_class, "_check_private_ca", lambda *_: ())  # the site has no embedded storage
        await site.apply(f"{issuer}  restricted: true\n")
        assert "can get any name" in (await site.run("diff", f"{issuer}  restricted: false\n")).stdout


async def test_mistakes_change_nothing(secret_dir):
    async with open_site() as site:
        for text, options, message in (
            (FILE.replace("acme}", f"acme, RFC2136_TSIG_SECRET: {SECRET}}}"), (), "is a secret"),
            (FILE.replace("spare", "test"), (), "config.yml"),
            (FILE.replace("issuer: main", "issuer: mian"), (), "certificates[0].issuer"),
            (FILE, ("--owner", "web"), "belongs to no owner"),
        ):
            result = await site.run("apply", text, "--yes", secret_dir, *options)
            assert message in result.stderr
            assert SECRET not in result.stdout + result.stderr
            assert (result.exit_code, site.services.settings.config.dns_credentials) == (2, {})


async def test_credentials_are_in_use_unless_the_plan_deletes_their_certificates(secret_dir):
    text = FILE.replace(", dns_challenge: lab, fallback: [spare]", "")
    async with open_site() as site:
        await site.apply(text, secret_dir)
        mistyped = await site.run("apply", text.replace("Lab.Example.", "lba.example"), "--yes")
        assert (mistyped.exit_code, "no longer covered by 'lab': web/wildcard" in mistyped.stderr) == (1, True)
        await site.apply("version: 1\nissuers: []\ndns_credentials: []\ncertificates: []\n", "--prune")
        assert not site.services.settings.config.dns_credentials


async def test_apply_saves_only_the_secrets_that_the_plan_names(secret_dir):
    def get_stored_secret():
        return site.services.settings.config.dns_credentials["lab"].env["RFC2136_TSIG_SECRET"]

    other_secret = "b3RoZXI="
    async with open_site() as site:
        await site.apply(FILE, secret_dir)
        await trio.Path(secret_dir.partition("=")[2], "dns_credentials/lab/RFC2136_TSIG_SECRET").write_text(
            other_secret
        )
        with_second_zone = FILE.replace("Lab.Example.", "lab.example, second.example")
        result = await site.run("apply", with_second_zone, "--yes", secret_dir)
        assert "dns_credentials/lab are not applied" in result.stderr
        assert (result.exit_code, get_stored_secret()) == (0, SECRET)

        result = await site.run("apply", with_second_zone.replace("acme}", "other-key}"), "--yes", secret_dir)
        assert "needs RFC2136_TSIG_SECRET" in result.stdout + result.stderr
        assert get_stored_secret() == other_secret


async def test_default_issuer_changes_only_if_a_file_says_so():
    def declare(first="", second=""):
        url = "ca_dir_url: 'https://ca.test/dir'"
        return f"version: 1\nissuers: [{{name: a, {url}, {first}}}, {{name: b, {url}, {second}}}]"

    async with open_site() as site:
        await site.apply(declare())
        await site.run("issuer", None, "set-default", "b")
        assert "yes" in (await site.run("issuer", None, "list")).stdout
        await site.run("certificate", None, "request", "lab.example", "--owner", "web")
        assert site.list_certificates() == ["web/b/lab.example"]
        assert await site.apply(declare()) == {}
        assert "only one issuer" in (await site.run("diff", declare("default: true", "default: true"))).stderr
        await site.apply(declare("default: true"))
        assert site.services.settings.chosen_default_issuer == "a"
        await site.apply(declare("default: false"))
        assert not site.services.settings.chosen_default_issuer


async def test_commands_confirm_what_successors_inherit():
    issuer = "version: 1\nissuers: [{name: a, ca_dir_url: 'https://ca.test/dir', restricted: true}]"
    team = "version: 1\nteams: [{owner: web, issuers: [a]}]"
    async with open_site() as site:
        await site.apply(issuer)
        await site.apply(team)
        await site.run("issuer", None, "delete", "a", "--yes", "--force")
        plan = await site.run("diff", issuer)
        assert "teams: web" in plan.stdout + plan.stderr
        await site.apply(issuer)
        preview = ("issuer", None, "inherit", "a", "--dry-run")
        assert "teams: web" in (await site.run(*preview)).stdout
        await site.run("issuer", None, "inherit", "a", "--yes")
        assert "no such grants" in (await site.run(*preview)).stdout

        await site.run("certificate", None, "request", "lab.example", "--owner", "web", "--issuer", "a")
        await site.run("team", None, "delete", "web", "--yes")
        creation = ("team", None, "create", "web", "--group", "other")
        assert "certificates (1)" in (await site.run(*creation)).stderr
        await site.run(*creation, "--inherit")
        assert site.services.access.teams.get_team("web").groups == ("other",)


async def test_omitted_key_never_opens_a_private_ca(monkeypatch, tmp_path):
    monkeypatch.setattr(IssuerSettingsValidator, "_check_private_ca", lambda *_: ())  # requires embedded storage
    omitted = "version: 1\nissuers: [{name: private, type: vault-pki, role: servers}]"
    plan = str(tmp_path / "plan.json")
    async with open_site() as site:
        await site.apply(omitted)
        assert site.services.settings.issuers["private"].restricted
        assert await site.apply(omitted) == {}

        await site.run("diff", omitted.replace("}", ", restricted: false}"), "--out", plan)
        await site.apply(None, "--plan", plan)
        assert "restricted: false" in (await site.run("export")).stdout
        assert await site.apply(omitted) == {}  # as exported by an earlier release


async def test_restoring_a_deleted_issuer_reissues_no_certificate(secret_dir):
    async with open_site() as site:
        await site.apply(FILE, secret_dir)
        await site.run("certificate", None, "request", "a.lab.example", "--issuer=main", "--owner=web")
        exported = (await site.run("export")).stdout
        await site.services.issuer_settings.actions.delete_issuer("main", force=True)
        assert "Plan: 1 to create." in (await site.run("diff", exported)).stdout


async def test_default_profile_is_applied_exported_and_removed():
    file = "version: 1\nissuers:\n  - name: main\n    ca_dir_url: https://ca.test/main\n"
    async with open_site() as site:
        await site.apply(f"{file}    default_profile: tlsserver\n")
        assert "default_profile: tlsserver" in (await site.run("export")).stdout
        await site.apply(file)
        assert site.services.settings.issuers["main"].default_profile == ""
