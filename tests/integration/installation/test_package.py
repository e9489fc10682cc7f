"""Tests the server as installed from its Debian package, instead of from this checkout."""

from __future__ import annotations

import shutil
import subprocess
import sys
import zipfile
from collections.abc import Collection
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

import pytest
import trio

from acme_manager import __version__
from scripts.packages import images, wheels
from scripts.packages.builder import DEBIAN, SERVER, PackageBuilder
from scripts.support import website
from tests.integration.dns.shipped import write_program
from tests.integration.site import names, nothing_left, open_site
from tests.support.public_paths import CONFIG_FILES, FILES_BY_PACKAGE

pytestmark = pytest.mark.starts_first

ROOT = Path(__file__).parents[3]
START = ROOT / "scripts/packages/start_programs.py"


def copy_libraries(lock: str, _architecture: str, site: Path, _pythons: Collection[str]) -> None:
    """Take the libraries that scripts/test has installed: they are of the same versions."""
    for name in wheels.split_lock_by_library(lock):
        try:
            files = distribution(name).files or []
        except PackageNotFoundError:  # it is for another system
            continue
        for file in files:
            if not {"..", "__pycache__"} & set(file.parts):
                (site / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file.locate(), site / file)


def copy_build_context(context: Path) -> None:
    """Copy the files that the Containerfile's `COPY . .` sees. Its ignore file has only patterns that are globs."""
    lines = (ROOT / "config/containers/Containerfile.dockerignore").read_text().splitlines()
    patterns = [line for line in lines if line and not line.startswith("#")]
    assert not [pattern for pattern in patterns if pattern.startswith("!") or "/" in pattern.removeprefix("**/")]
    ignore_at_top = shutil.ignore_patterns(*(pattern.removeprefix("**/") for pattern in patterns))
    ignore_below = shutil.ignore_patterns(*(pattern[3:] for pattern in patterns if pattern.startswith("**/")))

    def ignore(folder: str, names: list[str]) -> set[str]:
        return ignore_at_top(folder, names) if Path(folder) == ROOT else ignore_below(folder, names)

    shutil.copytree(ROOT, context, symlinks=True, ignore=ignore)
    # The build reuses this website only if the context has exactly the same sources for it.
    shutil.copytree(website.build(), context / website.OUTPUT.relative_to(ROOT))


def install(folder: Path) -> Path:
    """Build the server's package from the Containerfile's context, unpack it, and return its `bin` folder."""
    copy_build_context(folder / "context")
    build = [Path(sys.prefix, "bin/hatchling"), "build", "--target=wheel", f"--directory={folder}"]
    result = subprocess.run(build, cwd=folder / "context", check=False, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    (wheel,) = folder.glob("*.whl")
    builder = PackageBuilder(
        source=ROOT,
        wheel=wheel,
        version=__version__,
        epoch=1_700_000_000,
        install=copy_libraries,
        compressed=False,
        out=folder,
        formats=DEBIAN,
    )
    builder.build_cli()
    builder.program(SERVER, images.get_native_architecture())
    (package,) = folder.glob("*.deb")
    subprocess.run(["dpkg-deb", "--extract", package, folder / "root"], check=True)
    home = folder / "root/usr/lib" / SERVER.package
    python = Path(sys.executable).resolve()  # the libraries are for this one, the system's may be another
    (home / "bin/python3").unlink()
    (home / "bin/python3").symlink_to(python)
    (home / "pyvenv.cfg").write_text(f"home = {python.parent}\n")
    return home / "bin"


def assert_public_paths_are_installed(folder: Path) -> None:
    """Check the wheel and the unpacked package that `install` left in the folder."""
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        share = zipfile.Path(archive, f"acme_manager-{__version__}.data/data/share/")
        for name in CONFIG_FILES:
            assert (share / "acme-manager" / name).read_bytes() == (ROOT / "config" / name).read_bytes(), name
        assert (share / "man/man1/acme-manager.1").exists()
    package_share = folder / "root/usr/share"
    for name in FILES_BY_PACKAGE[SERVER.package]:
        assert (package_share / SERVER.package / name).read_bytes() == (ROOT / "config" / name).read_bytes(), name
    assert (package_share / "man/man1/acme-manager.1.gz").exists()


async def test_packaged_server_starts_its_plugins_and_issues_a_wildcard(tmp_path: Path) -> None:
    installed = await trio.to_thread.run_sync(install, tmp_path)
    assert_public_paths_are_installed(tmp_path)
    (metadata,) = {path.read_text() for path in installed.parent.rglob("acme_manager-*.dist-info/METADATA")}
    assert "# ACME Manager" in metadata
    assert "](docs/" not in metadata
    python = str(installed / "python3")
    for kind, folder in (("dns", ROOT / "plugins"), ("destinations", ROOT / "plugins/destinations")):
        started = await trio.run_process([python, "-I", START, kind], capture_stdout=True)
        assert started.stdout.decode().split() == sorted(path.name for path in folder.iterdir() if path.is_file())
    command = (python, "-I", str(installed / SERVER.package))
    environ = {"EXEC_PATH": str(tmp_path / "update-dns")}
    async with open_site(tmp_path, command=command, environ=environ) as site, site.node.client() as client:
        page = await client.get("/ui/manual", follow_redirects=True)
        assert (page.status_code, page.url.path) == (200, "/ui/manual/index.html")
        assert (await client.get("/acme/manual/acme-server.md")).text.startswith("# ")
        assert (await client.get("/install/acme-manager.pyz")).content == (tmp_path / "acme-manager.pyz").read_bytes()
        write_program(site.dns, tmp_path)
        request = {"issuer": "pebble", "domain": "*.example.test", "dns_challenge": "exec"}
        created = await client.post("/api/v1/certificate", json=request)
        assert created.status_code == 201, created.text
        assert names(created.json()) == {"*.example.test"}
        await nothing_left(site, "example.test")
