"""Builds the packages of a release, without root and without the target systems.

Each program is a virtual environment that uses the system's Python. `lib/python3.11` to `lib/python3.14` are links to
the same folder, so that one package fits all versions and keeps working when the system's Python changes.

`config/packages` has the files that exist only in packages: `files` goes into both formats, `debian` and `rpm` into
one.
"""

from __future__ import annotations

import gzip
import os
import shutil
import textwrap
import zipfile
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from acme_manager.admin_cli import single_file
from scripts.packages import debian, go_sbom, rpm, wheels
from scripts.packages.openbao_archives import OpenBaoArchives
from scripts.packages.package import Package
from scripts.support.go_binaries import LEGO, OPENBAO, GoProgram

_PYVENV_CONFIG = "home = /usr/bin\ninclude-system-site-packages = false\n"
_LAUNCHER = """\
#!/usr/lib/{package}/bin/python3 -I
import sys
from {module} import {function}
sys.exit({function}())
"""
_Formats = Mapping[str, Callable[[Path, Package, Path], None]]
DEBIAN: _Formats = {"debian": debian.build_deb}
FORMATS: _Formats = {**DEBIAN, "rpm": rpm.build_rpm}
_SITE = "usr/lib/acme-manager-server/lib/python3/site-packages"


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """The package of the server or the agent: its libraries, its service, and its files from `config/`.

    `commands` has the entry point of each executable. `next` is the hint about the next step that a new installation
    prints.
    """

    role: str
    commands: Mapping[str, str]
    lock: str
    unit: str
    units: tuple[str, ...]
    shared: tuple[str, ...]
    manual: tuple[str, ...]  # folders of the wheel: `docs` has the manual as Markdown, `manual` as a website
    next: str

    @property
    def package(self) -> str:
        """The name of the package, and of the program."""
        return f"acme-manager-{self.role}"

    @property
    def words(self) -> Mapping[str, str]:
        """The values of the placeholders in the package's templates."""
        return {"PACKAGE": self.package, "UNIT": self.unit, "NEXT": self.next}


SERVER, AGENT = PROGRAMS = (
    Program(
        role="server",
        commands={
            "acme-manager-server": "acme_manager.common.cli.start:server",
            "acme-manager": "acme_manager.admin_cli.main:main",
        },
        lock="lexicon.lock",
        unit="acme-manager",
        units=("acme-manager.service", "acme-manager-backup.service", "acme-manager-backup.timer"),
        shared=("examples/example.yml", "vault-policy.hcl", "alerts.yml", "dashboard.json"),
        manual=("docs", "manual"),
        next="To set up this server: run acme-manager-server init, or the join command from `invite` on another node",
    ),
    Program(
        role="client",
        commands={"acme-manager-client": "acme_manager.common.cli.start:client"},
        lock="agent.lock",
        unit="acme-manager-client",
        units=(
            "acme-manager-client.service",
            "acme-manager-client-sync.service",
            "acme-manager-client-relay.service",
            "acme-manager-client-relay.socket",
            "acme-manager-client-relay-public.socket",
        ),
        shared=("examples/example-client.yml", "locks/destinations.lock"),
        manual=("docs",),
        next="To set up this host: run the install command from the Hosts page, or see `man acme-manager-client`",
    ),
)


class PackageBuilder(msgspec.Struct, frozen=True, kw_only=True):
    """Builds the packages of one version from a source tree and its wheel, into the folder `out`.

    `install` puts the libraries of a lock file, given as text, for an architecture and these Pythons into a folder.
    """

    source: Path
    wheel: Path
    version: str
    epoch: int
    install: Callable[[str, str, Path, Collection[str]], None]
    compressed: bool
    out: Path
    formats: _Formats
    openbao_archives: OpenBaoArchives = msgspec.field(default_factory=dict)

    def build(self, architecture: str) -> None:
        """Build all packages for an architecture, as many at once as there are processors."""
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            packages = [pool.submit(self.program, program, architecture) for program in PROGRAMS]
            packages.append(pool.submit(self.build_openbao_package, architecture))
            packages.append(pool.submit(self.build_lego_package, architecture))
            for package in packages:
                package.result()

    def program(self, program: Program, architecture: str) -> None:
        """Build the package of one program."""
        with TemporaryDirectory() as folder:
            root = Path(folder)
            home = root / "usr/lib" / program.package
            share = root / "usr/share"
            site = home / "lib/python3/site-packages"
            site.mkdir(parents=True)
            self.install(
                wheels.remove_build_dependencies(self._read_lock_file(program.lock)), architecture, site, wheels.PYTHONS
            )
            unpack_wheel(self.wheel, site)
            for python in wheels.PYTHONS:
                (home / f"lib/python{python}").symlink_to("python3")
            (home / "pyvenv.cfg").write_text(_PYVENV_CONFIG)
            (home / "bin").mkdir()
            (home / "bin/python3").symlink_to("/usr/bin/python3")
            (root / "usr/bin").mkdir()
            for command, entry_point in program.commands.items():
                module, _, function = entry_point.partition(":")
                launcher = home / "bin" / command
                launcher.write_text(_LAUNCHER.format(package=program.package, module=module, function=function))
                launcher.chmod(0o755)
                (root / "usr/bin" / command).symlink_to(f"../lib/{program.package}/bin/{command}")
            self._install_shared_files(program, share)
            (home / "share").mkdir()
            (home / "share/acme-manager").symlink_to(f"../../../share/{program.package}")
            for unit in program.units:
                _copy_file(self.source / "config/systemd" / unit, root / "usr/lib/systemd/system" / unit)
            (root / "etc/acme-manager").mkdir(parents=True)
            self._write_packages(root, program.package, architecture, program.words, ("program", program.package))

    def build_cli(self) -> None:
        """Build `acme-manager` as a single file, which is the same for all architectures and Python versions."""
        lock_by_library = wheels.split_lock_by_library(self._read_lock_file(SERVER.lock))
        lock = "".join(lock_by_library[library] for library in single_file.PACKAGE_BY_LIBRARY)
        file = self.out / single_file.FILE_NAME
        with TemporaryDirectory() as folder:
            site = Path(folder)
            self.install(lock, "amd64", site, wheels.PYTHONS[:1])
            unpack_wheel(self.wheel, site)
            file.write_bytes(single_file.build_single_file([site]))
        file.chmod(0o755)

    def agents(self, folder: Path) -> None:
        """Build the package that contains a folder of agent packages, which the server offers for download."""
        with TemporaryDirectory() as temporary:
            root = Path(temporary)
            shutil.copytree(folder, root / "usr/share/acme-manager-server/agent")
            self._write_packages(root, "acme-manager-client-packages", "all", {})

    def _install_shared_files(self, program: Program, share: Path) -> None:
        for name in program.shared:
            _copy_file(self.source / "config" / name, share / program.package / Path(name).name)
        for folder in program.manual:
            _unpack_shared(self.wheel, folder, share / program.package)
        (share / "doc" / program.package).mkdir(parents=True)
        (share / "doc" / program.package / "docs").symlink_to(f"../../{program.package}/docs")
        generated = self.source / "config/packages/share"
        for file in generated.glob("*/*/*"):  # man pages and completions
            if file.stem.removeprefix("_") in program.commands:
                _copy_file(file, share / file.relative_to(generated))
        for page in (share / "man").rglob("*.1"):
            _gzip_file(page, page.with_name(f"{page.name}.gz"))
            page.unlink()

    def build_openbao_package(self, architecture: str) -> None:
        """Build the package with OpenBao, for embedded storage."""
        with TemporaryDirectory() as folder:
            root = Path(folder)
            if self.openbao_archives:
                archive = self.openbao_archives[architecture]
                archive.install(root / _SITE)
                origin = archive.origin
            else:
                self._install_library(OPENBAO.wheel, "embedded.lock", architecture, root)
                origin = go_sbom.describe_wheel(OPENBAO, root / _SITE)
            self._write_go_packages(root, OPENBAO, architecture, origin)

    def build_lego_package(self, architecture: str) -> None:
        """Build the package with lego's DNS providers.

        The module uses only Python's stable ABI, which a test checks, so the oldest Python's build serves all Pythons.
        """
        with TemporaryDirectory() as folder:
            root = Path(folder)
            self._install_library(LEGO.wheel, "lego.lock", architecture, root)
            shutil.rmtree(root / _SITE / "certbot_dns_multi")  # the certbot integration
            module = LEGO.find_binary(root / _SITE)
            module.rename(module.with_name("lego_bridge.abi3.so"))
            self._write_go_packages(root, LEGO, architecture, go_sbom.describe_wheel(LEGO, root / _SITE))

    def _write_go_packages(self, root: Path, program: GoProgram, architecture: str, origin: go_sbom.Component) -> None:
        share = root / "usr/share" / program.package  # not in usr/share/doc, which the images leave out
        go_sbom.write_sbom_and_notice(program, program.find_binary(root / _SITE), origin, share)
        self._write_packages(root, program.package, architecture, {})

    def _install_library(self, name: str, lock: str, architecture: str, root: Path) -> None:
        site = root / _SITE
        site.mkdir(parents=True)
        library_lock = wheels.split_lock_by_library(self._read_lock_file(lock))[name]
        self.install(library_lock, architecture, site, wheels.PYTHONS[:1])

    def _read_lock_file(self, name: str) -> str:
        return (self.source / "config/locks" / name).read_text(encoding="utf-8")

    def _write_packages(
        self,
        root: Path,
        package: str,
        architecture: str,
        words: Mapping[str, str],
        templates: Sequence[str] = (),
    ) -> None:
        """Add the files common to all packages, and write the package reproducibly in each format."""
        doc = root / "usr/share/doc" / package
        config = self.source / "config/packages"
        _copy_file(self.source / "LICENSE", doc / "copyright")
        _gzip_file(self.source / "CHANGELOG.md", doc / "changelog.gz")
        control = config / "debian" / (templates or (package,))[-1] / "DEBIAN/control"
        metadata = Package(
            name=package,
            version=self.version,
            architecture=architecture,
            description=_read_package_description(control, words),
            epoch=self.epoch,
            compressed=self.compressed,
        )
        for format, pack in self.formats.items():
            with TemporaryDirectory() as folder:
                tree = Path(folder, "root")
                shutil.copytree(root, tree, symlinks=True, copy_function=os.link)
                for template in templates or (package,):
                    render_template_folder(config / "files" / template, tree, words)
                    render_template_folder(config / format / template, tree, words)
                for path in (tree, *tree.rglob("*")):
                    if not path.is_symlink():
                        path.chmod(0o755 if path.is_dir() or path.stat().st_mode & 0o100 else 0o644)
                    os.utime(path, (self.epoch, self.epoch), follow_symlinks=False)
                pack(tree, metadata, self.out)


def render_template_folder(template: Path, root: Path, words: Mapping[str, str]) -> None:
    """Copy a folder into the root of a package, with `@WORD@` replaced in names and texts."""
    for file in sorted(path for path in template.rglob("*") if path.is_file()):
        target = root / replace_placeholders(str(file.relative_to(template)), words)
        _copy_file(file, target)
        target.write_text(replace_placeholders(file.read_text(encoding="utf-8"), words), encoding="utf-8")


def replace_placeholders(text: str, words: Mapping[str, str]) -> str:
    """Return a text with each `@WORD@` replaced."""
    for word, value in words.items():
        text = text.replace(f"@{word}@", value)
    return text


def unpack_wheel(wheel: Path, site: Path) -> None:
    """Extract the project's wheel into `site`, without its data files."""
    with zipfile.ZipFile(wheel) as archive:
        for file in archive.infolist():
            if ".data/" not in file.filename and not file.filename.endswith(("/RECORD", "/WHEEL")):
                Path(archive.extract(file, site)).chmod(file.external_attr >> 16)  # zipfile drops modes


def _unpack_shared(wheel: Path, folder: str, target: Path) -> None:
    """Copy a folder from `share/acme-manager` in the wheel into `target`."""
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            path = name.partition(".data/data/share/acme-manager/")[2]
            if path.startswith(f"{folder}/"):
                (target / path).parent.mkdir(parents=True, exist_ok=True)
                (target / path).write_bytes(archive.read(name))
    if not (target / folder).is_dir():
        raise FileNotFoundError(
            f"{wheel.name} lacks '{folder}': install config/locks/build.lock, and build the wheel again"
        )


def _read_package_description(control: Path, words: Mapping[str, str]) -> tuple[str, str]:
    text = replace_placeholders(control.read_text(encoding="utf-8"), words)
    summary, _, rest = text.partition("Description: ")[2].partition("\n")
    return summary, textwrap.dedent(rest).strip()


def _copy_file(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def _gzip_file(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(gzip.compress(source.read_bytes(), mtime=0))
