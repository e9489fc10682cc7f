"""A second CA: OpenBao's PKI engine, over plain http on loopback."""

from __future__ import annotations

from pathlib import Path

import pytest
from cryptography import x509

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.chain import describe_chain
from acme_manager.domain.certificates.keys import KeyType, encode_public_key_info, parse_leaf_certificate
from acme_manager.server.issuance.crl import fetch_crl, find_revoked_serials
from tests.integration.issuance.helpers import DnsSolver, Record, issue, make_request, opened
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.openbao import openbao


async def test_names_wildcards_and_both_kinds_of_key_are_issued_for_and_revoked(tmp_path: Path) -> None:
    record = Record()
    async with (
        challtestsrv(tmp_path) as challenge_server,
        openbao(tmp_path, pki_acme=True, dns_resolver=challenge_server.dns) as bao,
    ):
        async with opened(bao.directory, tmp_path) as issuer:
            request = make_request("example.org", "*.example.org", "www.example.net")
            issued = await issue(issuer, request, DnsSolver(challenge_server), record=record)
            again = await issue(issuer, request, DnsSolver(challenge_server), resume=record.placed[-1])
            await issuer.revoke_certificate(issued.chain, 4)
            await issuer.revoke_certificate(issued.chain, 4)
            strong = make_request("a.example.org", "*.a.example.org", key_type=KeyType.RSA2048)
            assert (
                parse_leaf_certificate(
                    (await issue(issuer, strong, DnsSolver(challenge_server, room=1))).chain
                ).encryption
                == "RSA-2048"
            )
        for trace in record.placed[-1].traces:
            assert await challenge_server.txt(trace["host"]) == set()
        (url,) = describe_chain(issued.chain)[0].crl_urls
        leaf, ca = x509.load_pem_x509_certificates(issued.chain.encode())
        crl = await fetch_crl(url, IssuerConfig(name="bao", ca_dir_url=bao.directory), {})
    revoked = find_revoked_serials(crl, encode_public_key_info(ca), {leaf.serial_number, 1}, SystemClock().now())
    assert revoked.keys() == {leaf.serial_number}
    assert {str(name) for name in parse_leaf_certificate(issued.chain).names} == {
        "example.org",
        "*.example.org",
        "www.example.net",
    }
    assert again.url == issued.url


async def test_deactivated_account_that_the_ca_still_finds_can_be_replaced(tmp_path: Path) -> None:
    key = tmp_path / "accounts/ca/private_key.pem"
    async with (
        challtestsrv(tmp_path) as challenge_server,
        openbao(tmp_path, pki_acme=True, dns_resolver=challenge_server.dns) as bao,
    ):
        async with opened(bao.directory, tmp_path) as issuer:
            await issuer.check_account()
        used = key.read_bytes()
        for _ in range(2):
            key.write_bytes(used)
            async with opened(bao.directory, tmp_path, unregister=True) as issuer:
                await issuer.check_account()
            assert not key.exists()
        async with opened(bao.directory, tmp_path) as issuer:
            await issuer.check_account()
    assert key.read_bytes() != used


async def test_eab_is_needed_where_required(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        openbao(tmp_path, pki_acme=True, dns_resolver=challenge_server.dns, eab_policy="always-required") as bao,
    ):
        async with opened(bao.directory, tmp_path) as issuer:
            with pytest.raises(IssuanceFailed, match="set the issuer's 'eab', 'kid' and 'hmac'"):
                await issuer.check_account()
        binding = await bao.new_eab()
        async with opened(bao.directory, tmp_path, eab=True, kid=binding.kid, hmac=binding.hmac) as issuer:
            await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
