from __future__ import annotations

import subprocess
from pathlib import Path

import msgspec
import pytest

from scripts.packages import rpm
from scripts.packages.package import Package

pytestmark = pytest.mark.exhaustive

PACKAGE = Package(
    name="acme-manager-client",
    version="0.1.0+17.g1a2b3c4d",
    architecture="arm64",
    description=("looks after certificates", "On this host."),
    epoch=1_700_000_000,
    compressed=True,
)


def pack(folder: Path, package: Package) -> Path:
    home, settings = folder / "root/usr/lib/acme-manager-client", folder / "root/etc/default"
    (home / "bin").mkdir(parents=True)
    (home / "bin/python3").symlink_to("/usr/bin/python3")
    settings.mkdir(parents=True)
    (settings / "acme-manager-client").write_text('FLAGS=""\n')
    (folder / "root/etc/acme-manager").mkdir()
    (folder / "root/package.spec").write_text("Requires: /usr/bin/python3.12\n\n%post\n/usr/lib/set-up\n")
    rpm.build_rpm(folder / "root", package, folder)
    (written,) = folder.glob("*.rpm")
    return written


def query(package: Path, *options: str) -> list[str]:
    command = ["rpm", "--query", "--package", *options, package]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()


def test_an_rpm_keeps_what_an_administrator_writes_and_owns_only_our_folders(tmp_path: Path) -> None:
    package = pack(tmp_path, PACKAGE)
    assert package.name == "acme-manager-client-0.1.0+17.g1a2b3c4d-1.aarch64.rpm"
    assert {"/usr/bin/python3.12"} <= set(query(package, "--requires"))
    assert query(package, "--configfiles") == ["/etc/default/acme-manager-client"]
    owned = query(package, "--queryformat=[%{FILENAMES} %{FILEFLAGS:fflags}\n]")
    assert owned == [
        "/etc/acme-manager g",
        "/etc/default/acme-manager-client cn",
        "/usr/lib/acme-manager-client ",
        "/usr/lib/acme-manager-client/bin ",
        "/usr/lib/acme-manager-client/bin/python3 g",
    ]


def test_two_builds_of_an_rpm_have_the_same_content_unless_a_script_differs(tmp_path: Path) -> None:
    for name in ("one", "two", "three"):
        (tmp_path / name).mkdir()
    first = rpm.compute_content_digest(pack(tmp_path / "one", PACKAGE))
    assert first == rpm.compute_content_digest(
        pack(tmp_path / "two", msgspec.structs.replace(PACKAGE, compressed=False))
    )
    assert first != rpm.compute_content_digest(
        pack(tmp_path / "three", msgspec.structs.replace(PACKAGE, version="0.2.0"))
    )
