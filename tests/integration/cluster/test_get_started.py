"""From an empty cluster to a wildcard certificate on a verified nginx, without editing a file."""

from __future__ import annotations

import os
import shlex
from base64 import b64decode
from pathlib import Path

import httpx
import pytest
from cryptography import x509
from werkzeug.datastructures import Headers

from acme_manager.domain.cluster.server_identity import ServerIdentity
from tests.integration.agent.web_host import SECRET, TLS, served_certificate, web_host
from tests.integration.site import eventually
from tests.support.admin_cli import run_cli
from tests.support.cluster import ZONE, Cluster, open_cluster
from tests.support.node import API_KEY, AS_ADMINISTRATOR, Node, dns_environment, dotenv
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.server.web.browser import Page

WILDCARD = f"*.{ZONE}"
SECRET_FIELD = "RFC2136_TSIG_SECRET"


def get_public_fields(cluster: Cluster) -> dict[str, str]:
    return {name: dns_environment(cluster.dns)[name] for name in ("RFC2136_NAMESERVER", "RFC2136_TSIG_KEY")}


class Visitor:
    """Uses only the links and forms that the pages offer."""

    def __init__(self, client: httpx.AsyncClient) -> None:
        self._client = client
        self.page = Page(status=0, headers=Headers(), body="")

    async def open(self, address: str, method: str = "GET", **arguments) -> None:
        response = await self._client.request(
            method, f"/ui/{address}", follow_redirects=True, timeout=WAIT_TIMEOUT_SECONDS, **arguments
        )
        self.page = Page(status=response.status_code, headers=Headers(), body=response.text)
        assert response.is_success, self.page.text

    async def click(self, text: str) -> None:
        (address,) = {link["href"] for link in self.page.root.all("a") if link.text == text}
        await self.open(address)

    async def submit(self, action: str, **values: str) -> None:
        assert all(self.page.root.all(name=name) for name in values), self.page.text
        form = self.page.form(action)
        await self.open(action, form.method, **{"params" if form.method == "get" else "data": form.with_(values)})

    async def begin_step(self, title: str) -> None:
        async def is_next() -> bool:
            await self.open("")
            return self.page.id("get-started").one("a", class_="primary").text == title

        await eventually(is_next)
        await self.click(title)


async def set_up_in_web_ui(cluster: Cluster, node: Node, _folder: Path) -> str:
    async with node.anonymous() as client:
        admin = Visitor(client)
        await admin.open("")
        await admin.submit("login", secret=API_KEY)

        await admin.begin_step("Add an issuer")
        await admin.click("Select Any ACME directory")
        ca_bundle = cluster.ca.ca_pem.read_text()
        await admin.submit("issuer-edit", name="ca", ca_dir_url=cluster.ca.directory, ca_bundle=ca_bundle)
        assert "the test passed" in admin.page.said

        await admin.begin_step("Add DNS credentials")
        await admin.submit("dns-credentials-edit", provider="rfc2136")
        fields = {f"fields.{name}": value for name, value in get_public_fields(cluster).items()}
        await admin.submit("dns-credentials-edit", zones=ZONE, **fields, **{f"secret.{SECRET_FIELD}": SECRET})
        assert "the test failed" in admin.page.said
        await admin.begin_step("Fix the DNS credentials")
        await admin.click("Edit")
        await admin.submit("dns-credentials-edit", **{f"secret.{SECRET_FIELD}": cluster.dns.key.secret})
        assert "the test passed" in admin.page.said

        await admin.begin_step("Request a certificate")
        await admin.submit("certificate-request", owner="web", domain=WILDCARD)

        await admin.begin_step("Add a host")
        await admin.submit("host-add", certificate=admin.page.id("in-certificate").all("option")[1]["value"])
        return admin.page.root.one("pre", aria_label="The install command").text


async def set_up_with_commands(cluster: Cluster, node: Node, folder: Path) -> str:
    async def run(line: str, stdin: str = "") -> str:
        result = await run_cli(*shlex.split(line), environ={"ACME_MANAGER_CONFIG_DIR": str(folder)}, stdin=stdin)
        assert result.exit_code == 0, (line, result)
        return result.stdout

    await run(f"login {node.url} --pinned-key {ServerIdentity(b64decode(SECRET)).pin}", API_KEY)
    assert "issuer create" in await run("get-started")
    assert "test passed" in await run(f"issuer create ca --ca {cluster.ca.directory} --ca-bundle {cluster.ca.ca_pem}")
    fields = " ".join(f"--set {name}={value}" for name, value in get_public_fields(cluster).items())
    create = f"dns create lab --provider rfc2136 --zone {ZONE} {fields} --secret-file {SECRET_FIELD}=-"
    assert "test passed" in await run(create, cluster.dns.key.secret)
    await run(f"certificate request {WILDCARD} --owner web --issuer ca")
    await wait_until_done(node, "certificate")
    return (await run(f"host add {WILDCARD}")).strip()


async def wait_until_done(node: Node, step: str) -> None:
    async with node.anonymous(**AS_ADMINISTRATOR) as client:

        async def is_done() -> bool:
            steps = (await client.get("/api/v1/get-started")).json().get("steps", ())
            return any((entry["step"], entry["status"]) == (step, "done") for entry in steps)

        await eventually(is_done)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve port 443")
@pytest.mark.parametrize("set_up", [set_up_in_web_ui, set_up_with_commands])
async def test_empty_cluster_gets_a_wildcard_onto_a_verified_nginx(tmp_path: Path, set_up) -> None:
    async with (
        open_cluster(tmp_path, start=False, issuers={}, sections=TLS, common={"ring_keys": [SECRET]}) as cluster,
        web_host(tmp_path) as host,
    ):
        resolvers = {name: value for name, value in dns_environment(cluster.dns).items() if "RFC2136" not in name}
        for node in cluster.nodes:
            (node.folder / ".env").write_text(dotenv(resolvers))
        await cluster.start()
        follower, other_follower = cluster.others(await cluster.wait_until_formed())

        installed = await host.enter(await set_up(cluster, follower, tmp_path / "contexts"), "--yes")

        assert installed.returncode == 0, installed.stdout
        extensions = x509.load_der_x509_certificate(served_certificate(f"www.{ZONE}")).extensions
        assert x509.DNSName(WILDCARD) in extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        await wait_until_done(other_follower, "host")
        assert not any(cluster.dns.key.secret in node.program.log() for node in cluster.nodes)
