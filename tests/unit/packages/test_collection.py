"""Checks the Ansible collection without hosts. `scripts/release --check ansible` lints the roles and runs them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
import yaml

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.common.config.dotenv import parse_dotenv
from acme_manager.domain.access.token import encode_bearer_token
from acme_manager.domain.hosts.migration import NO_CERTIFICATE_REASON
from config.ansible.plugins.filter import settings
from config.ansible.plugins.module_utils import token_rights
from scripts.generators.ansible_tables import read_role_options
from scripts.packages import collection
from scripts.support.markdown_pages import ROOT, blocks
from tests.support.preloaded_script import preloaded_admin_cli
from tests.unit.admin_cli.cli import open_cli
from tests.unit.common.config.samples import CLEAN
from tests.unit.packages.ansible import install_collection, run_ansible, run_playbook
from tests.unit.server.access.harness import HOST
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, MigratingHost, make_lookup, propose
from tests.unit.server.api.socket_server import serving

pytestmark = pytest.mark.exhaustive

SOURCE = ROOT / collection.SOURCE
CERTIFICATES = [
    {"domain": "Bücher.Example.com", "issuer": "public", "san": "a.example.com; b.example.com"},
    {"name": "wildcard", "domain": "*.example.com", "issuer": "dns"},
]
SERVER_CONFIG = {"storage": {"embedded": {}}, "tls": {"secret": "old"}, "common": {"ring_keys": ["old"]}}


def read_yaml(path: str) -> Any:
    return yaml.safe_load((SOURCE / path).read_text())


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A home directory in which the collection's archive and `acme-manager` are installed."""
    folder = tmp_path_factory.mktemp("ansible")
    install_collection(folder)
    with preloaded_admin_cli(folder) as admin_cli:
        (folder / "bin").symlink_to(admin_cli.parent)
        yield folder


def test_example_and_all_task_files_pass_the_syntax_check(home: Path) -> None:
    tasks = [
        {"import_role": {"name": f"acme_manager.deploy.{path.parts[-3]}", "tasks_from": path.stem}}
        for path in SOURCE.glob("roles/*/tasks/*.yml")
    ]
    (home / "all.yml").write_text(json.dumps([{"hosts": "all", "tasks": tasks}]))
    inventory = f"--inventory={SOURCE}/examples/inventory.yml"
    run_ansible(home, "ansible-playbook", "--syntax-check", inventory, "all.yml", SOURCE / "examples/site.yml")


def test_snapshot_restores_the_exact_content_and_keeps_the_mode(home: Path, tmp_path: Path) -> None:
    content = b"{{ not a template }}\r\n\xff"
    path = tmp_path / "config.yml"
    path.write_bytes(content)
    path.chmod(0o640)
    tasks = [
        {"acme_manager.deploy.file_snapshot": {"save": [str(path), str(tmp_path / "missing")]}, "register": "saved"},
        {"raw": f"echo broken >{path}"},
        {"acme_manager.deploy.file_snapshot": {"restore": "{{ saved.contents }}"}},
    ]
    run_playbook(home, tasks)
    assert path.read_bytes() == content
    assert path.stat().st_mode & 0o777 == 0o640


def test_restart_that_the_package_has_skipped_fails_the_play_until_it_can_be_made(home: Path, tmp_path: Path) -> None:
    module = (SOURCE / "plugins/modules/service_config.py").read_text()
    for folder in ("/etc/acme-manager", "/etc/default", "/run"):
        module = module.replace(f'Path("{folder}")', f'Path("{tmp_path}")')
    (home / "library").mkdir()
    (home / "library/local_config.py").write_text(module.replace('group="acme-manager"', "group=os.getgid()"))
    (tmp_path / "systemctl").write_text("#!/bin/sh\necho running-instance\n")
    (tmp_path / "systemctl").chmod(0o755)
    misread_config = CLEAN.replace("secret_id: secret", "secret_id: ${SECRET_ID}")
    files = {"config.yml": misread_config, ".env": "", "acme-manager": 'FLAGS=""\n'}
    for name, text in {**files, "acme-manager.restart-pending": "running-instance\n"}.items():
        (tmp_path / name).write_text(text)

    def configure(config: str, result: str) -> dict[str, Any]:
        arguments = {"service": "acme-manager", "config": config, "variables": "", "flags": []}
        environment = {"PATH": f"{tmp_path}:{sys.prefix}/bin:{os.environ['PATH']}"}
        return {"local_config": arguments, "environment": environment, "register": result, "ignore_errors": True}

    conditions = ["'is a placeholder' in unchanged.msg", "corrected.restart_required", "not restarted.restart_required"]
    tasks = [
        configure(misread_config, "unchanged"),
        configure(CLEAN, "corrected"),
        {"raw": f"echo earlier-instance >{tmp_path}/acme-manager.restart-pending"},
        configure(CLEAN, "restarted"),
        {"assert": {"that": conditions}},
    ]
    run_playbook(home, tasks)


async def test_decision_module_confirms_only_the_plain_sites_of_the_templates(home: Path) -> None:
    async with open_api(lookup=make_lookup()) as api, serving(api.client.app) as server:
        tasks = []
        hosts = []
        for site_names in ([SHOP], []):
            host = await MigratingHost.create(api.client)
            await host.submit(*(propose(name, unselected_reason=NO_CERTIFICATE_REASON) for name in (SHOP, BLOG)))
            arguments = {"url": server.url, "api_key": "admin", "id": host.id, "site_names": site_names}
            tasks.append({"acme_manager.deploy.migration_decision": arguments})
            hosts.append(host)
        await trio.to_thread.run_sync(run_playbook, home, tasks)
        confirmed, declined = [await host.send("status") for host in hosts]
    assert [selected["key"] for selected in confirmed["certificates"]] == [SHOP]
    assert declined["state"] == "declined"


async def test_token_module_enrolls_once_and_does_not_undo_a_revocation(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    rights = settings.derive_token_rights(CERTIFICATES, pull_only=False)
    install_rights = settings.derive_token_rights([{"install": "shared"}], pull_only=False)
    async with open_cli() as cli:
        await cli.run("certificate request shared.example.com --issuer test --owner web --name shared")

        def build_task(name: str, **arguments: object) -> dict[str, object]:
            defaults = {"url": cli.url, "api_key": "admin", "owner": "web", "host": "web1", "rights": rights}
            defaults |= {"duration": "90d", "renewable_for": "1y", "installed_id": "{{ created.id }}"}
            return {"acme_manager.deploy.host_token": defaults | arguments, "register": name}

        variables = read_yaml("roles/agent/defaults/main.yml")
        role_defaults = {name: variables[f"agent_token_{name}"] for name in ("duration", "renewable_for")}
        expectations = [
            "preview is changed and preview.id == ''",
            "created.secret | acme_manager.deploy.token_id == created.id",
            "moved is changed and not moved.has_other_rights and moved.secret == ''",
            "repeated is not changed",
            "'has no such certificate' in missing.msg",
            "'agent_reenroll' in revoked.msg",
        ]
        tasks = [
            build_task("preview", installed_id="") | {"check_mode": True},
            build_task("created", installed_id=""),
            build_task("moved", rights=install_rights),
            build_task("repeated", rights=install_rights),
            build_task("missing", rights=install_rights | {"installs": ["typo"]}) | {"ignore_errors": True},
            build_task("revoked", host="web2") | {"ignore_errors": True},
            build_task("reenrolled", rights=install_rights, reenroll=True, **role_defaults),
            build_task("lasting", owner="mail", installed_id="", **role_defaults),
            {"assert": {"that": expectations}},
        ]
        (home / "token.yml").write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
        await trio.to_thread.run_sync(run_ansible, home, "ansible-playbook", "token.yml")
        (token,) = await cli.json("token list --owner web")
        (new_token,) = await cli.json("token list --owner mail")
    assert (token["machine"], token["expires"]) == (new_token["machine"], new_token["expires"]) == ("agent", "Never")
    assert token_rights.extract_rights(token) == install_rights
    assert not token.get("token_name"), "`apply --prune` would revoke a named token"


async def test_cleanup_revokes_the_token_of_a_renamed_host_but_not_of_a_cloned_host(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    async with open_cli() as cli:
        arguments = {"url": cli.url, "api_key": "admin", "owner": "web", "host": "new", "new_id": "new"}
        arguments |= {"inventory": ["new", "original"], "reported_names": ["new"]}
        tasks: list[dict[str, object]] = []
        for host in ("renamed", "original"):
            token = await cli.json(f"token create --owner web --scope read --purpose 'Agent on {host} (Ansible)'")
            tasks.append({"acme_manager.deploy.host_cleanup": arguments | {"old_id": token["id"]}})
        [enrolled_id] = (await cli.json(f"host show {HOST}"))["token_ids"]
        retired = {"owner": "shop", "host": HOST, "reported_names": [HOST], "old_id": enrolled_id, "new_id": ""}
        tasks.append({"acme_manager.deploy.host_cleanup": arguments | retired, "register": "retired"})
        tasks.append({"assert": {"that": f"'token revoke {enrolled_id}' in retired.diff.prepared"}})
        (home / "cleanup.yml").write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": tasks}]))
        await trio.to_thread.run_sync(run_ansible, home, "ansible-playbook", "cleanup.yml")
        assert enrolled_id not in await cli.text("token list")
        (remaining,) = await cli.json("token list --owner web")
    assert remaining["purpose"] == "Agent on original (Ansible)"


def test_play_fails_on_an_outage_unless_only_another_host_has_it(home: Path, tmp_path: Path) -> None:
    deployments = [
        {"certificate": {"id": "web/wildcard"}, "host": host, "status": "current", "severity": severity}
        for host, severity in [("broken", "critical"), ("working", "ok")]
    ]
    hosts = [{"token_ids": [deployment["host"]], "deployments": [deployment]} for deployment in deployments]
    health = {"level": "outage", "reasons": [{"host": "broken", "message": "No chain.", "remedy": "Set bundle."}]}
    certificate = {"id": "web/wildcard", "health": health, "deployments": deployments}
    (tmp_path / "host").write_text(json.dumps(hosts))
    (tmp_path / "certificate").write_text(json.dumps(certificate))
    program = tmp_path / "acme-manager"
    program.write_text(f'#!/bin/sh\ncat "{tmp_path}/$1"\n')
    program.chmod(0o755)
    arguments = {"url": "unused", "api_key": "admin", "owner": "web", "host": "web1", "served_count": 1, "timeout": 0}
    module = "acme_manager.deploy.host_health"
    tasks = [
        {module: arguments | {"token_id": "working"}},
        {module: arguments | {"token_id": "broken"}, "register": "broken", "ignore_errors": True},
        {"assert": {"that": "broken is failed and 'No chain. Set bundle.' in broken.msg"}},
    ]
    play = {"hosts": "localhost", "gather_facts": False, "environment": {"PATH": f"{tmp_path}:{os.environ['PATH']}"}}
    (home / "health.yml").write_text(json.dumps([play | {"tasks": tasks}]))
    run_ansible(home, "ansible-playbook", "health.yml")


@pytest.mark.parametrize("role", ["server", "agent"])
def test_defaults_match_the_argument_specification(role: str) -> None:
    specified = {name: option["default"] for name, option in read_role_options(role).items() if "default" in option}
    assert read_yaml(f"roles/{role}/defaults/main.yml") == specified


def test_both_roles_specify_the_shared_variables_alike() -> None:
    agent_options = read_role_options("agent")
    for name, option in read_role_options("server").items():
        assert name.startswith("server_") or agent_options[name] == option


def test_guide_shows_the_example_inventories() -> None:
    shown = [yaml.safe_load(block.text) for block in blocks("docs/installation/ansible.md") if block.language == "yaml"]
    assert shown == [read_yaml("examples/inventory.yml"), read_yaml("examples/sites-inventory.yml")]


def test_agent_loads_the_generated_configuration_with_the_expected_identities(tmp_path: Path) -> None:
    common = read_yaml("roles/agent/vars/main.yml")["_agent_base_config"]["common"]
    common |= {"certificate_dir": str(tmp_path / "certificates"), "certificate_dir_perm": 0o711}
    text = settings.format_config_file({"common": common, "certificate": CERTIFICATES})
    (tmp_path / "config.yml").write_text(text)
    config = load_agent_config(tmp_path / "config.yml", {}).config
    assert list(config.certificates_by_identity) == settings.list_certificate_identities(CERTIFICATES)
    assert config.common.certificate_dir_perm == 0o711
    assert [settings.is_unmanaged_file(file) for file in (text, "", "common: {}")] == [False, False, True]


def test_token_allows_only_the_literal_names() -> None:
    domains = settings.derive_token_rights(CERTIFICATES, pull_only=False)["domains"]
    assert domains == ["[*].example.com", "a.example.com", "b.example.com", "xn--bcher-kva.example.com"]


def test_pull_only_entry_grants_the_certificate_instead_of_its_names() -> None:
    rights = settings.derive_token_rights(CERTIFICATES[1:], pull_only=True)
    assert rights == {"scope": ["read"], "domains": [], "issuers": [], "installs": ["wildcard"]}


OWN_ENTRY = {"name": "own", "domain": "a.example", "san": "b.example", "issuer": "public"}


@pytest.mark.parametrize(
    ("entries", "extra_names"),
    [
        pytest.param([{"install": "wildcard"}], [], id="moved to a shared certificate"),
        pytest.param([{"install": "own"}], [], id="handed over to the server"),
        pytest.param([OWN_ENTRY, {"install": "wildcard"}], [], id="both kinds"),
        pytest.param([{"domain": "c.example", "issuer": "dns"}], [], id="certificate replaced"),
        pytest.param([OWN_ENTRY | {"san": ""}], ["b.example"], id="name removed"),
        pytest.param([OWN_ENTRY | {"san": "c.example"}], ["b.example"], id="name replaced"),
    ],
)
def test_token_keeps_old_names_only_to_reissue_its_certificate(entries: list[dict], extra_names: list[str]) -> None:
    current = token_rights.extract_rights(settings.derive_token_rights([OWN_ENTRY], pull_only=False))
    declared = token_rights.extract_rights(settings.derive_token_rights(entries, pull_only=False))
    requested = set(settings.list_certificate_identities(entries)) - set(declared["installs"])
    certificate = {"id": "web/own", "names": ["a.example", "b.example"], "issuer": "public"}
    planned = token_rights.plan_transition(current, declared, [certificate], requested)
    assert planned == {**declared, "domains": sorted([*declared["domains"], *extra_names])}
    foreign = certificate | {"names": ["a.example", "never-granted.example"]}
    assert token_rights.plan_transition(current, declared, [foreign], requested) == declared


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        ({"san": "c.example"}, []),
        ({"issuer": "dns"}, []),
        ({"san": "c.example", "issuer": "dns"}, ["b.example from dns", "c.example from public"]),
    ],
)
def test_transition_with_rights_that_nobody_declared_is_detected(edit: dict, expected: list[str]) -> None:
    current = token_rights.extract_rights(settings.derive_token_rights([OWN_ENTRY], pull_only=False))
    declared = token_rights.extract_rights(settings.derive_token_rights([OWN_ENTRY | edit], pull_only=False))
    certificate = {"id": "web/own", "names": ["a.example", "b.example"], "issuer": "public"}
    planned = token_rights.plan_transition(current, declared, [certificate], ["own"])
    assert token_rights.list_undeclared_rights(planned, current, declared) == expected


def test_damaged_token_file_does_not_count_as_a_new_host() -> None:
    files = [f"{encode_bearer_token('id', 'secret')}\n", "\n", "damaged"]
    assert list(map(settings.parse_token_id, files)) == ["id", "", "unknown"]


@pytest.mark.parametrize("value", ['it\'s "quoted" # text', "$HOME ${HOME} `id`", "a\\nb\\", "\\$HOME", "two\nlines"])
def test_server_and_shell_read_variables_literally(value: str) -> None:
    text = settings.format_variables_file({"NAME": value})
    assert parse_dotenv(text) == {"NAME": value}
    assert subprocess.check_output(["sh", "-c", f'{text}printf %s "$NAME"'], text=True) == value


@pytest.mark.parametrize(
    ("change", "variable"),
    [
        ({"storage": {"vault": {}}}, "server_config.storage"),
        ({"tls": {"secret": "hush"}}, "server_tls_secret"),
        ({"common": {"ring_keys": ["hush"]}}, "server_ring_keys"),
        ({"common": {"ring_keys": ["hush", "old"]}}, "server_ring_keys"),
    ],
)
def test_change_that_cuts_a_node_off_is_refused_without_quoting_a_secret(change: dict, variable: str) -> None:
    (error,) = settings.list_unsafe_server_changes(SERVER_CONFIG, SERVER_CONFIG | change, allow_new_tls_secret=False)
    assert variable in error
    assert "hush" not in f"{error} {settings.list_changed_settings(SERVER_CONFIG, SERVER_CONFIG | change)}"


def test_documented_ring_key_rotation_is_accepted() -> None:
    old_config = SERVER_CONFIG
    for keys in (["old", "new"], ["new", "old"], ["new"]):
        new_config = SERVER_CONFIG | {"common": {"ring_keys": keys}}
        assert settings.list_unsafe_server_changes(old_config, new_config, allow_new_tls_secret=False) == []
        old_config = new_config


def test_node_without_ring_keys_must_keep_the_generated_key_at_first() -> None:
    old_config = SERVER_CONFIG | {"common": {}}
    for keys, is_safe in ((["generated", "new"], True), (["plaintext", "new"], False)):
        new_config = SERVER_CONFIG | {"common": {"ring_keys": keys}}
        assert is_safe != bool(settings.list_unsafe_server_changes(old_config, new_config, allow_new_tls_secret=False))


def test_renamed_issuer_counts_as_removed() -> None:
    old_config = {"issuer": {"public": {}, "dns": {}}}
    assert settings.list_removed_issuers(old_config, {"issuer": {"renamed": {}, "dns": {}}}) == ["public"]
    assert settings.list_removed_issuers(old_config, {}) == ["dns", "public"]
    assert settings.list_removed_issuers(None, old_config) == []


@pytest.mark.parametrize(
    ("running", "old", "new", "unlisted"),
    [
        pytest.param("a b c", "a b c", "a", "b c", id="dropped while running"),
        pytest.param("a b c", "a b c", "a b d", "c", id="replaced while running"),
        pytest.param("a b c", "a", "a", "b c", id="joined manually"),
        pytest.param("a b", "a b c", "a b d", "", id="lost node replaced"),
        pytest.param("a", "a", "a b c", "", id="growth"),
        pytest.param("a b x", "a b c", "a b c", "", id="second address"),
    ],
)
def test_running_nodes_must_be_in_the_inventory(running: str, old: str, new: str, unlisted: str) -> None:
    configs = [{"common": {"ring_members": members.split()}} for members in (old, new)]
    assert settings.list_unlisted_members(running.split(), *configs) == unlisted.split()


def test_removed_certificate_and_changed_hooks_are_found() -> None:
    old_config = {"certificate": CERTIFICATES}
    new_config = {"certificate": [CERTIFICATES[1] | {"post_cmd_run": "reload"}]}
    (removal,) = settings.describe_certificate_changes(old_config, new_config)
    assert "public/xn--bcher-kva.example.com is removed" in removal
    assert settings.list_changed_hooks(old_config, new_config) == ["wildcard"]
    assert settings.list_changed_hooks(new_config, new_config | {"common": {"cmd_shell": True}}) == ["wildcard"]
    assert settings.list_changed_hooks(new_config, new_config) == settings.list_changed_hooks(None, new_config) == []


def test_play_may_remove_only_certificates_that_it_has_listed() -> None:
    plays = settings.record_play({}, ["www"], "web.yml")
    plays = settings.record_play(plays, ["www", "mail"], "mail.yml")
    assert settings.describe_foreign_removals(plays, ["www"], "web.yml") == ["mail (listed by mail.yml)"]
    assert settings.describe_foreign_removals(plays, ["www"], "mail.yml") == []
    assert settings.record_play(plays, ["www", "mail"], "mail.yml") == plays


def test_only_near_misses_count_as_misspelled_variables() -> None:
    options = read_role_options("server") | read_role_options("agent")
    typos = ["server_flag", "sever_files", "agent_pullonly", "acme_manger_port", "agent_re_enroll"]
    unrelated = ["server_name", "server_port", "server_configs", "agent_certificates_web", "agent_status", *options]
    assert len(settings.describe_misspelled_variables(typos, options)) == len(typos)
    assert settings.describe_misspelled_variables(unrelated, options) == []


@pytest.mark.parametrize("text", ["", "damaged: [", "text", "- item"])
def test_damaged_configuration_has_no_settings(text: str) -> None:
    assert settings.parse_installed_config(text) == {}


def test_token_of_a_host_without_certificates_is_restricted() -> None:
    rights = settings.derive_token_rights([], pull_only=False)
    assert rights == {"scope": ["read"], "domains": ["no-certificate.invalid"], "issuers": [], "installs": []}


def test_certificates_whose_renewal_reloads_nothing_are_found() -> None:
    config = {"common": {}, "certificate": [CERTIFICATES[0] | {"post_cmd_run": "reload"}, CERTIFICATES[1]]}
    assert settings.list_certificates_without_hook(config) == ["wildcard"]
    assert settings.list_certificates_without_hook(config | {"common": {"reload": True}}) == []


def test_san_list_grants_the_same_names_as_text() -> None:
    entry = CERTIFICATES[0] | {"san": ["a.example.com", "b.example.com"]}
    rights = settings.derive_token_rights([entry], pull_only=False)
    assert rights == settings.derive_token_rights(CERTIFICATES[:1], pull_only=False)


@pytest.mark.parametrize(("reference", "expected"), [("www", ["www"]), ("web/www", ["www"]), ("shop/www", [])])
def test_install_value_can_include_the_owner(reference: str, expected: list[str]) -> None:
    assert token_rights.match_identities(reference, "web", ["www", "public/a.example"]) == expected
