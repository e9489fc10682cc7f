"""DANE with a real CA, DNS server, agent and DANE client (OpenSSL)."""

from __future__ import annotations

import re
import signal
import ssl
import subprocess
from contextlib import suppress

import dns.query
import dns.tsigkeyring
import dns.update
import trio

from tests.integration.site import eventually, open_site
from tests.support.agent import agent_of
from tests.support.node import AS_ADMINISTRATOR
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.request_defaults import with_cli_defaults

DOMAIN = "mail.auth.test"


def publish(server, record):
    keyring = dns.tsigkeyring.from_text({server.key.name: server.key.secret})
    update = dns.update.Update("auth.test", keyring=keyring, keyalgorithm=server.key.algorithm)
    update.replace("_25._tcp.mail", 0, "TLSA", record)
    assert dns.query.tcp(update, server.address, port=server.port, timeout=WAIT_TIMEOUT_SECONDS).rcode() == 0


async def dane_client_accepts(agent, record):
    """Serve the installed certificate, and connect with OpenSSL's DANE verification."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(agent.certificates / "mail.crt", agent.certificates / "mail.key")

    async def handshake(stream):
        with suppress(trio.BrokenResourceError):
            await stream.do_handshake()
            await stream.receive_some()

    async with trio.open_nursery() as nursery:
        listeners = await trio.open_ssl_over_tcp_listeners(0, context, host="127.0.0.1")
        await nursery.start(trio.serve_listeners, handshake, listeners)
        address = f"127.0.0.1:{listeners[0].transport_listener.socket.getsockname()[1]}"
        command = ["openssl", "s_client", "-connect", address, "-dane_tlsa_domain", DOMAIN, "-dane_tlsa_rrdata", record]
        with trio.fail_after(WAIT_TIMEOUT_SECONDS):
            done = await trio.run_process(command, stdin=b"", capture_stdout=True, stderr=subprocess.STDOUT)
        nursery.cancel_scope.cancel()
    return b"matched EE certificate" in done.stdout


async def test_published_record_survives_renewals_and_a_mismatch_raises_an_alert(tmp_path):
    async with open_site(tmp_path) as site, site.node.client() as api:
        entry = with_cli_defaults(name="mail", domain=DOMAIN, issuer="pebble")
        (await api.post("/api/v1/certificate", json=entry | {"labels": "tlsa_ports=25"})).raise_for_status()
        agent = agent_of(tmp_path, site.node.url, site.node.token)

        async def renew_and_install():
            (await api.post("/api/v1/certificate/renew", json={"name": "mail"})).raise_for_status()
            assert (await agent.once("--client.pull-only")).exit_code == 0

        async def alerts_become(*titles):
            async def has_them():
                home = await api.get("/ui/", headers={"Accept": "application/json", **AS_ADMINISTRATOR})
                return [alert["title"] for alert in home.json()["troubles"] if "TLSA" in alert["title"]] == [*titles]

            site.node.program.send(signal.SIGHUP)
            await eventually(has_them)

        agent.configure(entry | {"key_renewal": "keep"})
        await agent.once("--client.pull-only")
        status = (await agent.run("status", "--client.pull-only")).stdout.decode()
        record = re.search(rf"_25\._tcp\.{DOMAIN}\. IN TLSA (3 1 1 [0-9a-f]{{64}})", status)[1]
        publish(site.dns, record)
        await renew_and_install()
        assert await dane_client_accepts(agent, record)

        agent.configure(entry)
        await agent.once("--client.pull-only")
        await alerts_become("The TLSA record will not match the next key of mail")
        await renew_and_install()
        assert not await dane_client_accepts(agent, record)
        await alerts_become("The TLSA record does not match the certificate mail")
