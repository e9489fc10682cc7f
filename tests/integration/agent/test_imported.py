"""A certificate from an offline OpenSSL CA: from the CSR to a verified nginx, through a renewal, and on to ACME."""

from __future__ import annotations

import os
import shlex
from datetime import timedelta
from pathlib import Path

import pytest
import trio
from cryptography import x509

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.run.plan.model import StepAction
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import EXPIRY, INTERMEDIATE, ROOT, sign_csr
from tests.integration.agent.web_host import served_certificate, web_host
from tests.integration.site import case, eventually, open_site
from tests.support import closing_check
from tests.support.admin_cli import run_cli
from tests.support.agent import agent_of
from tests.support.loopback_address import ADDRESS

DOMAIN = "www.example.test"
CREATE_CA = (
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 900 -addext keyUsage=keyCertSign "
    "-subj /CN={0} -keyout {0}.key -out {0}.crt"
)
SIGN_CSR = "x509 -req -CA issuing.crt -CAkey issuing.key -copy_extensions copy -outform DER -out shop.cer"


async def run_openssl(folder: Path, line: str, stdin: str = "") -> None:
    await trio.run_process(["openssl", *line.split()], cwd=folder, stdin=stdin.encode())


async def create_offline_ca(folder: Path) -> None:
    await run_openssl(folder, CREATE_CA.format("root"))
    await run_openssl(folder, CREATE_CA.format("issuing") + " -CA root.crt -CAkey root.key")
    await run_openssl(folder, "crl2pkcs7 -nocrl -certfile root.crt -certfile issuing.crt -out chain.p7b")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve port 443")
@pytest.mark.parametrize("key_holder", ["host", "server"])
async def test_certificate_of_an_offline_ca_is_deployed_renewed_and_automated(tmp_path: Path, key_holder: str) -> None:
    await create_offline_ca(tmp_path)

    async with open_site(tmp_path) as site, web_host(tmp_path) as host, site.node.client() as client:
        agent = agent_of(tmp_path, site.node.url, site.node.token)
        agent.configure(
            {"name": "shop", "issuer": "imported", "domain": DOMAIN, "check": f"{ADDRESS}:443", "renewal_days": "45"},
            cmd_enabled=True,
            post_cmd_run=f"{host.folder}/bin/nginx -s reload",
        )
        flags = ["--client.pull-only"] if key_holder == "server" else []
        paths = get_certificate_paths(CommonSection(certificate_dir=agent.certificates), "shop")
        host.site.write_text(
            f"server {{ listen {ADDRESS}:443 ssl; ssl_certificate {paths.certificate}; "
            f"ssl_certificate_key {paths.key}; }}"
        )

        async def run_command(line: str) -> str:
            environ = {"ACME_MANAGER_URL": site.node.url, "ACME_MANAGER_TOKEN": site.node.token}
            result = await run_cli("certificate", *shlex.split(line), environ=environ)
            assert result.exit_code == 0, result
            return result.stdout

        async def buy(days: int, options: str = "") -> None:
            await run_openssl(tmp_path, f"{SIGN_CSR} -days {days}", await run_command("csr alice/shop"))
            await run_command(f"import {tmp_path}/shop.cer --name shop {options}")

        async def get_details() -> dict:
            return (await client.get("/api/v1/certificates/details?name=shop")).raise_for_status().json()

        async def is_verified() -> bool:
            await agent.once(*flags, forced=True)
            details = await get_details()
            if [deployment["status_label"] for deployment in details["deployments"]] != ["Deployed"]:
                return False
            try:
                served = x509.load_der_x509_certificate(served_certificate(DOMAIN))
            except OSError:  # nginx is reloading
                return False
            return served.serial_number == int(details["serial"], 16)

        with case("first purchase"):
            if key_holder == "host":
                for _ in range(2):
                    assert [result.order_pending for result in (await agent.once()).step_results] == [True]
            else:
                await run_command(f"csr alice/shop --domain {DOMAIN}")
            await buy(40, f"{tmp_path}/chain.p7b --bundle --renewal-days 45 --renewal-note 'Ask Pat for the CA laptop'")
            await eventually(is_verified)

        with case("reminder"):
            assert (await get_details())["status"] == "manual_renewal"
            assert "Ask Pat for the CA laptop" in (await client.get("/api/v1/alerts")).text
            assert b" manual " in (await agent.run("list")).stdout

        with case("renewal"):
            (tmp_path / "shop.cer").rename(tmp_path / "first.cer")
            await buy(200)
            await eventually(is_verified)
            assert "Ask Pat" not in (await client.get("/api/v1/alerts")).text

        with case("switch to ACME"):
            await run_command("automate alice/shop --new-issuer pebble --yes")
            await eventually(is_verified)
            details = await get_details()
            assert (details["issued_by"], details["key_source"]) == ("pebble", key_holder)
            assert details["settings"]["renewal_count"] == 2

        for file_name, options in (("shop.cer", "--yes --allow-in-use"), ("first.cer", "--yes")):  # the CA changes once
            with case(f"rollback to {file_name}"):
                await run_command(f"import {tmp_path}/{file_name} {tmp_path}/chain.p7b --name shop {options}")
                await eventually(is_verified)
                assert served_certificate(DOMAIN) == (tmp_path / file_name).read_bytes()

        with case("the CA renews its own certificate, and the host has a separate chain file"):
            await check_chain_renewal(agent, flags, run_command, tmp_path)


async def check_chain_renewal(agent, flags, run_command, tmp_path: Path) -> None:
    """Import one leaf with two versions of its CA certificate, and check that the agent fetches each version once."""
    closing_check.allow("alert", about="Manual renewal due: shop", reason="shop was rolled back to 40 days")
    entry = {"name": "ov", "issuer": "imported", "domain": "ov.example.test", "bundle": False}
    agent.configure(*agent.content["certificate"], entry)
    chain_file = get_certificate_paths(CommonSection(certificate_dir=agent.certificates), "ov").chain
    if "--client.pull-only" not in flags:
        await agent.once()
    else:
        await run_command("csr alice/ov --domain ov.example.test")
    leaf = sign_csr(await run_command("csr alice/ov")).decode()
    expiring = make_ca("Offline Issuing CA", ROOT, key=INTERMEDIATE.key, end=EXPIRY - timedelta(days=1))
    for ca in (expiring, INTERMEDIATE):
        (tmp_path / "ov.pem").write_text(leaf + to_pem(ca.certificate, ROOT.certificate))
        await run_command(f"import {tmp_path}/ov.pem --name ov --yes")
        await agent.once(*flags, forced=True)
        assert to_pem(ca.certificate) in chain_file.read_text()
        steps = [result.step for result in (await agent.once(*flags)).step_results]
        assert [step.action for step in steps if step.identity == "ov"] == [StepAction.KEEP]
