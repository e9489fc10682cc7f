"""Random damage to the agent's folder never costs a key or an order. The observer uses none of the agent's code."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from structlog.testing import capture_logs

from acme_manager.agent.run import OK, UNREACHABLE
from acme_manager.agent.subcommands import AgentSubcommands
from tests.unit.agent.world import Host, host

__all__ = ["host"]

WWW = {"name": "www", "domain": "www.example.com", "issuer": "ca", "key_type": "ec256", "key_renewal": "keep"}
VERSIONS = ".acme-manager/www.d"
TARGETS = ("www.crt", "www.key", "www.ca.crt", "www.combined.pem", f"{VERSIONS}/current", f"{VERSIONS}/copied")


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    path.unlink(missing_ok=True)


def dangle(path: Path) -> None:
    remove(path)
    path.symlink_to("99")


def loop(path: Path) -> None:
    remove(path)
    path.symlink_to(path.name)


def empty(path: Path) -> None:
    remove(path)
    path.touch()


def dereference(path: Path) -> None:
    if path.is_symlink() and path.exists():
        source = path.resolve()
        path.unlink()
        (shutil.copytree if source.is_dir() else shutil.copy)(source, path)


def write_target_as_text(path: Path) -> None:
    if path.is_symlink() and "current" in str(path.readlink() / path.name):
        target = str(path.readlink())
        path.unlink()
        path.write_text(target)


FAULTS: list[Callable[[Path], None]] = [remove, remove, dangle, loop, empty, dereference, write_target_as_text]


def assert_served(host: Host, key: str) -> None:
    assert host.text("www.key") == key
    assert key in host.text("www.combined.pem")
    leaf = x509.load_pem_x509_certificate(host.text("www.crt").encode())
    assert leaf.public_key() == load_pem_private_key(key.encode(), None).public_key()


def find_copies(host: Host, key: str) -> list[Path]:
    return [path for path in host.certificates.rglob("*") if path.is_file() and key in path.read_text()]


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize("seed", [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 30))])
async def test_random_damage_costs_no_key_and_no_order(host: Host, seed: int, plain: bool) -> None:
    chance = random.Random(seed)
    entry = {**WWW, "formats": ["combined"]}
    host.configure(entry, certificate_plain_files=plain)
    await host.run()
    key = host.text("www.key")
    expected_calls = ["create"]
    for round_number in range(10):
        if chance.random() < 0.3:
            host.server.renew_by_itself("www")
        if chance.random() < 0.2:
            entry["san"] = f"shop{round_number}.example.com"
            host.configure(entry, certificate_plain_files=plain)
            expected_calls.append("update")
        for target in chance.sample(TARGETS, chance.randint(1, len(TARGETS))):
            path = host.certificates / target
            if path.is_symlink() or path.exists():
                chance.choice(FAULTS)(path)
        if chance.random() < 0.3:
            remove(host.certificates / ".acme-manager-client.json")
        if chance.random() < 0.3:
            host.server.away = True
            assert (await host.run()).exit_code == UNREACHABLE
            assert_served(host, key)
            host.server.away = False
        for _ in range(2):  # a renewal is fetched one run before a change of names is ordered
            result = await host.run()
            assert result.exit_code == OK, result.problems
            assert_served(host, key)
        assert host.text("www.crt") == host.server.stored["www"].cert
        assert (host.certificates / "www.key").is_symlink() is not plain
        assert host.server.calls == expected_calls


async def test_status_shows_the_damage_and_the_log_shows_the_repair(
    host: Host, capsys: pytest.CaptureFixture[str]
) -> None:
    host.configure(WWW)
    await host.run()
    remove(host.certificates / "www.key")
    await AgentSubcommands(runner=host.runner()).run("status", ())
    assert "repair: missing or damaged: www.key" in " ".join(capsys.readouterr().out.split())
    assert not (host.certificates / "www.key").exists()
    with capture_logs() as records:
        await host.run()
    (warning,) = [record for record in records if record["log_level"] == "warning"]
    assert warning["event"].startswith("rebuilt the certificate's files")


async def test_lost_link_does_not_bring_back_a_rolled_back_version(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    accepted = host.text("www.crt")
    host.configure({**WWW, "rollback": True, "post_cmd_run": host.only_with("www")}, cmd_enabled=True)
    host.server.renew_by_itself("www")
    await host.run()
    remove(host.certificates / VERSIONS / "current")
    await host.run()
    assert host.text("www.crt") == accepted


async def test_key_is_restored_from_an_earlier_version(host: Host) -> None:
    host.configure(WWW)
    await host.run()
    key = host.text("www.key")
    host.server.renew_by_itself("www")
    await host.run()
    shutil.rmtree((host.certificates / VERSIONS / "current").resolve().parent / "2")
    assert (await host.run()).exit_code == OK
    assert (host.text("www.key"), host.server.calls) == (key, ["create"])


@pytest.mark.parametrize(("key_renewal", "copies"), [("keep", 1), ("renew", 0)])
async def test_replaced_key_outlives_its_version_unless_keys_rotate(host: Host, key_renewal: str, copies: int) -> None:
    host.configure({**WWW, "key_renewal": key_renewal})
    await host.run()
    key = host.text("www.key")
    host.configure({**WWW, "key_renewal": key_renewal, "key_type": "ec384"})
    for _ in range(3):
        await host.run()
        host.server.renew_by_itself("www")
    assert host.text("www.key") != key
    assert [path.stat().st_mode & 0o777 for path in find_copies(host, key)] == [0o600] * copies
