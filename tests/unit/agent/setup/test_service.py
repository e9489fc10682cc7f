"""Service flags that are passed on to joining nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.common.installation.files import ServerInstallationPaths, select_cluster_wide_flags
from acme_manager.server.setup.other_node import NodeConfigBundle


def installed(folder: Path, flags: str) -> ServerInstallationPaths:
    """A host with the package."""
    for name in ("etc/acme-manager", "etc/default"):
        (folder / name).mkdir(parents=True)
    (folder / "etc/default/acme-manager").write_text(f'# Further flags\nFLAGS="{flags}"\n')
    return ServerInstallationPaths.from_flags("config.yml", ".env", folder / "etc/acme-manager")


@pytest.mark.parametrize(
    ("flags", "others"),
    [
        (
            "--cleanup --server.tls-key-file /x --audit.keep=24h",
            "--cleanup --server.tls-key-file /x --audit.keep=24h",
        ),
        ("--ring.instance-id=a --ring.instance-addr 10.0.0.1 --ring.join-members=10.0.0.2", ""),
        ("--server.listen-address=:9000 --log.level=debug", "--server.listen-address=:9000 --log.level=debug"),
        ("-ring.instance-id=a -ring.instance-addr 10.0.0.1 -cleanup", "-cleanup"),
        ("--server.listen-address 10.0.0.1:8989 --cleanup=true", "--cleanup=true"),
    ],
)
def test_host_specific_flags_are_not_passed_on(flags: str, others: str) -> None:
    assert " ".join(select_cluster_wide_flags(flags.split())) == others


def test_joining_node_gets_the_service_flags_and_their_files(tmp_path: Path) -> None:
    first = installed(tmp_path / "one", "")
    secret = first.config_dir / "a server.key"
    (first.config_dir.parent / "default/acme-manager").write_text(
        f"FLAGS='--server.tls-key-file=\"{secret}\" --cleanup'\n"
    )
    first.config.write_text(f"a: {tmp_path}/elsewhere.pem\nb: {tmp_path}/nowhere\n")
    for file in (secret, tmp_path / "elsewhere.pem"):
        file.write_text("content")
    two = installed(tmp_path / "two", "")

    bundle = NodeConfigBundle.from_installation(first)
    assert bundle.elsewhere == [f"{tmp_path}/elsewhere.pem"]
    assert two.config_dir / "a server.key" in bundle.write_files(two)
    assert two.write_service_flags_if_unset(bundle.relocate_flags(two))
    assert two.read_service_flags() == [f"--server.tls-key-file={two.config_dir}/a server.key", "--cleanup"]
    assert (two.config_dir.parent / "default/acme-manager").read_text().startswith("# Further flags\nFLAGS=")


def test_existing_flags_are_kept(tmp_path: Path) -> None:
    places = installed(tmp_path, "--log.level=debug")
    assert not places.write_service_flags_if_unset(["--cleanup"])
    assert places.read_service_flags() == ["--log.level=debug"]


def test_service_flags_are_recognized_with_one_or_two_dashes(tmp_path: Path) -> None:
    places = installed(tmp_path, "-log.level=debug --cleanup")
    assert places.has_service_flags(["--log.level=debug", "-cleanup"])
    assert not places.has_service_flags(["--log.level=info"])


def test_no_flags_file_is_written_without_the_package(tmp_path: Path) -> None:
    places = ServerInstallationPaths.from_flags(f"{tmp_path}/config.yml", ".env")
    assert (places.read_service_flags(), places.write_service_flags_if_unset(["--cleanup"])) == ([], False)
