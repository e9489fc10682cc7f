"""Follows the compatibility page, from the policy and configuration of the Go version's guide and data in its layout.

The Go program itself does not run, and neither does systemd.
"""

from __future__ import annotations

import base64
import hashlib
import json
import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any

import josepy
import yaml
from acme import challenges, client, messages
from cryptography.hazmat.primitives.asymmetric import ec

from acme_manager.domain.certificates.keys import key_to_pem
from scripts.support.markdown_pages import Block, blocks
from tests.data.go_guide import GUIDE_CONFIG, GUIDE_POLICY
from tests.integration.site import ZONES, csr_for, eventually, leaf
from tests.integration.storage.roles import set_policy
from tests.support.manual import run_blocks
from tests.support.node import Node, dns_environment, dotenv, node_in
from tests.support.program import find_program, free_port
from tests.support.servers.bind import bind
from tests.support.servers.openbao import POLICY, OpenBao, openbao, product
from tests.support.servers.pebble import Pebble, pebble

PAGE = "docs/installation/migrate-from-go.md"
COMMANDS = [block for block in blocks(PAGE) if block.run == "tested" and block.language != "yaml"]
TOKEN_ID = "6f1c0a52-7d3e-4b8a-9c41-2e5d8f7a1b30"
TOKEN_SECRET = "s" * 43
BEARER = base64.b64encode(f"{TOKEN_ID}:{TOKEN_SECRET}".encode()).decode()
GO_TOKEN = {
    "id": TOKEN_ID,
    "token": BEARER,
    "tokenHash": hashlib.sha256(TOKEN_SECRET.encode()).hexdigest(),
    "scope": ["create", "read", "update", "delete"],
    "username": "web",
    "expires": "Never",
    "duration": "",
    "rate_limit_window": "",
    "rate_limit_max_requests": 0,
}
GO_TIME_FORMAT = "%Y-%m-%d %H:%M:%S +0000 UTC"
DOMAIN = "www.example.test"
STORAGE_PATH = f"certificates/web/letsencrypt/{DOMAIN}"
API_PATH = f"/api/v1/certificate/letsencrypt/{DOMAIN}"


def issue_like_go(ca: Pebble, account_folder: Path) -> dict[str, Any]:
    """Register an account and write its files. Return the storage record of a certificate of that account."""
    key = ec.generate_private_key(ec.SECP256R1())
    network = client.ClientNetwork(josepy.JWKEC(key=key), alg=josepy.ES256, verify_ssl=str(ca.ca_pem))
    network.session.trust_env = False
    csr = csr_for(DOMAIN)
    with network.session:
        acme = client.ClientV2(client.ClientV2.get_directory(ca.directory, network), network)
        account = acme.new_account(messages.NewRegistration.from_data(terms_of_service_agreed=True))
        order = acme.new_order(base64.b64decode(csr))
        for challenge in order.authorizations[0].body.challenges:
            if isinstance(challenge.chall, challenges.DNS01):
                acme.answer_challenge(challenge, challenge.response(network.key))
        order = acme.poll_and_finalize(order)
    account_folder.mkdir(parents=True)
    (account_folder / "private_key.pem").write_text(key_to_pem(key))
    registration = {"body": {"status": "valid"}, "uri": account.uri}
    (account_folder / "account.json").write_text(json.dumps({"email": "", "registration": registration}))
    certificate = leaf({"cert": order.fullchain_pem})
    return {
        "domain": DOMAIN,
        "issuer": "letsencrypt",
        "bundle": True,
        "renewal_date": (certificate.not_valid_after_utc - timedelta(days=25)).strftime(GO_TIME_FORMAT),
        "dns_challenge": "rfc2136",
        "expires": certificate.not_valid_after_utc.strftime(GO_TIME_FORMAT),
        "fingerprint": hashlib.sha256(order.fullchain_pem.encode()).hexdigest(),
        "owner": "web",
        "csr": csr,
        "encryption": "ECDSA-256",
        "serial": f"{certificate.serial_number:x}",
        "cert": order.fullchain_pem,
        "ca_issuer": order.fullchain_pem.partition("-----END CERTIFICATE-----\n")[2],
        "url": order.body.certificate,
    }


def write_guide_config(folder: Path, bao: OpenBao, ca: Pebble) -> None:
    """Write the guide's configuration with this test's paths and servers, and with the page's additions."""
    plugin = folder / "plugin"
    plugin.write_text(f'#!/bin/sh\necho "$MY_VAR_KEY $*" >{folder}/plugin.log\n')
    plugin.chmod(0o755)
    text = GUIDE_CONFIG % {"path": plugin, "checksum": hashlib.sha256(plugin.read_bytes()).hexdigest()}
    config = yaml.safe_load(text.replace("/var/lib/acme-manager", str(folder)))
    for issuer in config["issuer"].values():
        issuer["ca_dir_url"] = ca.directory
    config["storage"]["vault"] |= {"url": bao.url, "role_id": bao.role_id, "secret_id": bao.secret_id}
    config["common"]["plugins"][0]["type"] = "hook"
    (block,) = (block for block in blocks(PAGE) if block.language == "yaml")
    additions = yaml.safe_load(block.text.replace("cloudflare", "rfc2136"))
    config["common"] |= additions["common"]
    config["issuer"]["letsencrypt"] |= additions["issuer"]["letsencrypt"]
    (folder / "config.yml").write_text(yaml.safe_dump(config))


async def run_page_commands(folder: Path, bao: OpenBao, commands: list[Block]) -> None:
    """Run blocks of the page as Vault's administrator, in a folder that has a checkout's policy file."""
    (folder / "config").mkdir()
    shutil.copy(POLICY, folder / "config")
    variables = {
        "BASH_FUNC_vault%%": f'() {{ {find_program(product().binary)} "$@"; }}',
        "VAULT_ADDR": bao.url,
        "VAULT_TOKEN": bao.root_token,
    }
    await run_blocks(commands, folder, variables)


async def wait_for_log(node: Node, text: str) -> None:
    async def is_logged() -> bool:
        return text in node.program.log()

    await eventually(is_logged)


async def test_fresh_installation_from_the_configuration_of_the_go_version_issues_a_certificate(tmp_path: Path) -> None:
    async with bind(tmp_path, ZONES) as dns, openbao(tmp_path) as bao, pebble(tmp_path, dns=dns.at) as ca:
        await set_policy(bao, "acme-manager", GUIDE_POLICY)
        write_guide_config(tmp_path, bao, ca)
        (tmp_path / ".env").write_text(dotenv({**dns_environment(dns), "LEGO_CA_CERTIFICATES": str(ca.ca_pem)}))
        address = f"127.0.0.1:{free_port()}"

        def use_test_addresses(block: Block) -> Block:
            text = block.text.replace("=:8989", f"={address} --ring.instance-addr=127.0.0.1 --ring.instance-port=0")
            return block._replace(text=text.replace("localhost:8989", address).replace("www.example.com", DOMAIN))

        await run_page_commands(tmp_path, bao, [use_test_addresses(block) for block in COMMANDS[:-1]])
        assert await bao.read(STORAGE_PATH) is not None


async def test_token_account_and_certificate_of_the_go_version_keep_working(tmp_path: Path) -> None:
    async with (
        bind(tmp_path, ZONES) as dns,
        openbao(tmp_path) as bao,
        pebble(tmp_path, dns=dns.at, always_valid=True) as ca,
    ):
        await set_policy(bao, "acme-manager", GUIDE_POLICY)
        original = issue_like_go(ca, tmp_path / "accounts/letsencrypt")
        await bao.write(STORAGE_PATH, original)
        await bao.write(f"tokens/web/{TOKEN_ID}", GO_TOKEN)
        write_guide_config(tmp_path, bao, ca)
        (tmp_path / ".env").write_text(dotenv({**dns_environment(dns), "LEGO_CA_CERTIFICATES": str(ca.ca_pem)}))

        load_policy, set_api_key, *_, check_config = COMMANDS
        await run_page_commands(tmp_path, bao, [load_policy, set_api_key, check_config])
        flags = ("-ring.instance-id=node1", "-ring.instance-addr=127.0.0.1", "-ring.instance-port=0")
        node = node_in(tmp_path, f"127.0.0.1:{free_port()}", flags, name="node1")
        try:
            await node.start()
            await wait_for_log(node, 'msg="state read from storage" certificates=1 tokens=1')
            async with node.client(BEARER) as api:
                assert (await api.get(API_PATH)).json()["cert"] == original["cert"]
                updated = (await api.put("/api/v1/certificate", json=original | {"csr": csr_for(DOMAIN)})).json()
                # Only the account that ordered a certificate can revoke that certificate.
                assert await ca.status(leaf(original).serial_number) == "Revoked"
                assert await ca.status(leaf(updated).serial_number) == "Valid"
                assert (tmp_path / "plugin.log").read_text() == f"your-var-key {DOMAIN} letsencrypt dns\n"

                stored = await bao.read(STORAGE_PATH)  # a rollback needs the same fields at the same path
                assert stored is not None
                assert [name for name in original if type(stored.get(name)) is not type(original[name])] == []

                (await api.delete(API_PATH)).raise_for_status()
                assert await ca.status(leaf(updated).serial_number) == "Revoked"
        finally:
            node.program.kill()
