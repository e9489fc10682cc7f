"""A host gets its certificate with the install command from the web UI, run interactively or by a script."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.run.runner import INCOMPLETE
from tests.integration.agent.web_host import PLAIN, SECRET, TLS, Administrator, served_certificate, web_host
from tests.integration.site import case, eventually, leaf, open_site
from tests.support import closing_check
from tests.support.cluster import open_cluster
from tests.support.loopback_address import ADDRESS
from tests.support.node import API_KEY, AS_ADMINISTRATOR, Node
from tests.support.request_defaults import with_cli_defaults


async def is_plain() -> bool:
    """Return True if nothing listens on the host's port 443."""
    try:
        served_certificate("example.test")
    except ConnectionRefusedError:
        return True
    return False


async def issue(node: Node, domain: str, **fields: str) -> bytes:
    async with node.client() as client:
        request = with_cli_defaults(issuer="pebble", domain=domain, **fields)
        answer = await client.post("/api/v1/certificate", json=request)
        assert answer.status_code == 201, answer.text
        return leaf(answer.json()).public_bytes(Encoding.DER)


async def check_wildcard_installation(node: Node, host, admin: Administrator, exact: list[bytes]) -> None:
    wildcard = await issue(node, "shop.example.test", san="*.example.test", name="wildcard")
    done = await host.enter(await admin.line("alice/wildcard"), "--yes")
    assert done.returncode == 0, done.stdout
    assert done.stdout.count("is not served") == 1, done.stdout  # the check at port 1
    served = [served_certificate(f"{label}.example.test") for label in ("www", "shop", "any")]
    assert served == [*exact, wildcard]
    done = await host.enter(await admin.line("alice/wildcard"), "--yes", "--replace")
    assert done.returncode == 0, done.stdout
    assert {served_certificate(f"{label}.example.test") for label in ("www", "shop", "any")} == {wildcard}


async def check_left_out_name(node: Node, host, admin: Administrator) -> None:
    name = "a.panel.example.test"
    original = host.site.read_text()
    host.site.write_text(
        f"# Do not edit\n{original}server {{ listen {ADDRESS}:80; server_name {name}; return 200; }}\n"
    )
    issued = await issue(node, name)
    done = await host.enter(await admin.line(f"alice/pebble/{name}"), "--yes")
    assert done.returncode == 3, done.stdout

    async def is_reported() -> bool:
        async with node.anonymous(**AS_ADMINISTRATOR) as api:
            return f"no site serves the certificate for {name}" in (await api.get("/api/v1/hosts")).text

    await eventually(is_reported)
    host.site.write_text(host.site.read_text().removeprefix("# Do not edit\n"))
    done = await host.enter(f"acme-manager-client setup --retry --yes --root={host.folder}")
    assert (done.returncode, served_certificate(name)) == (0, issued), done.stdout


async def check_entry_changes(host) -> None:
    """Remove the last entry, which installs mail.example.test, and then try a request entry."""
    config = host.folder / "etc/acme-manager/client-config.yml"
    remaining = config.read_text().rpartition("- install:")[0].rstrip().replace(f"    check: {ADDRESS}:1\n", "")
    config.write_text(f"{remaining}\n")
    assert await host.run_agent() == 0
    assert not list(host.folder.rglob("pebble/mail.example.test*.key"))
    config.write_text(f"{remaining}\n  - {{domain: api.example.test, issuer: pebble}}\n")
    assert await host.run_agent() == INCOMPLETE
    config.write_text(f"{remaining}\n")
    assert await host.run_agent() == 0


async def check_return_after_removal(node: Node, host, admin: Administrator, key: str) -> None:
    await closing_check.run_now()
    async with node.anonymous(**AS_ADMINISTRATOR) as api:
        (own,) = [
            token for token in (await api.get("/api/v1/token")).json() if token.get("purpose", "").startswith("host ")
        ]
        (await api.delete(f"/api/v1/token/{own['id']}")).raise_for_status()
    done = await host.enter(await admin.line(key), "--yes")
    assert "www.example.test is installed" in done.stdout, done.stdout
    closing_check.allow("alert", about="token lost access", reason="the new token covers only one of the certificates")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve port 443")
async def test_install_command_makes_nginx_serve_a_certificate_and_the_ui_confirms_it(tmp_path: Path) -> None:
    async with (
        open_site(tmp_path, sections=TLS) as site,
        web_host(tmp_path) as host,
        site.node.anonymous() as client,
    ):
        admin = Administrator(client)
        await admin.send("login", secret=API_KEY)
        issued, key = await issue(site.node, "www.example.test"), "alice/pebble/www.example.test"
        line = await admin.line(key)
        assert "--pinnedpubkey" in line

        with case("nobody has agreed"):
            unconfirmed = await host.enter(line)
            assert unconfirmed.returncode == 1, unconfirmed.stdout
            assert "--yes" in unconfirmed.stdout.splitlines()[-1]
            assert host.site.read_text() == PLAIN
            assert not list((host.folder / "etc/acme-manager").iterdir())

        done = await host.enter(line, "--yes")
        assert (done.returncode, "For renewals, run" in done.stdout) == (0, True), done.stdout
        assert served_certificate("www.example.test") == issued
        await eventually(lambda: admin.sees(key, "installed · serving on :443"))

        with case("a second use"):
            before = {file: file.read_bytes() for file in host.folder.rglob("etc/*/*") if file.is_file()}
            again = await host.enter(line, "--yes")
            assert (again.returncode, len(again.stdout.splitlines())) == (1, 1), again.stdout
            assert "was already used at" in again.stdout
            assert {file: file.read_bytes() for file in host.folder.rglob("etc/*/*") if file.is_file()} == before

        with case("a second certificate"):
            config = host.folder / "etc/acme-manager/client-config.yml"
            config.write_text(f"{config.read_text().rstrip()}\n    check: {ADDRESS}:1\n")
            other = await issue(site.node, "shop.example.test")
            done = await host.enter(
                await admin.line("alice/pebble/shop.example.test"), "--yes", "--target=web-server", "--web-server=nginx"
            )
            assert done.returncode == 0, done.stdout
            summary = done.stdout.partition("also reported these problems")[2]
            assert "pebble/www.example.test is not served" in summary, done.stdout
            assert (served_certificate("shop.example.test"), served_certificate("www.example.test")) == (other, issued)
            assert (host.folder / "etc/acme-manager/token").read_bytes() == before[
                host.folder / "etc/acme-manager/token"
            ]

        with case("a wildcard leaves the exact names their certificates, unless --replace is set"):
            await check_wildcard_installation(site.node, host, admin, [issued, other])

        with case("the server shows a name that was left out"):
            await check_left_out_name(site.node, host, admin)

        with case("only the files"):
            await issue(site.node, "mail.example.test")
            done = await host.enter(await admin.line("alice/pebble/mail.example.test"), "--web-server=none")
            assert done.returncode == 0, done.stdout
            assert f"its files: {host.folder}/" in done.stdout
            assert {path.suffix for path in host.folder.rglob("pebble/mail.example.test*")} >= {".pem", ".key"}

        with case("the entries decide what the host has"):
            await check_entry_changes(host)

        with case("a host that was removed comes back"):
            await check_return_after_removal(site.node, host, admin, key)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve port 443")
async def test_host_keeps_working_after_a_rename_and_without_the_enrolling_node(tmp_path: Path) -> None:
    name, new = "www.example.test", "new.example.test"
    async with (
        open_cluster(tmp_path, sections=TLS, common={"ring_keys": [SECRET]}) as cluster,
        web_host(tmp_path) as host,
    ):
        first = await cluster.wait_for_leader()
        issued = await issue(first, name)
        async with first.anonymous() as client:
            admin = Administrator(client)
            await admin.send("login", secret=API_KEY)
            done = await host.enter(await admin.line(f"alice/pebble/{name}"), "--yes")
        assert done.returncode == 0, done.stdout
        assert served_certificate(name) == issued

        first.program.kill()
        leader = await cluster.wait_for_leader(cluster.others(first))
        async with leader.client() as owner:
            edited = with_cli_defaults(issuer="pebble", domain=name, san=new)
            (await owner.put("/api/v1/certificate", json=edited)).raise_for_status()
        await issue(leader, new)
        assert await host.run_agent() == 0
        names = x509.load_der_x509_certificate(served_certificate(new)).extensions
        san = names.get_extension_for_class(x509.SubjectAlternativeName).value
        assert set(san.get_values_for_type(x509.DNSName)) == {name, new}
        assert not list(host.folder.rglob(f"pebble/{new}*")), "the other certificate is not for this host"

        with case("a site that has moved is no outage"):
            original = host.site.read_text()
            host.site.write_text(original.replace(":443", ":8443"))
            assert (await host.enter("acme-manager-client setup --reload=nginx")).returncode == 0
            await eventually(is_plain)
            assert await host.run_agent() == 0
            host.site.write_text(original)
            assert (await host.enter("acme-manager-client setup --reload=nginx")).returncode == 0

        with case("the way back needs no server"):
            host.site.write_text(f"# by hand\n{host.site.read_text()}")
            done = await host.enter(f"acme-manager-client setup --undo --yes --root={host.folder}")
            assert "Stop the agent or its cron job" in done.stdout, done.stdout
            assert host.site.read_text() == f"# by hand\n{PLAIN}"
            assert not list((host.folder / "etc").rglob("*.yml"))
            await eventually(is_plain)  # nginx closes the port only after it has confirmed the reload
