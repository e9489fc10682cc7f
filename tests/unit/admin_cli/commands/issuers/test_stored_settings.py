"""The commands that manage issuers and DNS credentials."""

from __future__ import annotations

from unittest import mock

import attrs
import click
import pytest

from tests.fakes.offline_ca import CA_BUNDLE
from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 a fixture
from tests.unit.server.access.harness import given_stored_dns_credentials
from tests.unit.server.dns.sources.helpers import build_registry

pytestmark = pytest.mark.exhaustive

SECRET = "c2VjcmV0LXRoYXQtaXMtbmV2ZXItc2hvd24tYWdhaW4h"
SECRET_FIELD = "RFC2136_TSIG_SECRET"
CREATE = "dns create lab --provider rfc2136 --zone lab.example --set RFC2136_NAMESERVER=127.0.0.1:1"


async def test_issuer_from_creation_to_deletion(tmp_path):
    async with open_cli() as cli:
        settings = cli.scene.services.settings
        assert "letsencrypt" in await cli.text("issuer create lab --ca letsencrpyt", expect=2)
        create = "issuer create lab --ca https://ca.test/lab --eab-kid key-1 --fallback test"
        assert "The test passed" in await cli.text(create, stdin=SECRET)
        assert "issuer update lab" in await cli.text(create, expect=1)
        (tmp_path / "ca.pem").write_bytes(CA_BUNDLE)
        preview = await cli.text("issuer update lab --ca-bundle ca.pem --dry-run")
        assert ("ca_bundle: (none) -> " in preview, "BEGIN" in preview) == (True, False)
        before = settings.issuers["lab"]
        assert (await cli.json("issuer update lab --max-days 90 --clear fallback"))["test"]["ok"]
        assert settings.issuers["lab"] == attrs.evolve(before, max_days=90, fallback=())
        assert "--clear max-days" in await cli.text("issuer update lab --max-days 0", expect=2)
        assert settings.issuers["lab"].max_days == 90
        await cli.run("issuer update lab --clear max-days")
        assert settings.issuers["lab"].max_days == 0
        with mock.patch.object(cli.scene.services.issuers, "has_registered_account", return_value=True):
            output = await cli.text("issuer update lab --eab-hmac-file -", stdin=SECRET.swapcase())
        assert "only partly tested" in output
        assert "config.yml" in await cli.text("issuer update test --max-days 90", expect=1)
        await cli.run("certificate request new.example --issuer lab --owner lab")
        assert "will fail" in await cli.text(
            "issuer update lab --dns-challenge auto --clear eab --ca letsencrypt --dry-run"
        )
        assert "new.example" in await cli.text("issuer delete lab --yes", expect=1)
        await cli.confirm("issuer delete lab --force")
        assert "lab" not in settings.issuers


async def test_default_profile_stays_until_it_is_cleared():
    async with open_cli() as cli:
        await cli.run("issuer create lab --ca https://ca.test/lab --default-profile tlsserver --no-test")
        assert (await cli.json("issuer update lab --description Lab --no-test"))["default_profile"] == "tlsserver"
        assert (await cli.json("issuer update lab --clear default-profile"))["default_profile"] == ""


async def test_refusal_of_a_provider_mentions_lego_only_if_lego_is_missing():
    async with open_cli() as cli:
        for has_lego in (True, False):
            providers = list(build_registry(lego=has_lego, lexicon=True).list_providers())
            with mock.patch.object(type(cli.scene.services.dns_solvers), "list_providers", return_value=providers):
                output = await cli.text("dns create lab --provider duckdns --zone lab.example", expect=2)
            assert "Credentials in files" in output
            assert ("acme-manager-lego" in output) is not has_lego


async def test_dns_secrets_never_come_from_arguments():
    async with open_cli() as cli:
        assert f"--secret-file {SECRET_FIELD}=FILE" in await cli.text("dns list-providers rfc2136")
        create = f"{CREATE} --set RFC2136_TSIG_KEY=acme"
        for option in (
            "",
            f"--set {SECRET_FIELD}={SECRET}",
            f"--secret-file {SECRET_FIELD}={SECRET}",
            f"--set {SECRET}=",
        ):
            assert SECRET not in await cli.text(f"{create} {option}", expect=2)
        assert "The test failed" in await cli.text(f"{create} --secret-file {SECRET_FIELD}=-", stdin=SECRET, expect=1)
        assert "failed" in await cli.text("dns list")
        rotate = f"dns update lab --secret-file {SECRET_FIELD}=-"
        assert "add --no-test" in await cli.text(rotate, stdin=SECRET.swapcase(), expect=1)
        await cli.run("dns update lab --owner shop --no-test")
        saved = cli.scene.services.settings.config.dns_credentials["lab"]
        assert (saved.zones, saved.owners, saved.env[SECRET_FIELD]) == (("lab.example",), ("shop",), SECRET)
        for reference in ("lab", "Lab.example."):
            assert "The test failed" in await cli.text(f"dns test {reference}", expect=1)
        assert "dns list" in await cli.text("dns test other.example", expect=1)
        await cli.confirm("dns delete lab")


async def test_terminal_asks_for_missing_fields_and_hides_secrets(monkeypatch):
    monkeypatch.setattr("acme_manager.admin_cli.commands.issuers.dns_credentials.can_prompt", lambda: True)
    monkeypatch.setattr(
        click, "prompt", lambda _label, hide_input, default, **_: SECRET if hide_input else default or "acme"
    )
    async with open_cli() as cli:
        await cli.run(f"{CREATE} --no-test")
        assert cli.scene.services.settings.config.dns_credentials["lab"].env[SECRET_FIELD] == SECRET
        monkeypatch.setattr("acme_manager.admin_cli.local_io.output.can_prompt", lambda: True)
        for options, typed, expected in (
            ("", "", SECRET),
            ("--add-zone b.example", SECRET.swapcase(), SECRET),
            ("", SECRET.swapcase(), SECRET.swapcase()),
            (f"--secret-file {SECRET_FIELD}=-", SECRET, SECRET),
        ):
            monkeypatch.setattr(click, "prompt", mock.Mock(return_value=typed))
            await cli.run(f"dns update lab --no-test {options}")
            assert cli.scene.services.settings.config.dns_credentials["lab"].env[SECRET_FIELD] == expected


async def test_taking_dns_credentials_from_a_certificate_needs_confirmation():
    async with open_cli() as cli:
        await given_stored_dns_credentials(cli.scene)
        await cli.run("certificate request a.stored.example --issuer test --owner lab --name www --dns-challenge auto")
        update = "dns update stored --no-test"
        for harmless in ("--add-zone b.example,c.example", "--remove-zone B.example.", "--owner 'la*'"):
            await cli.run(f"{update} {harmless}")
        for harmful in ("--zone c.example", "--remove-zone stored.example", "--owner shop"):
            assert "no longer covered by 'stored': lab/www" in await cli.text(f"{update} {harmful}", expect=2)
        shown = await cli.text("dns show stored")
        assert "stored.example, c.example" in shown
        assert "127.0.0.1:1" in shown
        await cli.confirm(f"{update} --zone c.example")


async def test_refused_deletion_of_dns_credentials_lists_certificates_together_by_name():
    async with open_cli() as cli:
        await given_stored_dns_credentials(cli.scene)
        for name in ("a.stored.example", "b.stored.example"):
            await cli.run(f"certificate request {name} --issuer test --owner default --dns-challenge stored")
        output = await cli.text("dns delete stored --yes", expect=1)
        assert "a.stored.example, b.stored.example: The renewal will fail, because no usable DNS credentials" in output
        assert "default/" not in output


async def test_dns_credentials_with_a_working_replacement_are_deleted_without_force():
    async with open_cli() as cli:
        services = cli.scene.services

        async def create_credentials(name: str, port: int = 1, error: str = "") -> None:
            await cli.run(
                f"dns create {name} --provider rfc2136 --zone lab.example --set RFC2136_NAMESERVER=127.0.0.1:{port} "
                f"--set RFC2136_TSIG_KEY={name} --secret-file {SECRET_FIELD}=- --no-test",
                stdin=SECRET,
            )
            credentials = services.settings.config.dns_credentials[name]
            services.issuer_settings.dns_status.record_test(credentials, "lab.example", error)

        await create_credentials("old")
        await cli.run("certificate request a.lab.example --issuer test --owner lab --name www --dns-challenge auto")
        await create_credentials("elsewhere", port=2)
        await create_credentials("broken", error="refused")
        assert "lab/www" in await cli.text("dns delete old --yes", expect=1)
        await create_credentials("new")
        prune_all = await cli.text("apply -f - --prune --dry-run", stdin="version: 1\ndns_credentials: []")
        assert "renewed with 'old': lab/www" in prune_all
        assert "cancels running orders" in await cli.text("dns delete old --dry-run")
        await cli.run("dns delete old --yes")
        assert "lab/www" in await cli.text("dns delete new --yes", expect=1)


async def test_existing_root_only_prints_the_steps():
    async with open_cli() as cli:
        create = "issuer create staff --existing-root"
        assert "sign-req ca" in await cli.text(f"{create} --private-ca clients")
        assert "staff" not in cli.scene.services.settings.issuers
        for options in ("", "--private-ca clients --default-days 0", "--private-ca clients --no-restricted"):
            assert "saves no other settings" in await cli.text(f"{create} {options}", expect=2)
