"""Every destructive command of `acme-manager` has `--dry-run`, which names its objects and changes nothing."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from acme_manager.common.portable.suggestions import suggest_name
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.certificate import CertificateId
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.cli import Cli, list_commands, list_options
from tests.unit.server.access import harness
from tests.unit.server.access.harness import DOMAIN, HOST, PROTECTED_DOMAIN, open_scene
from tests.unit.server.access.private_cas import ROOT
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import certificate_params

# Independent of the commands' own options: what the name says about a command.
DESTRUCTIVE_NAME = re.compile(
    r"abort|accept|apply|cancel|delete$|deny|lock-out|move|offboard|prune|replace|retire|revoke|rotate|transfer|update|"
    r"withdraw"
)
CERTIFICATE_ID = f"shop/test/{DOMAIN}"
TESTED_ELSEWHERE = {"apply", "certificate renew", "certificate request", "context delete"}
TESTED_ELSEWHERE |= {"certificate import", "certificate cancel-csr", "certificate automate"}  # in test_imports.py
TESTED_ELSEWHERE |= {"certificate revoke-deleted-clients"}  # in test_client_certificate_deletion.py
TESTED_ELSEWHERE |= {"endpoint confirm"}  # in test_automatic.py
TESTED_ELSEWHERE |= {"endpoint import"}  # in test_confirmation.py
TESTED_ELSEWHERE |= {"issuer inherit"}  # in declarative/test_server_settings.py


async def given_transferable_certificate(scene):
    await harness.given_no_host(scene)
    await scene.services.access.teams.save_team("archive", Team())


# The arguments of each command, the texts that its dry run must show, and what the scene needs.
DRY_RUNS = {
    "certificate download": (DOMAIN, [f"{DOMAIN}.crt"], None),
    "certificate update": (f"{DOMAIN} --days 30 --revoke-old", [CERTIFICATE_ID, "-> 30", HOST], None),
    "certificate replace-key": (f"{DOMAIN} --revoke-token {{host_token}}", [CERTIFICATE_ID, HOST], None),
    "certificate move-key": (f"{DOMAIN} --to server", [CERTIFICATE_ID], harness.given_host_key),
    "certificate rename": (f"{DOMAIN} renamed", [CERTIFICATE_ID, "shop/renamed"], None),
    "certificate cancel-order": (DOMAIN, [CERTIFICATE_ID], harness.given_running_order),
    "certificate revoke": (DOMAIN, [CERTIFICATE_ID, HOST, "immediately"], None),
    "certificate delete": (DOMAIN, [CERTIFICATE_ID, HOST, "First outage: 20"], None),
    "operation renew": ("--owner shop", [CERTIFICATE_ID], None),
    "operation replace": ("--owner shop --revoke-old", [CERTIFICATE_ID, HOST], None),
    "operation revoke": ("--owner shop", [CERTIFICATE_ID, HOST], None),
    "operation move": ("--owner shop --new-issuer other", [CERTIFICATE_ID], None),
    "operation transfer": ("--owner shop --new-owner archive", [CERTIFICATE_ID], given_transferable_certificate),
    "operation label": ("--owner shop --add-label b=c", [CERTIFICATE_ID], None),
    "operation abort": ("{operation}", ["{operation}"], harness.given_paused_operation),
    "host cancel-install": ("{command}", [CERTIFICATE_ID], harness.given_install_code),
    "host remove": (f"{HOST} --revoke-tokens", [HOST, CERTIFICATE_ID], None),
    "host update": (f"{HOST} --no-allow-sync", [HOST], None),
    "host move-keys": (HOST, [HOST, CERTIFICATE_ID, "backups"], harness.given_host_with_server_keys),
    "host prune": ("", [HOST], harness.given_offline_host),
    "host lock-out": (HOST, ["{host_token}", CERTIFICATE_ID], None),
    "discovery delete": ("{discovered}", [DOMAIN], harness.given_discovered_certificate),
    "host confirm": ("{migration}", [DOMAIN], harness.given_proposal),
    "host decline": ("{migration}", ["{migration}"], harness.given_proposal),
    "endpoint remove": ("{endpoint}", [f"{DOMAIN}:8443"], harness.given_endpoint),
    "issuer update": ("stored --max-days 30", ["-> 30"], harness.given_stored_issuer),
    "issuer delete": ("stored", ["stored"], harness.given_stored_issuer),
    "dns update": ("stored --owner shop", ["-> shop"], harness.given_stored_dns_credentials),
    "dns delete": ("stored", ["stored"], harness.given_stored_dns_credentials),
    "issuer revoke": ("test --serial 1f", ["1f"], harness.given_private_ca),
    "issuer add-root": ("test", ["root for test"], harness.given_private_ca),
    "issuer retire-root": (f"test {ROOT.fingerprint}", [ROOT.fingerprint], harness.given_private_ca),
    "token rotate": ("{host_token}", [HOST], None),
    "token update": ("{host_token} --scope report", ["-> report", HOST], None),
    "token extend": ("{host_token} --duration never", ["Expires: never"], None),
    "token revoke": ("{host_token}", [HOST, "First outage: 20"], None),
    "team update": ("shop --max-token-days 5", ["max_token_days", "-> 5"], None),
    "team delete": ("shop", ["{token}", HOST], None),
    "user update": ("newcomer --role admin", ["newcomer", "viewer -> administrator"], harness.given_invited_user),
    "user reinvite": ("newcomer", ["newcomer"], harness.given_invited_user),
    "user remove": ("newcomer", [], harness.given_invited_user),
    "user offboard": ("anna", [], None),
    "approval deny": ("{approval}", [PROTECTED_DOMAIN], harness.given_approval_request),
    "approval withdraw": ("{approval}", [PROTECTED_DOMAIN], harness.given_approval_request),
    "approval cancel": (f"blog/test/{PROTECTED_DOMAIN}", [PROTECTED_DOMAIN], harness.given_approval_request),
    "acme-client deny": ("{pending_account}", ["{pending_account}"], harness.given_pending_account),
    "receiver update": ("pager --min-severity critical", ["-> critical"], harness.given_receiver),
    "receiver delete": ("pager", ["pager"], harness.given_receiver),
    "backup remove-job": ("", ["last backup: 20"], harness.given_backup_job),
    "cluster remove-node": ("{dead_node}", ["{dead_node}"], None),
    "cluster accept-storage": ("", ["loses every certificate"], None),
    "cluster review-restore": ("--complete", ["{token}"], harness.given_restore),
}


def test_every_destructive_command_has_a_tested_dry_run():
    for name, command in list_commands():
        options = list_options(command)
        if "--yes" in options or "--dry-run" in options or DESTRUCTIVE_NAME.search(name):
            assert "--dry-run" in options, name
            assert name in DRY_RUNS or name in TESTED_ELSEWHERE, name


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", DRY_RUNS)
async def test_dry_run_names_the_objects_and_changes_nothing_even_with_yes(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    arguments, expected_texts, given = DRY_RUNS[name]
    yes = "--yes" if "--yes" in list_options(dict(list_commands())[name]) else ""
    with capture_logs():
        async with open_scene(tmp_path, given) as scene, serving(scene.acme_test_server.http.app) as server:
            cli = Cli(scene, server.url)
            line = f"{name} {arguments.format(**scene.values)} --dry-run {yes}"
            before = scene.snapshot()
            output = await cli.text(line)
            assert isinstance(await cli.json(line), dict)
            assert scene.snapshot() == before
    for text in expected_texts:
        assert text.format(**scene.values) in output
    assert "Nothing was changed" in output or "Would change" in output
    assert not list(Path.cwd().iterdir())


async def test_dry_run_of_accept_storage_lists_what_storage_lacks(tmp_path):
    with capture_logs():
        async with open_scene(tmp_path) as scene, serving(scene.acme_test_server.http.app) as server:
            key = min(scene.harness.state.certificates.keys())
            await scene.harness.storage.delete(f"certificates/{key}")
            assert f"Lost: certificate {key}" in await Cli(scene, server.url).text("cluster accept-storage --dry-run")


@pytest.mark.exhaustive
async def test_dry_run_fails_for_an_object_that_does_not_exist(tmp_path):
    with capture_logs():
        async with open_scene(tmp_path) as scene, serving(scene.acme_test_server.http.app) as server:
            for line in (
                "certificate delete shop/missing",
                "certificate replace-key shop/missing",
                "certificate revoke shop/missing --earlier-versions",
                "cluster remove-node missing",
                "host cancel-install missing",
                "approval cancel shop/missing",
                "acme-client deny missing",
            ):
                assert "missing" in await Cli(scene, server.url).text(f"{line} --dry-run", expect=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "line",
    [
        "certificate revoke shop/web",
        "certificate delete shop/web",
        "certificate replace-key shop/web",
        "operation revoke --name web",
        "operation label --name web --add-label b=c",
    ],
)
async def test_a_confirmation_does_not_apply_to_a_certificate_that_has_taken_the_name(line, tmp_path, monkeypatch):
    with capture_logs():
        async with (
            open_scene(tmp_path, harness.given_named_certificate) as scene,
            serving(scene.acme_test_server.http.app) as server,
        ):
            snapshots = []

            async def replace_certificate():
                await scene.services.certificates.deletion.delete(CertificateId("shop", name="web"), revoke=False)
                params = certificate_params(domain="other.shop.example", name="web")
                await scene.services.certificates.actions.request(scene.plain_token, params)
                await trio.testing.wait_all_tasks_blocked()
                await scene.harness.base.collections.flush()
                snapshots.append(scene.snapshot())

            def agree_later(*_arguments, **_options):
                trio.from_thread.run(replace_certificate)
                return True

            monkeypatch.setattr("acme_manager.admin_cli.local_io.output.can_prompt", lambda: True)
            monkeypatch.setattr(click, "confirm", agree_later)
            assert "othing was changed" in await Cli(scene, server.url).text(line, expect=1)
            assert snapshots == [scene.snapshot()]


async def test_dry_run_keeps_a_context(tmp_path):
    environ = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path)}
    with capture_logs():
        async with open_scene(tmp_path) as scene, serving(scene.acme_test_server.http.app) as server:
            login = await run_cli("login", server.url, "--context", "test", environ=environ, stdin="admin")
    assert login.exit_code == 0, login
    assert "Would delete" in (await run_cli("context", "delete", "test", "--dry-run", environ=environ)).stdout
    assert (await run_cli("context", "use", "test", environ=environ)).exit_code == 0


def test_no_harmless_name_and_no_negation_leads_to_a_destructive_suggestion():
    commands = dict(list_commands())
    all_names = {name for command in commands.values() for name in list_options(command)}
    all_names.update(word for name in commands for word in name.split())
    dangerous = re.compile(
        r"prune|(?<!no-)revoke|force|--yes|--all$|--lost|--clear|--end-|in-use$|delete$|offboard|lock-out"
    )
    dangerous_names = list(filter(dangerous.search, all_names))
    harmless_names = all_names.difference(dangerous_names)
    negations = [f"{prefix}{name.lstrip('-')}" for name in dangerous_names for prefix in ("--no-", "--un", "--skip-")]
    for typo in (*harmless_names, *(name[:-1] for name in harmless_names), *negations):
        assert not suggest_name(typo, dangerous_names), typo


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("certif", "certificate"),
        ("certificate delete x --preview", "--dry-run"),
        ("certificate list --onwer x", "--owner"),
        ("apply --prnue", "--prune"),
        ("token revoke x -yes", "--yes"),
        ("-version", "--version"),
        ("--context a certificate list -owner=x", "--owner"),
        ("certificate list -isuer x", "--issuer"),
        ("apply --no-prune", ""),
        ("token remove", ""),
        ("token update x --add-domain a.example", ""),
    ],
)
async def test_suggestions(line, suggestion):
    result = await run_cli(*line.split())
    assert result.exit_code == 2
    assert f"Did you mean '{suggestion}'?" in result.stderr if suggestion else "Did you mean" not in result.stderr
