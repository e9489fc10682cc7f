"""Every shipped destination program keeps its target when a certificate changes."""

from __future__ import annotations

import json
import os
import pwd
from base64 import b64decode
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.destinations.program import DestinationProgram, DestinationProgramFailed
from acme_manager.agent.state.model import DeliveryFailureCause
from acme_manager.common.plugin_runner import locate_shipped_plugin
from acme_manager.domain.certificates.certificate import certificate_to_json
from tests.integration.agent.destination_programs import build_program_input, run_destination_program
from tests.integration.agent.kubernetes_pod import open_pod
from tests.support.program import PATH
from tests.support.server_pool import pooled_script
from tests.support.servers.bmc import bmc
from tests.unit.agent.conftest import no_services
from tests.unit.agent.harness import host

__all__ = ["host", "no_services"]

# Only a variable names the target of these programs, so no change of an entry can move it. They have their own tests.
NAMED_TARGETS = {"azure-key-vault", "google-certificate-manager", "windows"}
PROGRAMS = sorted({path.name for path in locate_shipped_plugin("destinations/ssh").parent.iterdir()} - NAMED_TARGETS)
THROUGH_EVERY_CHANGE_IN_CI = {"aws-acm", "acmesh"}  # the first finds its target by a tag, the second by the domain
IMPORTS = {
    "aws-acm": "from tests.fakes.acm import replace_boto3; replace_boto3()",
    "redfish": "import redfish_utilities, time; time.sleep = lambda _: None",
    "kubernetes": "import http.client",
}
SHOP = {"domain": "shop.example.com", "issuer": "ca"}
STORE = {"domain": "store.example.com", "san": "shop.example.com", "issuer": "ca"}
CHANGES = {
    "other domain": STORE,
    "reverted": SHOP,
    "other issuer": {**SHOP, "issuer": "other"},
    "renamed": {**SHOP, "name": "web"},
    "no common name": {**SHOP, "name": "web", "domain": "blog.example.com"},
}
PLAYBOOK_RUNNER = r"""cp fullchain.pem "$OBJECTS/$(cut -d '"' -f 4 variables.json)" """


def write_script(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def open_target(program, folder, stack):
    """Return a program's variables, and a function that lists the contents of all objects at the destination."""
    objects = folder / "objects"
    objects.mkdir()
    if program == "aws-acm":
        file = folder / "acm.json"
        file.write_text("{}")
        env = {"AWS_REGION": "test", "ACM_FILE": str(file)}
        return env, lambda: [imported["Certificate"] for imported in json.loads(file.read_text()).values()]
    if program == "kubernetes":
        server, env = stack.enter_context(open_pod(objects))
        return env, lambda: [b64decode(server.secret["data"]["tls.crt"]).decode()]
    if program == "redfish":
        board = stack.enter_context(bmc(folder, password="secret"))
        env = {"REDFISH_URL": f"https://{board.at}", "REDFISH_USER": "acme", "REDFISH_PASSWORD": "secret"}
        return env, lambda: [(board.folder / "served.pem").read_text()]
    write_script(folder / "ssh", "exec /bin/sh -s")
    write_script(folder / "ansible-playbook", PLAYBOOK_RUNNER)
    write_script(folder / "acme.sh", "")
    write_script(folder / "deploy/shelf.sh", 'shelf_deploy() { cp "$5" "$OBJECTS/$1"; }')  # like the hook for Vault
    env = {
        "ssh": {"SSH_HOST": "nas.test", "FULLCHAIN_PATH": str(objects / "nas.pem")},
        "ansible": {"PLAYBOOK": __file__},
        "acmesh": {"ACMESH_HOME": str(folder), "ACMESH_HOOK": "shelf"},
    }[program]
    env |= {"PATH": f"{folder}:{PATH}", "OBJECTS": str(objects)}
    return env, lambda: [path.read_text() for path in sorted(objects.iterdir())]


@pytest.fixture
def destination(program, host, monkeypatch):
    """A destination whose program runs preloaded and without the sandbox, which saves most of the CPU time."""
    with ExitStack() as stack:
        env, read = open_target(program, host.folder, stack)
        script = locate_shipped_plugin(f"destinations/{program}")
        executable = pooled_script(script, IMPORTS.get(program, ""))

        async def run_action(_program, action, **payload):
            output = await run_destination_program(host.folder, executable, action, payload, **env)
            if "error" in output:
                raise DestinationProgramFailed(output["error"], DeliveryFailureCause(output["cause"]))
            return output

        async def list_supported_actions(_program):
            """Only aws-acm searches for its target in these actions, so the other programs save the time."""
            return ["preview", "verify"] if program == "aws-acm" else []

        async def deliver(*entries):
            """Run the agent with these entries, and return the errors of its deliveries."""
            configured = [{**entry, "destinations": ["target"]} for entry in entries]
            host.configure(*configured, destinations=[{"name": "target", "program": program, "env": env}])
            return "".join(problem for problem in (await host.run(forced=True)).problems if "not served by" in problem)

        monkeypatch.setattr(DestinationProgram, "run_action", run_action)
        monkeypatch.setattr(DestinationProgram, "list_supported_actions", list_supported_actions)
        yield SimpleNamespace(deliver=deliver, read=read, env=env)


def list_holders(host, destination, entry):
    """Return, for each object at the destination, whether the object holds the entry's installed certificate."""
    identity = entry.get("name") or f"{entry['issuer']}/{entry['domain']}"
    (path,) = [*host.certificates.glob(f"{identity}.crt"), *host.certificates.glob(f"{identity}/*.crt")]
    return [path.read_text().partition("-----END")[0] in content for content in destination.read()]


def drop_from_state_file(host, *keys):
    file = host.certificates / ".acme-manager-client.json"
    file.write_text(json.dumps({key: value for key, value in json.loads(file.read_text()).items() if key not in keys}))


async def dry_run(host, capsys):
    capsys.readouterr()
    await AgentSubcommands(runner=host.runner(dry_run=True, json=True)).run("deliver", ["target"])
    return capsys.readouterr().out


@pytest.mark.parametrize("program", [program for program in PROGRAMS if program not in THROUGH_EVERY_CHANGE_IN_CI])
async def test_target_of_an_earlier_release_is_kept_for_another_domain(host, destination):
    assert not await destination.deliver(SHOP)
    drop_from_state_file(host, "targets")
    assert not await destination.deliver(STORE)
    assert list_holders(host, destination, STORE) == [True]


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(program, marks=() if program in THROUGH_EVERY_CHANGE_IN_CI else pytest.mark.long)
        for program in PROGRAMS
    ],
)
async def test_target_of_an_earlier_release_is_kept_through_every_change(host, destination):
    assert not await destination.deliver(SHOP)
    drop_from_state_file(host, "targets")
    for change, entry in CHANGES.items():
        before = destination.read()
        assert not await destination.deliver(entry), change
        assert destination.read() != before, change
        assert list_holders(host, destination, entry) == [True], change
    for edit in ({"issuer": "other", "san": "news.example.com"}, {"name": "site"}):  # on the server, then in the entry
        before = destination.read()
        fields = certificate_to_json(host.server.stored.pop("web").certificate)
        host.server.add_certificate({**fields, **edit})
        entry = {**entry, **edit}
        assert not await destination.deliver(entry), edit
        assert destination.read() != before, edit
        assert list_holders(host, destination, entry) == [True], edit


@pytest.mark.parametrize("program", ["aws-acm", "acmesh"])
async def test_distinct_entries_get_their_own_targets(host, destination):
    unrelated = {**SHOP, "domain": "www.example.com"}
    await destination.deliver(SHOP)
    assert not await destination.deliver(SHOP, STORE)
    assert not await destination.deliver(STORE, unrelated)
    assert list_holders(host, destination, STORE) == [False, True, False]
    assert list_holders(host, destination, unrelated) == [False, False, True]


@pytest.mark.parametrize("program", ["ansible"])
async def test_new_entry_is_refused_the_target_that_a_renamed_entry_has_kept(host, destination, capsys):
    await destination.deliver(SHOP)
    await destination.deliver(STORE)
    refusal = "the target for shop.example.com belongs to ca/store.example.com"
    assert refusal in await destination.deliver(STORE, SHOP)
    assert refusal in await dry_run(host, capsys)
    assert list_holders(host, destination, STORE) == [True]


@pytest.mark.parametrize(
    ("program", "refusal"),
    [("aws-acm", "leave arn:0 without renewals"), ("acmesh", "shop.example.com would be left without renewals")],
)
async def test_ambiguous_change_is_refused_with_the_abandoned_target(host, destination, capsys, refusal):
    await destination.deliver(SHOP)
    assert refusal in await destination.deliver(STORE, {**STORE, "domain": "www.example.com"})
    assert refusal in await dry_run(host, capsys)
    assert list_holders(host, destination, SHOP) == [True]


@pytest.mark.parametrize("program", ["aws-acm"])
async def test_acm_without_the_state_file_finds_its_tag_or_refuses(host, destination, capsys):
    await destination.deliver(SHOP)
    await destination.deliver(STORE)
    drop_from_state_file(host, "targets", "handovers")
    assert "would replace arn:0" in await dry_run(host, capsys)
    assert "leave arn:0 without renewals" in await destination.deliver(SHOP)
    destination.env["ACM_ALLOW_OVERLAP"] = "1"
    assert not await destination.deliver(SHOP)
    assert list_holders(host, destination, SHOP) == [False, True]


@pytest.mark.parametrize("program", ["aws-acm"])
@pytest.mark.parametrize(
    ("key_type", "dropped"), [("rsa2048", "KEY_ENCIPHERMENT, CODE_SIGNING"), ("ec256", "CODE_SIGNING")]
)
async def test_acm_refuses_a_dropped_key_usage_in_the_dry_run_too(host, destination, capsys, key_type, dropped):
    entry = {**SHOP, "key_type": key_type}
    await destination.deliver(entry)
    file = host.folder / "acm.json"
    imported = json.loads(file.read_text())
    imported["arn:0"]["KeyUsages"] = [{"Name": "KEY_ENCIPHERMENT"}]
    imported["arn:0"]["ExtendedKeyUsages"] = [
        {"Name": "TLS_WEB_CLIENT_AUTHENTICATION", "OID": "1.3.6.1.5.5.7.3.2"},
        {"Name": "CODE_SIGNING", "OID": "1.3.6.1.5.5.7.3.3"},
    ]
    file.write_text(json.dumps(imported))
    host.server.renew_by_itself("ca/shop.example.com")
    refusal = f"arn:0 has key usage {dropped}, which"
    assert refusal in await destination.deliver(entry)
    assert refusal in await dry_run(host, capsys)


@pytest.mark.parametrize(("program", "tool"), [("ansible", "ansible-playbook"), ("kubernetes", "kubectl")])
async def test_tool_gets_the_home_folder_but_only_a_named_kubeconfig(tmp_path, program, tool):
    write_script(tmp_path / tool, f'echo "$HOME" "$KUBECONFIG" >{tmp_path}/seen')
    env = {
        "PATH": f"{tmp_path}:{PATH}",
        "PLAYBOOK": __file__,
        "SECRET_NAME": "www",
        "SERVICE_ACCOUNT_PATH": str(tmp_path),
    }
    request = build_program_input("www.example.test")
    await run_destination_program(tmp_path, program, "deploy", request, **env)
    assert (tmp_path / "seen").read_text().split() == [pwd.getpwuid(os.getuid()).pw_dir, os.devnull]
    await run_destination_program(tmp_path, program, "deploy", request, **env, HOME="/other", KUBECONFIG="/named")
    assert (tmp_path / "seen").read_text().split() == ["/other", "/named"]
