"""The install command from the web UI connects targets on other systems, which then get each renewal."""

from __future__ import annotations

import re
import shlex
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import attrs
import httpx
import trio
import yaml
from cryptography import x509

from tests.integration.agent import remote_targets
from tests.integration.agent.remote_targets import PASSWORD, WRONG_PASSWORD, RemoteTarget, write_file
from tests.integration.agent.web_host import (
    CLIENT,
    IMPORTS,
    PLAIN,
    TLS,
    Administrator,
    WebHost,
    served_certificate,
    web_host,
)
from tests.integration.site import Site, case, leaf, open_site
from tests.support.node import API_KEY, AS_ADMINISTRATOR
from tests.support.program import new_folder
from tests.support.request_defaults import with_cli_defaults
from tests.support.server_pool import pooled_script
from tests.support.servers.sshd import sshd

CERTIFICATE = {"issuer": "pebble", "domain": "www.example.test"}
KEY = "alice/pebble/www.example.test"


@attrs.frozen
class Network:
    """A server with one certificate, its administrator, and the agent's program for new hosts."""

    folder: Path
    site: Site
    api: httpx.AsyncClient
    admin: Administrator
    program: Path

    def create_host(self) -> WebHost:
        folder = new_folder(self.folder, "host")
        (folder / "bin").mkdir()
        (folder / "bin/acme-manager-client").symlink_to(self.program)
        return WebHost(folder=folder, site=None, nginx=None)

    async def print_command(self, target: RemoteTarget, certificate: str = KEY) -> str:
        return await self.admin.line(certificate, target=target.flags["target"])

    async def renew_with_new_key(self) -> None:
        previous = await self.read_certificate()
        (await self.api.post("/api/v1/certificate/renew", json=CERTIFICATE)).raise_for_status()
        assert (await self.read_certificate()).public_key() != previous.public_key()

    async def read_certificate(self) -> x509.Certificate:
        return leaf((await self.api.get("/api/v1/certificate/pebble/www.example.test")).json())

    async def is_current(self, target: RemoteTarget) -> bool:
        return x509.load_pem_x509_certificate(target.read_certificate().encode()) == await self.read_certificate()


@asynccontextmanager
async def open_network(folder: Path) -> AsyncIterator[Network]:
    async with open_site(folder, sections=TLS) as site, site.node.anonymous() as browser, site.node.client() as api:
        admin = Administrator(browser)
        await admin.send("login", secret=API_KEY)
        (await api.post("/api/v1/certificate", json=with_cli_defaults(**CERTIFICATE))).raise_for_status()
        yield Network(folder, site, api, admin, pooled_script(CLIENT, IMPORTS))


async def install(host: WebHost, line: str, flags: Mapping[str, str], exit_code: int = 0) -> str:
    answers = [f"--{name}={value}" for name, value in flags.items() if value and name != "target"]
    result = await host.enter(line, "--yes", *answers)
    assert result.returncode == exit_code, result.stdout
    assert not any(text in result.stdout for text in (PASSWORD, WRONG_PASSWORD, "Traceback")), result.stdout
    return result.stdout


async def run_setup(host: WebHost, flags: str, exit_code: int = 0) -> str:
    return await install(host, f"acme-manager-client setup --root={host.folder} --yes {flags}", {}, exit_code)


def read_files(host: WebHost, pattern: str = "*") -> Mapping[Path, bytes]:
    return {path: path.read_bytes() for path in host.folder.rglob(pattern) if path.is_file()}


def list_destinations(host: WebHost) -> list[str]:
    config = yaml.safe_load((host.folder / "etc/acme-manager/client-config.yml").read_text())
    names = [destination["name"] for destination in config.get("destinations", ())]
    assert sorted(names) == sorted(config["certificate"][0].get("destinations", ()))
    return names


async def test_targets_are_set_up_renewed_and_undone(tmp_path: Path) -> None:
    async with open_network(tmp_path) as network, sshd(tmp_path) as login:
        systems = {
            "ssh": remote_targets.open_ssh_host(tmp_path, login),
            "windows": remote_targets.open_windows_host(tmp_path, login),
            "redfish": remote_targets.open_bmc(tmp_path),
            "kubernetes": remote_targets.open_kubernetes(tmp_path),
            "aws-acm": remote_targets.open_aws(tmp_path),
            "azure-key-vault": remote_targets.open_azure(tmp_path),
            "google-certificate-manager": remote_targets.open_google(tmp_path),
        }
        with ExitStack() as stack:
            targets = {name: stack.enter_context(system) for name, system in systems.items()}
            hosts = {name: network.create_host() for name in targets}
            for name, target in targets.items():
                with case(f"{name}: setup"):
                    await check_new_and_enrolled_host(network, hosts[name], target)
            await network.renew_with_new_key()
            for name, target in targets.items():
                with case(f"{name}: renewal"):
                    assert await hosts[name].run_agent() == 0
                    assert await network.is_current(target)
            with case("the server, which would demand the chain there, does not learn the controller's address"):
                reported = str(network.site.node.read_api("/hosts"))
                assert targets["ssh"].flags["check"] in reported
                assert targets["redfish"].get_repeat_flags()["check"] not in reported
            for name, host in hosts.items():
                with case(f"{name}: undo"):
                    await run_setup(host, "--undo --all")
                    assert not read_files(host, "etc/**/*")


async def check_new_and_enrolled_host(network: Network, host: WebHost, target: RemoteTarget) -> None:
    line = await network.print_command(target)
    if target.wrong_login:
        before = read_files(host)
        assert "the test of" in await install(host, line, {**target.flags, **target.wrong_login}, 1)
        assert read_files(host) == before
    output = await install(host, line, target.flags)
    assert ("Renewals keep the ARN: arn:" in output) == (target.flags["target"] == "aws-acm")
    assert await network.is_current(target)
    await install(host, await network.print_command(target), {**target.flags, **target.get_repeat_flags()})
    assert len(list_destinations(host)) == 1
    for path, content in read_files(host).items():
        if PASSWORD.encode() in content:
            assert (path.parent.name, path.stat().st_mode & 0o777) == ("destinations", 0o600)


async def test_several_devices_share_a_host_despite_mistakes(tmp_path: Path) -> None:
    async with open_network(tmp_path) as network, sshd(tmp_path) as login:
        with (
            remote_targets.open_acmesh_device(tmp_path) as nas,
            remote_targets.open_ssh_host(tmp_path, login) as first,
            remote_targets.open_ssh_host(tmp_path, login) as second,
        ):
            host = network.create_host()
            await check_refusals(network, host, nas, first)
            await check_login_without_preview(network, host, nas)

            with case("a renewal replaces the key that the user has confirmed"):
                await network.renew_with_new_key()
                assert await host.run_agent() == 0

            with case("each command delivers once to a device that does not serve the certificate yet"):
                log = trio.Path(tmp_path, "deliveries")
                slow_flags = {**first.flags, "command": f"echo >>{log}"}
                await install(host, await network.print_command(first), slow_flags, 3)
                assert await log.read_text() == "\n"
                await run_setup(host, f"--retry --command={shlex.quote(first.flags['command'])}")
                assert await log.read_text() == "\n"

            with case("a confirmed host key is known, and other paths are another destination"):
                await install(host, await network.print_command(second), {**second.flags, "fingerprint": ""})
                assert list_destinations(host) == ["synology-127.0.0.1", "ssh-127.0.0.1", "ssh-127.0.0.1-2"]

            with case("another certificate can't overwrite the first"):
                request = with_cli_defaults(issuer="pebble", domain="b.example.test")
                await network.api.post("/api/v1/certificate", json=request)
                line = await network.print_command(first, "alice/pebble/b.example.test")
                assert "overwrite each other" in await install(host, line, first.flags, 1)

            with case("the device is recognized by the delivered key, which no trusted CA vouches for"):
                assert "ssh-127.0.0.1-2 keeps its certificate" in await run_setup(host, "--undo")
                async with network.site.node.anonymous(**AS_ADMINISTRATOR) as api:  # as the output advises
                    (await api.delete("/api/v1/hosts/alice/ssh-127.0.0.1-2")).raise_for_status()
                await network.renew_with_new_key()
                assert await host.run_agent() == 0
                assert [await network.is_current(target) for target in (nas, first, second)] == [True, True, False]

            await run_setup(host, "--undo --all")
            assert not read_files(host, "etc/**/*")


async def check_refusals(network: Network, host: WebHost, nas: RemoteTarget, ssh: RemoteTarget) -> None:
    before = read_files(host)
    for target in (nas, ssh):
        line = await network.print_command(target)
        assert "again with --fingerprint=" in await install(host, line, {**target.flags, "fingerprint": ""}, 1)
        assert "login was not sent" in await install(host, line, {**target.flags, "fingerprint": "AB:CD"}, 1)
    assert "must start with ssh://" in await install(host, line, {**ssh.flags, "address": "https://nas"}, 1)
    without_acmesh = {"variables": write_file(network.folder, f"ACMESH_HOME={network.folder}/missing")}
    assert "git clone" in await install(host, await network.print_command(nas), without_acmesh, 1)
    assert "rsa2048" in await install(host, line.replace("--target=ssh", "--target=zyxel-gs1900"), {}, 1)
    assert read_files(host) == before


async def check_login_without_preview(network: Network, host: WebHost, nas: RemoteTarget) -> None:
    async def is_on_server() -> bool:
        async with network.site.node.anonymous(**AS_ADMINISTRATOR) as api:
            return "synology-127.0.0.1" in (await api.get("/api/v1/hosts")).text

    wrong_flags = {**nas.flags, **nas.wrong_login}
    variables = await trio.Path(nas.flags["variables"]).read_text()
    other_pin = {"fingerprint": "", "variables": write_file(network.folder, f"{variables}TLS_PINNED_KEY=sha256//x")}
    assert "key has changed" in await install(host, await network.print_command(nas), {**nas.flags, **other_pin}, 1)
    output = await install(host, await network.print_command(nas), wrong_flags, 1)
    assert "can restart DSM's web services" in output
    assert "were not saved" in output
    assert (list_destinations(host), await is_on_server()) == ([], False)
    retry = f"--retry --password-file={nas.flags['password-file']}"
    await run_setup(host, f"{retry} --check=none", exit_code=3)
    fingerprint = nas.get_repeat_flags()["fingerprint"]
    await run_setup(
        host, f"{retry} --check=127.0.0.1:{nas.flags['port']} --fingerprint={fingerprint} --certificate-name=a"
    )
    assert (await network.is_current(nas), await is_on_server()) == (True, True)

    with case("the login is also tested if the device already serves the certificate"):
        wrong_flags |= nas.get_repeat_flags()
        assert "were not saved" in await install(host, await network.print_command(nas), wrong_flags, 1)
    assert not any(WRONG_PASSWORD.encode() in content for content in read_files(host).values())


async def run_service(host: WebHost, arguments: str, exit_code: int = 0) -> str:
    return await install(host, f"acme-manager-client service {arguments} --root={host.folder}", {}, exit_code)


async def install_second_certificate(network: Network, host: WebHost) -> x509.Certificate:
    response = await network.api.post("/api/v1/certificate", json=with_cli_defaults(**CERTIFICATE, name="second"))
    line = await network.admin.line("alice/second", target="files")
    await install(host, line, {"folder": f"{host.folder}/spare"})
    return leaf(response.json())


def read_served_certificate() -> x509.Certificate:
    return x509.load_der_x509_certificate(served_certificate(CERTIFICATE["domain"]))


async def test_web_server_and_destinations_are_changed_and_removed(tmp_path: Path) -> None:
    async with open_network(tmp_path) as network, sshd(tmp_path) as login, web_host(tmp_path) as host:
        with remote_targets.open_acmesh_device(tmp_path) as nas, remote_targets.open_ssh_host(tmp_path, login) as ssh:
            await install(host, await network.admin.line(KEY), {})
            await install(host, await network.print_command(nas), {**nas.flags, "name": "nas"})
            await install(host, await network.print_command(ssh), {**ssh.flags, "name": "ssh"})
            second = await install_second_certificate(network, host)
            config_file = trio.Path(host.folder, "etc/acme-manager/client-config.yml")
            config = await config_file.read_text()

            with case("a second install command for the same place keeps the login, the command and the check"):
                place = {name: ssh.flags[name] for name in ("address", "port", "user", "certificate-path", "key-path")}
                await install(host, await network.print_command(ssh), place)
                assert await config_file.read_text() == config

            with case("a new password is tested, and the device is recognized by the delivered key"):
                await run_service(host, f"update nas --yes --password-file={nas.wrong_login['password-file']}", 1)
                assert await config_file.read_text() == config
                await run_service(host, f"update nas --yes --password-file={nas.flags['password-file']}")

            with case("a new check needs no delivery"):
                delivered_file = trio.Path(ssh.flags["key-path"])
                await delivered_file.unlink()
                await run_service(
                    host, f"update ssh --yes --check={ssh.flags['check'].replace('127.0.0.1', 'localhost')}"
                )
                assert not await delivered_file.exists()

            with case("a device switches to another certificate, and back with an undo"):
                await run_service(host, "update nas --yes --certificate=second")
                assert x509.load_pem_x509_certificate(nas.read_certificate().encode()) == second
                await run_setup(host, "--undo")
                await host.run_agent()
                assert await network.is_current(nas)

            with case("the web server switches, and the printed step leaves the destinations working"):
                output = await run_service(host, "update nginx --yes --certificate=second")
                [step] = re.findall("`sudo acme-manager-client service (.+?)`", output)
                await run_service(host, f"{step} --yes")
                await network.renew_with_new_key()
                assert await host.run_agent() == 0
                assert [await network.is_current(target) for target in (nas, ssh)] == [True, True]
                assert read_served_certificate() == second

            with case("the web server goes back to its state before the first setup"):
                await run_service(host, "remove nginx --yes")
                assert host.site.read_text() == PLAIN
                assert await host.run_agent() == 0
                await run_setup(host, "--undo")
                assert read_served_certificate() == second

            await run_service(host, "remove nas --yes")
            token = await trio.Path(host.folder, "etc/acme-manager/token").read_text()
            assert "can no longer download" in await run_setup(host, "--undo --all")
            headers = {"Authorization": f"Bearer {token.strip()}"}
            assert (await network.api.get("/api/v1/certificate/metadata", headers=headers)).json() == []
            assert (read_files(host, "etc/**/*"), host.site.read_text()) == ({}, PLAIN)
