"""ACME accounts at a real Pebble: registration, lookup, loss at the CA, EAB, key rollover and deactivation."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from structlog.testing import capture_logs

from acme_manager.common.errors import AccountRefused, IssuanceFailed, IssuerUnavailable
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.server.issuance.account_store import generate_account_key
from acme_manager.server.issuance.issuer import AcmeIssuer
from tests.fakes.storage import MemoryStorage
from tests.integration.issuance.helpers import ACCOUNT, DnsSolver, Record, SystemClock, issue, make_request, opened
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.pebble import Pebble, pebble

EAB_KEY = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"
_PKCS8, _OLD = serialization.PrivateFormat.PKCS8, serialization.PrivateFormat.TraditionalOpenSSL


def _account(folder: Path) -> Path:
    return folder / "accounts" / "ca"


def _url(folder: Path) -> str:
    return str(json.loads((_account(folder) / "account.json").read_text())["registration"]["uri"])


async def test_an_account_is_made_once_and_found_again(tmp_path: Path) -> None:
    async with pebble(tmp_path, always_valid=True) as ca:
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer, trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(issuer.check_account)
        first, key = _url(tmp_path), (_account(tmp_path) / "private_key.pem").read_bytes()
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            await issuer.check_account()
        assert (_url(tmp_path), (_account(tmp_path) / "private_key.pem").read_bytes()) == (first, key)
        (_account(tmp_path) / "account.json").unlink()
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            await issuer.check_account()
        assert _url(tmp_path) == first


async def test_concurrently_starting_nodes_share_one_account(tmp_path: Path) -> None:
    storage, used = MemoryStorage(SystemClock()), set[str]()
    async with pebble(tmp_path, always_valid=True) as ca:

        async def node(folder: Path | None) -> None:
            async with opened(ca.directory, folder, ca=ca.ca_pem, storage=storage) as issuer:
                await issuer.check_account()
                used.add((await issuer.fetch_metadata()).account)

        async with trio.open_nursery() as nursery:
            for folder in (tmp_path, tmp_path, None, None):
                nursery.start_soon(node, folder)
    assert used == {_url(tmp_path)}
    assert sorted(file.name for file in _account(tmp_path).iterdir()) == ["account.json", "private_key.pem"]


@pytest.mark.parametrize(
    ("key", "shape"),
    [
        (rsa.generate_private_key(65537, 2048), _OLD),
        (rsa.generate_private_key(65537, 2048), _PKCS8),
        (ec.generate_private_key(ec.SECP256R1()), _OLD),
        (ec.generate_private_key(ec.SECP384R1()), _PKCS8),
    ],
    ids=["RSA PKCS#1", "RSA PKCS#8", "P-256 SEC1", "P-384 PKCS#8"],
)
async def test_a_key_that_the_operator_brings_is_used(
    tmp_path: Path, key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey, shape: serialization.PrivateFormat
) -> None:
    pem = key.private_bytes(serialization.Encoding.PEM, shape, serialization.NoEncryption())
    _account(tmp_path).mkdir(parents=True)
    (_account(tmp_path) / "private_key.pem").write_bytes(pem)
    async with (
        pebble(tmp_path, always_valid=True) as ca,
        challtestsrv(tmp_path) as challenge_server,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
    assert (_account(tmp_path) / "private_key.pem").read_bytes() == pem


async def test_a_kind_of_key_that_the_ca_does_not_take_is_named(tmp_path: Path) -> None:
    key = ed25519.Ed25519PrivateKey.generate()
    pem = key.private_bytes(serialization.Encoding.PEM, _PKCS8, serialization.NoEncryption())
    _account(tmp_path).mkdir(parents=True)
    (_account(tmp_path) / "private_key.pem").write_bytes(pem)
    async with pebble(tmp_path, always_valid=True) as ca, opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
        with pytest.raises(IssuanceFailed, match=r"key type: ed25519"):
            await issuer.check_account()


async def test_account_that_the_ca_lost_is_registered_again_during_issuance(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
        before = _url(tmp_path)
        await ca.reset()
        async with trio.open_nursery() as nursery:
            for number in range(4):
                nursery.start_soon(issue, issuer, make_request(f"n{number}.example.org"), DnsSolver(challenge_server))
        assert _url(tmp_path) != before


async def test_an_order_that_the_ca_forgets_half_way_is_placed_again(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        record, restarted = Record(), trio.Event()

        class Forgetful(DnsSolver):
            async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
                if not restarted.is_set():
                    restarted.set()
                    await ca.reset()
                return await super().plan_records(challenges)

        issued = await issue(issuer, make_request("www.example.org"), Forgetful(challenge_server), record=record)
    assert record.steps.count(IssuanceStep.ORDERED) == 2
    assert parse_leaf_certificate(issued.chain).encryption == "ECDSA-256"


async def test_changed_contact_is_updated_at_the_ca(tmp_path: Path) -> None:
    async with pebble(tmp_path, always_valid=True) as ca:
        for contact in ("a@example.org", "b@example.org", ""):
            async with opened(ca.directory, tmp_path, ca=ca.ca_pem, contact=contact) as issuer:
                await issuer.check_account()
            saved = json.loads((_account(tmp_path) / "account.json").read_text())
            assert saved["email"] == contact
            assert saved["registration"]["body"].get("contact", []) == ([f"mailto:{contact}"] if contact else [])


@pytest.mark.parametrize("hmac", [EAB_KEY, EAB_KEY + "=="], ids=["bare", "padded"])
async def test_valid_eab_credentials_are_accepted(tmp_path: Path, hmac: str) -> None:
    async with (
        pebble(tmp_path, eab={"kid-1": EAB_KEY}, chain_length=1) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem, eab=True, kid="kid-1", hmac=hmac) as issuer,
    ):
        await issuer.check_account()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "set the issuer's 'eab', 'kid' and 'hmac'"),
        ({"eab": True, "kid": "kid-1", "hmac": "A" * 64}, "Check the issuer's 'kid' and 'hmac'"),
        ({"eab": True, "kid": "kid-2", "hmac": EAB_KEY}, "Check the issuer's 'kid' and 'hmac'"),
        ({"eab": True, "kid": "kid-1", "hmac": "QUJD"}, "'hmac' has 3 bytes"),
    ],
)
async def test_invalid_eab_credentials_fail_with_advice(tmp_path: Path, settings: dict[str, Any], message: str) -> None:
    async with (
        pebble(tmp_path, eab={"kid-1": EAB_KEY}, chain_length=1) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem, **settings) as issuer,
    ):
        with pytest.raises(IssuanceFailed, match=message) as caught:
            await issuer.check_account()
    assert EAB_KEY not in str(caught.value)


async def test_a_rolled_over_key_is_used_from_then_on_by_other_nodes_too(tmp_path: Path) -> None:
    storage = MemoryStorage(SystemClock())
    async with pebble(tmp_path, always_valid=True) as ca, challtestsrv(tmp_path) as challenge_server:
        async with (
            opened(ca.directory, tmp_path, ca=ca.ca_pem, storage=storage) as issuer,
            opened(ca.directory, None, ca=ca.ca_pem, storage=storage) as other,
        ):
            await issuer.check_account()
            await other.check_account()
            url, old = _url(tmp_path), (_account(tmp_path) / "private_key.pem").read_bytes()
            await issuer.accounts.rotate_account_key()
            assert (_account(tmp_path) / "private_key.pem").read_bytes() != old
            await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
            await issue(other, make_request("www.example.org"), DnsSolver(challenge_server))
        assert _url(tmp_path) == url


@pytest.mark.parametrize("ca_has_new_key", [False, True], ids=["before the CA heard of it", "after the CA heard of it"])
async def test_interrupted_key_rollover_is_recovered_on_next_use(tmp_path: Path, *, ca_has_new_key: bool) -> None:
    storage = MemoryStorage(SystemClock())
    async with pebble(tmp_path, always_valid=True) as ca, challtestsrv(tmp_path) as challenge_server:
        async with opened(ca.directory, None, ca=ca.ca_pem, storage=storage) as issuer:
            await issuer.check_account()
            url, old = (await issuer.fetch_metadata()).account, await storage.get(ACCOUNT)
            if ca_has_new_key:
                await issuer.accounts.rotate_account_key()
            new = await storage.get(ACCOUNT)
            assert old.value is not None
            assert new.value is not None
            next_key = new.value["private_key"] if ca_has_new_key else generate_account_key()
            await storage.put(ACCOUNT, {**old.value, "next_private_key": next_key}, expected=new.version)
        async with opened(ca.directory, None, ca=ca.ca_pem, storage=storage) as issuer:
            await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
            stored = (await storage.get(ACCOUNT)).value
            assert stored is not None
            assert ("next_private_key" not in stored) is ca_has_new_key
            await issuer.accounts.rotate_account_key()
            await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
            assert (await issuer.fetch_metadata()).account == url


async def test_unregister_deactivates_and_forgets(tmp_path: Path) -> None:
    storage = MemoryStorage(SystemClock())
    async with pebble(tmp_path, always_valid=True) as ca, challtestsrv(tmp_path) as challenge_server:
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem, storage=storage) as issuer:
            await issuer.check_account()
        key, account = (_account(tmp_path) / "private_key.pem").read_bytes(), (await storage.get(ACCOUNT)).value
        assert account is not None
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem, storage=storage, unregister=True) as issuer:
            await issuer.check_account()
            await issuer.check_account()
            with pytest.raises(IssuanceFailed, match="unregister: true"):
                await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
        assert list(_account(tmp_path).iterdir()) == []
        assert (await storage.get(ACCOUNT)).version == 0
        (_account(tmp_path) / "private_key.pem").write_bytes(key)
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            with pytest.raises((IssuanceFailed, IssuerUnavailable), match="deactivated"):
                await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
        await storage.put(ACCOUNT, account, expected=0)
        async with opened(ca.directory, None, ca=ca.ca_pem, storage=storage) as issuer:
            with pytest.raises(AccountRefused, match=r"To register a new account.* wait for 'account deactivated'"):
                await issuer.check_account()
        # A node that was away when the account was given up, and still has its copy.
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem, storage=storage, unregister=True) as issuer:
            with capture_logs() as logs:
                await issuer.check_account()
            assert "account deactivated" in [entry["event"] for entry in logs]
        assert list(_account(tmp_path).iterdir()) == []
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem, storage=storage) as issuer:
            await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))


async def test_switching_to_a_staging_ca_preserves_the_production_account(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as real,
        pebble(tmp_path, always_valid=True) as test,
    ):
        storage, used = MemoryStorage(SystemClock()), []
        for ca in (real, test, real, test):
            async with opened(ca.directory, tmp_path, ca=ca.ca_pem, storage=storage) as issuer:
                await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
                used.append((await issuer.fetch_metadata()).account)
        assert used[:2] == used[2:]
        assert used[0] != used[1]


async def test_certificate_of_previous_ca_is_revoked_there_while_reachable(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as before,
        pebble(tmp_path, always_valid=True) as now,
    ):
        storage = MemoryStorage(SystemClock())

        def at(ca: Pebble) -> AbstractAsyncContextManager[AcmeIssuer]:
            return opened(ca.directory, None, ca=ca.ca_pem, storage=storage)

        async with at(before) as issuer:
            old = [await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server)) for _ in range(2)]
        async with at(now) as issuer:
            new = await issue(issuer, make_request("www.example.org"), DnsSolver(challenge_server))
            assert await issuer.revoke_certificate(old[0].chain, 1)
            assert await before.status(int(parse_leaf_certificate(old[0].chain).serial, 16)) == "Revoked"
            before.program.kill()
            with pytest.raises(IssuanceFailed, match="Unable to find specified certificate"):
                await issuer.revoke_certificate(old[1].chain, 1)
            assert await issuer.revoke_certificate(new.chain, 1)
