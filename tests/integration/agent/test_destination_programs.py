"""The shipped destination programs, each tested against its target."""

from __future__ import annotations

import json
import ssl
from contextlib import ExitStack, suppress
from pathlib import Path
from shutil import which

import pytest
import trio
import trustme
from moto.server import ThreadedMotoServer

from acme_manager.agent.config.model import Destination
from acme_manager.agent.destinations.program import DestinationProgram
from acme_manager.common.plugin_runner import locate_shipped_plugin
from tests.integration.agent.destination_programs import (
    build_preloaded_sdk_path,
    build_program_input,
    make_program,
    run_destination_program,
)
from tests.integration.dns.shipped import runner
from tests.support.program import LOOPBACK, PATH
from tests.support.servers.bmc import bmc
from tests.support.servers.sshd import sshd

PROGRAMS = sorted(path.name for path in locate_shipped_plugin("destinations/ssh").parent.iterdir())
SHARED = "# --- The same in every shipped program"


def test_shared_code_is_identical_in_all_programs() -> None:
    shared = {locate_shipped_plugin(f"destinations/{name}").read_text().partition(SHARED)[2] for name in PROGRAMS}
    assert len(shared) == 1
    assert shared != {""}


async def test_programs_start_without_a_suitable_system_python() -> None:
    """Programs that need libraries installed for the system's Python are excluded."""
    started = []
    for name in PROGRAMS:
        here = Destination(name="nas", program=name, env={"PATH": "/nonexistent"})
        started += [name] if await DestinationProgram(here, runner()).supports_action("deploy") else []
    assert started == ["acmesh", "ansible", "kubernetes", "ssh", "windows"]


async def test_ssh_replaces_files_runs_a_command_and_explains_failures(tmp_path: Path) -> None:
    payload, cert, key = build_program_input("nas.example.test"), tmp_path / "it's here.pem", tmp_path / "nas.key"
    key.write_text(build_program_input("nas.example.test")["key"])
    key.chmod(0o640)
    async with sshd(tmp_path) as way:
        env = {**way, "FULLCHAIN_PATH": str(cert), "KEY_PATH": str(key), "COMMAND": f"touch {tmp_path}/reloaded"}
        assert "and run COMMAND" in (await run_destination_program(tmp_path, "ssh", "preview", payload, **env))["would"]
        assert not cert.exists()
        with key.open() as mounted:  # by a container there, which sees no other file
            assert await run_destination_program(tmp_path, "ssh", "deploy", payload, **env) == {}
            assert mounted.read() == payload["key"]
        assert (cert.read_text(), key.read_text()) == (payload["fullchain"], payload["key"])
        assert (cert.stat().st_mode & 0o777, key.stat().st_mode & 0o777) == (0o600, 0o640)
        assert (tmp_path / "reloaded").exists()
        assert await run_destination_program(tmp_path, "ssh", "verify", payload, **env) == {}
        # Simulate an update of the device.
        for path, text in (
            (cert, build_program_input("nas.example.test")["fullchain"]),
            (key, ""),
        ):
            before = path.read_text()
            path.write_text(text)
            assert (await run_destination_program(tmp_path, "ssh", "verify", payload, **env))[
                "error"
            ] == f"{path} does not contain the delivered certificate"
            path.write_text(before)
        answer = await run_destination_program(
            tmp_path, "ssh", "deploy", payload, **{**env, "COMMAND": "echo no such service; exit 3"}
        )
        assert answer == {"error": "no such service", "cause": ""}
        both = tmp_path / "both.pem"  # as HAProxy and Postfix have it
        assert (
            await run_destination_program(
                tmp_path, "ssh", "deploy", payload, **way, KEY_PATH=str(both), FULLCHAIN_PATH=str(both)
            )
            == {}
        )
        assert both.read_text() == payload["key"] + payload["fullchain"]
        for link in (cert, key):
            link.unlink()
            link.symlink_to(both)
        assert await run_destination_program(tmp_path, "ssh", "deploy", payload, **env) == {}
        assert (cert.read_text(), key.read_text()) == (payload["fullchain"], payload["key"])
        for path in (way["SSH_IDENTITY"], way["SSH_IDENTITY"] + ".pub"):  # KEY_PATH is not that of the log-in's key
            for action in ("preview", "deploy"):
                answer = await run_destination_program(tmp_path, "ssh", action, payload, **{**env, "KEY_PATH": path})
                assert f"{path} is neither a certificate nor a TLS key" in answer["error"]
        answer = await run_destination_program(
            tmp_path, "ssh", "preview", payload, **{**env, "SSH_IDENTITY": "/dev/null"}
        )
        assert answer["cause"] == "credentials"
        answer = await run_destination_program(
            tmp_path, "ssh", "preview", payload, **{**env, "SSH_KNOWN_HOSTS": "/dev/null"}
        )
        assert (answer["cause"], "not in known_hosts" in answer["error"]) == ("credentials", True)
        identity = tmp_path / way["SSH_IDENTITY"]
        login_key = identity.read_text()
        identity.write_text(login_key.strip(), encoding="utf-8-sig", newline="\r\n")  # as a Windows editor saves it
        assert "would" in await run_destination_program(tmp_path, "ssh", "preview", payload, **env)
        identity.write_text("")
        assert "key is empty" in (await run_destination_program(tmp_path, "ssh", "preview", payload, **env))["error"]
        identity.write_text(login_key)
        # A passphrase stands for a password, which would need a system account. ssh asks for both in the same way.
        await trio.run_process(["ssh-keygen", "-q", "-p", "-a", "1", "-N", "it's $ecret", "-f", way["SSH_IDENTITY"]])
        env["SSH_PASSWORD"] = "it's $ecret"
        assert "would" in await run_destination_program(tmp_path, "ssh", "preview", payload, **env)
        allowed = tmp_path / (way["SSH_IDENTITY"] + ".pub")
        allowed.write_text(f'command="internal-sftp" {allowed.read_text()}')  # as storage boxes do
        assert (
            "SSH_HOST to a user who has a shell"
            in (await run_destination_program(tmp_path, "ssh", "preview", payload, **env))["error"]
        )
    assert (await run_destination_program(tmp_path, "ssh", "deploy", payload, **env))["cause"] == "unavailable"


async def test_bmc_that_delays_and_restarts_is_deployed_to_or_gives_the_reason(tmp_path: Path) -> None:
    first, second, maker = build_program_input("127.0.0.1"), build_program_input("127.0.0.1"), trustme.CA()
    maker.cert_pem.write_to_path(tmp_path / "maker.pem")
    with bmc(tmp_path, password="secret") as board:
        maker.issue_cert("127.0.0.1").configure_cert(board.context)
        env = {"REDFISH_URL": f"https://{board.at}", "REDFISH_USER": "acme", "REDFISH_PASSWORD": "secret"}
        env["REDFISH_CA_FILE"] = str(tmp_path / "maker.pem")
        env["PATH"] = build_preloaded_sdk_path(tmp_path, "redfish")
        assert (
            "a different certificate"
            in (await run_destination_program(tmp_path, "redfish", "verify", first, **env))["error"]
        )
        other_pin = {**env, "REDFISH_CA_FILE": "", "TLS_PINNED_KEY": "sha256//other"}
        answer = await run_destination_program(tmp_path, "redfish", "deploy", first, **other_pin)
        assert ("the login was not sent" in answer["error"], board.replaced) == (True, 0)
        assert await run_destination_program(tmp_path, "redfish", "deploy", first, **env) == {}
        assert (await run_destination_program(tmp_path, "redfish", "verify", first, **env), board.replaced) == ({}, 1)
        answer = await run_destination_program(tmp_path, "redfish", "deploy", {**second, "key": first["key"]}, **env)
        assert "does not match the key" in answer["error"]
    assert (await run_destination_program(tmp_path, "redfish", "verify", first, **env))["cause"] == "unavailable"


async def test_acm_gets_every_version_under_the_same_arn(tmp_path: Path) -> None:
    server = ThreadedMotoServer(LOOPBACK, 0, verbose=False)
    server.start()
    acm = "aws-acm"
    with ExitStack() as stack:
        stack.callback(server.stop)
        url = "http://{}:{}".format(*server.get_host_and_port())
        env = {"AWS_REGION": "eu-central-1", "AWS_ENDPOINT_URL": url, "AWS_EC2_METADATA_DISABLED": "true"}
        env |= {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "secret"}
        first, second = build_program_input("www.example.test"), build_program_input("www.example.test")
        preview = await make_program(acm, env).run_action("preview", **first)  # entirely inside the sandbox
        assert "under a new ARN" in preview["would"]
        env["PATH"] = build_preloaded_sdk_path(tmp_path, acm)
        assert "not been imported" in (await run_destination_program(tmp_path, acm, "verify", first, **env))["error"]
        imported = await run_destination_program(tmp_path, acm, "deploy", first, **env)
        assert await run_destination_program(tmp_path, acm, "verify", first, **env) == {}
        second = {**second, "domain": "shop.example.test", "names": ["shop.example.test", "www.example.test"]}
        assert (
            "a different certificate"
            in (await run_destination_program(tmp_path, acm, "verify", second, **env))["error"]
        )
        arn = (await run_destination_program(tmp_path, acm, "preview", second, **env))["would"].split()[2].rstrip(",")
        assert await run_destination_program(tmp_path, acm, "deploy", second, **env) == imported
        assert imported == {"state": {"arn": arn}}
        env["ACM_ARN"] = arn  # moto forgets the tags of what it replaces, unlike the real one
        answer = await run_destination_program(tmp_path, acm, "deploy", {**second, "key_type": "rsa4096"}, **env)
        assert ("AWS can't change that" in answer["error"], answer["cause"]) == (True, "credentials")
        assert await run_destination_program(tmp_path, acm, "verify", second, **env) == {}
        stack.close()
        assert (await run_destination_program(tmp_path, acm, "deploy", first, **env))["cause"] == "unavailable"


async def test_a_playbook_gets_the_files(tmp_path: Path) -> None:
    playbook, copied = tmp_path / "play.yml", tmp_path / "copied.pem"
    task = {"ansible.builtin.copy": {"src": "{{ fullchain_file }}", "dest": str(copied), "mode": "0600"}}
    play = {"hosts": "localhost", "connection": "local", "gather_facts": False, "tasks": [task]}
    play["vars"] = {"ansible_python_interpreter": "{{ ansible_playbook_python }}", "ansible_pipelining": True}  # faster
    playbook.write_text(json.dumps([play]))
    payload = build_program_input("array.example.test")
    assert (
        "works in check mode"
        in (await run_destination_program(tmp_path, "ansible", "preview", payload, PLAYBOOK=str(playbook)))["would"]
    )
    assert not copied.exists()
    assert await run_destination_program(tmp_path, "ansible", "deploy", payload, PLAYBOOK=str(playbook)) == {}
    assert copied.read_text() == payload["fullchain"]


@pytest.mark.parametrize(
    "inventory",
    [pytest.param({"INVENTORY": "/dev/null"}, id="empty"), pytest.param({}, id="none", marks=pytest.mark.long)],
)
async def test_playbook_for_a_host_that_no_inventory_has_fails(tmp_path: Path, inventory: dict[str, str]) -> None:
    """By default, Ansible would do nothing and exit with 0."""
    playbook = tmp_path / "play.yml"
    playbook.write_text(json.dumps([{"hosts": "array", "connection": "local", "gather_facts": False, "tasks": []}]))
    payload = build_program_input("array.example.test")
    answer = await run_destination_program(tmp_path, "ansible", "deploy", payload, PLAYBOOK=str(playbook), **inventory)
    assert "Could not match supplied host pattern" in answer["error"]


ACME_SH = """
[ -z "$1" ] || { echo "acme.sh was run, not read"; exit 9; }
_CURL="curl --silent --dump-header $LE_CONFIG_HOME/http.header "
_post() { $_CURL ${HTTPS_INSECURE:+--insecure} --user-agent "acme.sh" -X POST -H "$_H1" -H "" --data "$1" "$2"; }
"""
# Like the hook for Proxmox VE, this hook skips TLS verification and treats no response as success.
HOOK = r"""#!/bin/bash
shelf_deploy() {
    [ "$1" == shelf.example.test ] || return 5
    export HTTPS_INSECURE=1 _H1="X-Auth: $SHELF_PASS"
    answer=$(_post "$(printf 'pass=%s\r\n' "$SHELF_PASS"; cat "$2" "$5")" "$SHELF_URL/$1?key=hush")
    [ "${answer:-ok}" = ok ] || { echo "could not authenticate: $answer"; return 1; }
}
"""


async def test_acme_sh_deploy_hook_sends_secrets_only_to_the_device(tmp_path: Path) -> None:
    """A device whose certificate has expired is identified by its key."""
    home, arguments = tmp_path / "acme.sh", tmp_path / "arguments"
    (home / "deploy").mkdir(parents=True)
    (home / "acme.sh").write_text(ACME_SH)
    (home / "deploy/shelf.sh").write_text(HOOK)
    (tmp_path / "bin").mkdir()
    spy = tmp_path / "bin/curl"
    spy.write_text(f'#!/bin/sh\nprintf "%s\\n" "$@" >>{arguments}\nexec {which("curl", path=PATH)} "$@"\n')
    spy.chmod(0o755)
    received: list[bytes] = []

    async def shelf(stream: trio.SSLStream[trio.SocketStream]) -> None:
        request = b""
        while request.count(b"END CERTIFICATE") < 2:
            with suppress(trio.BrokenResourceError):
                request += (chunk := await stream.receive_some())
                if chunk:
                    continue
            return  # curl does not like us
        received.append(request)
        answer = b"2\r\n\r\nok" if b'X-Auth: hush \\ "hush"\r\n' in request else b"2\r\n\r\nno"
        status = b"200 OK"
        if b"X-Auth: old" in request:  # the script takes that for success
            status, answer = b"401 Unauthorized", b"0\r\n\r\n"
        await stream.send_all(b"HTTP/1.1 " + status + b"\r\nConnection: close\r\nContent-Length: " + answer)
        await stream.aclose()

    payload = build_program_input("shelf.example.test")
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    (tmp_path / "old.pem").write_text(payload["key"] + payload["certificate"])
    tls.load_cert_chain(tmp_path / "old.pem")
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host=LOOPBACK)
        nursery.start_soon(trio.serve_listeners, shelf, [trio.SSLListener(listener, tls, https_compatible=True)])
        env = {"ACMESH_HOME": str(home), "ACMESH_HOOK": "shelf", "PATH": f"{spy.parent}:{PATH}"}
        env |= {"SHELF_URL": f"https://{LOOPBACK}:{listener.socket.getsockname()[1]}", "SHELF_PASS": 'hush \\ "hush"'}
        other = build_program_input("shelf.example.test")
        answer = await run_destination_program(tmp_path, "acmesh", "deploy", other, **env)
        assert (answer["cause"], received) == ("credentials", [])
        assert "not trusted" in answer["error"]
        assert answer["error"].endswith("HTTPS_INSECURE to 1 until the first delivery has succeeded")
        assert await run_destination_program(tmp_path, "acmesh", "deploy", other, **env, HTTPS_INSECURE="1") == {}
        assert other["key"].encode() in received.pop()
        assert await run_destination_program(tmp_path, "acmesh", "deploy", payload, **env) == {}
        reason = "the device answered with HTTP 401: check the user name, password or token"
        for password, error in {
            "wrong": "shelf failed with exit code 1: could not authenticate: no",
            "old": reason,
        }.items():
            answer = await run_destination_program(
                tmp_path, "acmesh", "deploy", payload, **{**env, "SHELF_PASS": password}
            )
            assert answer == {"error": error, "cause": "credentials"}
        nursery.cancel_scope.cancel()
    answer = await run_destination_program(tmp_path, "acmesh", "deploy", payload, **env)
    assert (answer["error"].partition(": ")[0], answer["cause"]) == ("the device can't be reached", "unavailable")
    assert b'pass=hush \\ "hush"\r\n' + payload["key"].encode() in received[0]
    assert "hush" not in arguments.read_text()
    assert "PRIVATE KEY" not in arguments.read_text()


@pytest.mark.parametrize("name", PROGRAMS)
async def test_every_program_describes_itself(tmp_path: Path, name: str) -> None:
    description = await run_destination_program(tmp_path, name, "describe", {})
    assert (description["name"], description["version"]) == (name, 1)
    assert f"### `{name}`" in (Path(__file__).parents[3] / "docs/reference/destination-programs.md").read_text()
