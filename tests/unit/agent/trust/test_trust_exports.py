"""The roots and CRLs of services that check client certificates: their files, their reloads and their failures."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pytest
import yaml

from acme_manager.agent.run.runner import COMMAND_FAILED, INCOMPLETE, OK, UNREACHABLE
from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.verification.last_check import read_last_checks
from acme_manager.common.errors import ConfigInvalid
from tests.fakes.crl_ca import CrlCa
from tests.fakes.hierarchy import make_ca, to_pem
from tests.unit.agent.harness import Host, host

__all__ = ["host"]


@pytest.fixture
def folder():
    """A folder that all users can reach, unlike the test's own folder."""
    with TemporaryDirectory(dir="/tmp") as name:
        Path(name).chmod(0o755)
        yield Path(name, "clients")


@pytest.fixture
def ca(host):
    authority = CrlCa()
    publish(host, [authority], [1])
    return authority


def publish(host: Host, cas, serials) -> None:
    host.server.trust_bundle = "".join(ca.root for ca in cas), "".join(ca.crl(host.clock.at, serials) for ca in cas)


def configure(host: Host, folder: Path, target: str) -> None:
    host.configure(cmd_enabled=True, post_cmd_run="false")  # the hook of other services must not run
    hook = f"sh -c 'test ! -e {host.folder}/broken && echo >>{host.folder}/reloads'"
    export = {"issuer": "private", "target": target, "folder": str(folder), "post_cmd_run": hook}
    host.write((host.folder / "client-config.yml").read_text() + yaml.safe_dump({"trust_exports": [export]}))


def count_reloads(host: Host) -> int:
    return len((host.folder / "reloads").read_text())


def read_status(host: Host) -> str:
    [last_check] = read_last_checks(host.runner().load_config().config).values()
    return last_check.status


@pytest.mark.exhaustive
@pytest.mark.parametrize(("target", "reloads"), [("openvpn", 1), ("freeradius", 2)])
async def test_service_is_reloaded_only_for_changes_that_it_does_not_notice(host, ca, folder, target, reloads):
    configure(host, folder, target)
    assert (await host.run()).exit_code == OK
    publish(host, [ca], [1, 2])
    for _ in range(2):
        assert (await host.run()).exit_code == OK
    roots, crls = host.server.trust_bundle
    files = {file.name: file.read_text() for file in folder.glob("*.pem")}
    assert files == {
        "ca.pem": roots,
        "crl.pem": crls,
        "ca-and-crl.pem": roots + crls,
        "ca-chain-and-crl.pem": roots + crls,
    }
    assert (count_reloads(host), read_status(host)) == (reloads, "installed")
    publish(host, [ca, CrlCa()], [1, 2])
    await host.run()
    assert count_reloads(host) == reloads + 1


@pytest.mark.exhaustive
async def test_service_gets_the_intermediates_of_its_roots(host, folder):
    root = make_ca("Root")
    first = make_ca("First", root).certificate
    second = make_ca("Second", root, start=first.not_valid_before_utc + timedelta(days=1)).certificate
    unrelated = make_ca("Unrelated", make_ca("Other root")).certificate
    crl = root.sign_crl()
    host.server.trust_bundle = to_pem(root.certificate), crl
    configure(host, folder, "openvpn")
    for offered, expected, reloads in (
        (to_pem(first, unrelated), [first], 1),
        (to_pem(first, second), [first, second], 2),
        (to_pem(second), [second], 3),
    ):
        host.server.intermediates = offered
        assert (await host.run()).exit_code == OK
        assert (folder / "ca.pem").read_text() == to_pem(root.certificate, *expected)
        assert (folder / "ca-chain-and-crl.pem").read_text() == to_pem(root.certificate, *expected) + crl
        assert (folder / "ca-and-crl.pem").read_text() == to_pem(root.certificate) + crl
        assert count_reloads(host) == reloads


@pytest.mark.parametrize("is_still_offered", [False, True])
async def test_freeradius_gets_neither_a_revoked_intermediate_nor_its_crl(host, folder, is_still_offered):
    root = make_ca("Root")
    revoked = make_ca("Revoked", root)
    root_crl = root.sign_crl(revoked.certificate.serial_number)
    host.server.trust_bundle = to_pem(root.certificate), root_crl + revoked.sign_crl()
    host.server.intermediates = to_pem(revoked.certificate) if is_still_offered else ""
    configure(host, folder, "freeradius")
    assert (await host.run()).exit_code == OK
    assert (folder / "ca-chain-and-crl.pem").read_text() == to_pem(root.certificate) + root_crl


async def test_agent_with_a_revoked_token_still_installs_new_crls(host, ca, folder):
    configure(host, folder, "freeradius")
    await host.run()
    publish(host, [ca], [1, 2])
    with patch.object(type(host.server), "list_certificates", side_effect=ServerRejectedRequest("revoked", 401)):
        assert (await host.run()).exit_code == UNREACHABLE
    assert ((folder / "crl.pem").read_text(), count_reloads(host)) == (host.server.trust_bundle[1], 2)


@pytest.mark.exhaustive
async def test_failed_reload_outlasts_a_new_crl(host, ca, folder):
    configure(host, folder, "openvpn")
    (host.folder / "broken").touch()
    assert (await host.run()).exit_code == COMMAND_FAILED
    publish(host, [ca], [1, 2])
    assert ((await host.run()).exit_code, read_status(host)) == (COMMAND_FAILED, "reload failed")
    assert host.server.reports[-1]["crls"][0].get("update_failed")
    (host.folder / "broken").unlink()
    assert ((await host.run()).exit_code, read_status(host), count_reloads(host)) == (OK, "installed", 1)
    assert not host.server.reports[-1]["crls"][0].get("update_failed")


async def test_unreadable_file_is_repaired_and_closed_folder_is_reported(host, ca, folder):
    configure(host, folder, "openvpn")
    await host.run()
    (folder / "crl.pem").chmod(0o600)
    folder.parent.chmod(0o700)
    [problem] = (await host.run()).problems
    assert f"chmod a+x {folder.parent}`" in problem
    assert host.server.reports[-1]["crls"][0].get("update_failed")
    assert ((folder / "crl.pem").stat().st_mode & 0o777, read_status(host)) == (0o644, "outdated")


async def test_crl_of_another_tool_is_not_overwritten(host, ca, folder):
    folder.mkdir()
    (folder / "crl.pem").write_text("from easy-rsa")
    configure(host, folder, "openvpn")
    assert ((await host.run()).exit_code, (folder / "crl.pem").read_text()) == (INCOMPLETE, "from easy-rsa")


async def test_roots_are_not_exported_without_crls(host, ca, folder):
    host.server.trust_bundle = ca.root, ""
    configure(host, folder, "freeradius")
    assert ((await host.run()).exit_code, folder.exists(), read_status(host)) == (INCOMPLETE, False, "outdated")


async def test_target_must_check_client_certificates(host, folder):
    configure(host, folder, "java")
    with pytest.raises(ConfigInvalid, match="must be one of nginx-mtls"):
        await host.run()
