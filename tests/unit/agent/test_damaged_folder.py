"""Random damage to the agent's folder never costs a key or an order. The observer uses none of the agent's code."""

from __future__ import annotations

import random
import shutil
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from structlog.testing import capture_logs

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.files.formats import build_base64_csr, generate_private_key_pem
from acme_manager.agent.run.runner import OK, UNREACHABLE
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

WWW = {"name": "www", "domain": "www.example.com", "issuer": "ca", "key_type": "ec256", "key_renewal": "keep"}
MAIL = {"name": "mail", "domain": "mail.other.test", "issuer": "ca", "key_type": "ec256"}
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


def damage_randomly(host: Host, chance: random.Random) -> None:
    for target in chance.sample(TARGETS, chance.randint(1, len(TARGETS))):
        path = host.certificates / target
        if path.is_symlink() or path.exists():
            chance.choice(FAULTS)(path)


def assert_served(host: Host, key: str) -> None:
    assert host.text("www.key") == key
    assert key in host.text("www.combined.pem")
    leaf = x509.load_pem_x509_certificate(host.text("www.crt").encode())
    assert leaf.public_key() == load_pem_private_key(key.encode(), None).public_key()


def place_foreign_key(host: Host) -> str:
    key = generate_private_key_pem("ec256")
    host.certificates.mkdir(exist_ok=True)
    (host.certificates / "www.key").unlink(missing_ok=True)
    (host.certificates / "www.key").write_text(key)
    (host.certificates / "www.key").chmod(0o600)
    return key


def find_copies(host: Host, key: str) -> list[Path]:
    return [path for path in host.certificates.rglob("*") if path.is_file() and key in path.read_text()]


async def remove_entry_and_return(host: Host, entry: dict, *, plain: bool, restore: bool) -> list[str]:
    """Remove the entry and put it back, and return the calls that the server must have received."""
    key = host.text("www.key")
    deleted = host.server.stored["www"]
    host.configure(MAIL, certificate_plain_files=plain)
    assert (await host.run()).exit_code == OK
    assert not list(host.certificates.glob("www.*"))
    assert [path.stat().st_mode & 0o777 for path in find_copies(host, key)] == [0o600]
    if restore:
        host.server.stored["www"] = deleted
    host.configure(entry, MAIL, certificate_plain_files=plain)
    assert (await host.run()).exit_code == OK
    assert not list(host.certificates.glob(".acme-manager/.retained/*"))
    return ["delete"] if restore else ["delete", "create"]


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize(
    ("seed", "rounds"), [(0, 5), *(pytest.param(seed, 10, marks=pytest.mark.long) for seed in range(30))]
)
async def test_random_damage_costs_no_key_and_no_order(host: Host, seed: int, rounds: int, plain: bool) -> None:
    chance = random.Random(seed)
    entry = {**WWW, "formats": ["combined"]}
    host.configure(entry, MAIL, certificate_plain_files=plain)
    if seed % 2:
        place_foreign_key(host)
    await host.run()
    key = host.text("www.key")
    expected_calls = ["create", "create"]
    is_recorded = True
    for round_number in range(rounds):
        if is_recorded and chance.random() < 0.5:
            expected_calls += await remove_entry_and_return(host, entry, plain=plain, restore=chance.random() < 0.5)
            assert_served(host, key)
        if chance.random() < 0.3:
            host.server.renew_by_itself("www")
        if chance.random() < 0.2:
            entry["san"] = f"shop{round_number}.example.com"
            host.configure(entry, MAIL, certificate_plain_files=plain)
            expected_calls.append("update")
        damage_randomly(host, chance)
        if chance.random() < 0.3:
            remove(host.certificates / ".acme-manager-client.json")
            is_recorded = False  # the agent deletes only certificates that it is known to have created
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
    assert any(record["event"].startswith("rebuilt the certificate's files") for record in records)
    assert not [record for record in records if record["log_level"] == "warning"]  # a warning raises an alert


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


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 2))])
async def test_rotation_deletes_fetched_keys_but_no_foreign_key(host: Host, seed: int) -> None:
    chance = random.Random(seed)
    host.configure()
    foreign_keys = [place_foreign_key(host)]
    foreign_leaf, _ = host.server.sign_csr(build_base64_csr(foreign_keys[0], WWW["domain"], ""))
    (host.certificates / "www.crt").write_text(foreign_leaf)
    fetched_keys = []
    for _ in range(6):
        host.server.ahead += timedelta(seconds=1)
        host.clock.at += timedelta(seconds=1)
        fetched_keys.append(host.server.add_certificate({**WWW, "uid": "1"}).private_key)
        assert (await host.run(pull_only=True)).exit_code == OK
        assert host.text("www.key") == fetched_keys[-1]
        assert all(find_copies(host, key) for key in foreign_keys)
        assert not any(find_copies(host, key) for key in fetched_keys[:-2])
        if chance.random() < 0.4:
            foreign_keys.append(place_foreign_key(host))


@pytest.mark.parametrize("case", ["generated", "foreign", "restored", "revoked"])
async def test_retained_key_is_deleted_only_when_nothing_can_need_it(host: Host, case: str) -> None:
    host.configure(WWW, MAIL)
    if case == "foreign":
        place_foreign_key(host)
    await host.run()
    key = host.text("www.key")
    deleted = host.server.stored["www"]
    host.configure(MAIL, revoke_on_delete=case == "revoked")
    await host.run()
    if case == "restored":
        host.server.stored["www"] = deleted
    host.clock.at += timedelta(days=90)
    await host.run()
    assert bool(find_copies(host, key)) is (case != "revoked")
    host.clock.at += timedelta(days=31)
    await host.run()
    assert bool(find_copies(host, key)) is (case in {"foreign", "restored"})
