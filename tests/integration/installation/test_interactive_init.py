"""The answers to an interactive `init` become stored objects, and the server uses its name."""

from __future__ import annotations

import trio

from acme_manager.server.cli.installation import init
from tests.integration.site import RECORDS, ZONES, eventually
from tests.support.node import dns_environment, node_in
from tests.support.program import free_ports, new_folder
from tests.support.servers.bind import bind
from tests.support.servers.pebble import pebble

NAME = "www.example.test"


async def test_answers_are_stored_and_the_name_is_used(tmp_path, monkeypatch):
    folder = new_folder(tmp_path, "server")
    api_port, ring_port = free_ports(2)
    async with bind(tmp_path, ZONES, records=RECORDS) as dns, pebble(tmp_path, dns=dns.at) as ca:
        variables = dns_environment(dns)
        for name, value in variables.items():
            if name.startswith("ACME_MANAGER_DNS_"):
                monkeypatch.setenv(name, value)
        fields = [variables[f"RFC2136_{name}"] for name in ("NAMESERVER", "TSIG_KEY", "TSIG_SECRET")]
        answers = ["me@example.test", ca.directory, str(ca.ca_pem), "public", "rfc2136", *fields, "", "example.test"]
        answers += ["embedded", "yes", NAME]
        for function in ("builtins.input", "acme_manager.common.cli.prompts.getpass"):
            monkeypatch.setattr(function, lambda _prompt: answers.pop(0))
        monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
        flags = [f"--config-path={folder}/config.yml", f"--api-key-file={folder}/key"]
        assert await trio.to_thread.run_sync(init.main, flags) == 0

        ring = ("--ring.instance-id=one", "--ring.instance-addr=127.0.0.1", f"--ring.instance-port={ring_port}")
        node = node_in(folder, f"127.0.0.1:{api_port}", ring, name="one")
        try:
            await node.start()
            async with node.anonymous(**{"X-API-Key": (folder / "key").read_text().strip()}) as client:
                await eventually(trio.Path(folder / "certificates/api.tls.pem").exists)
                for path in ("issuers/public", "issuers/private-client", "dns/credentials/rfc2136-dns"):
                    assert (await client.get(f"/api/v1/{path}")).json()["source"] == "storage"
                assert f'url="https://{NAME}:{api_port}/ui/manual"' in (await client.get("/metrics")).text
                request = {"issuer": "public", "domain": NAME}
                issued = await client.post("/api/v1/certificate?owner=me", json=request)
                assert issued.status_code == 201, issued.text
                enrollment = await client.post("/api/v1/enrollments?owner=me", json=request)
                command = enrollment.json()["install_command"]
                assert "--pinnedpubkey" in command
                script_path = command.split(f"https://{NAME}:{api_port}")[1].split()[0]
                assert node.url in (await client.get(script_path)).text
        finally:
            node.program.kill()
    secret = variables["RFC2136_TSIG_SECRET"].encode()
    assert not [file for file in folder.rglob("*") if file.is_file() and secret in file.read_bytes()]
