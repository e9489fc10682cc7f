"""Builds a release from the last commit, twice, and stops if the two have different content. See scripts/release."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import msgspec

from scripts.packages import collection, containers, debian, go_sbom, images, repository, rpm, versions, wheels
from scripts.packages.builder import AGENT, DEBIAN, FORMATS, PROGRAMS, SERVER, PackageBuilder, Program
from scripts.packages.openbao_archives import OpenBaoArchiveError, OpenBaoArchives, unpack_archives
from scripts.packages.wheels import MACHINES, WheelConflictError
from scripts.support.go_binaries import GO_PROGRAMS, GoBinaryError, GoProgram

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"
LOCAL_DIST = DIST / "local"
VENV_BIN_DIR = Path(sys.prefix, "bin")
CHECKSUMS = "SHA256SUMS"

# The licences that libraries may have. Each permits redistribution in a package that includes the licence text.
LICENCES = (
    "Apache",
    "BSD",
    "MIT",
    "ISC",
    "PSF",
    "Python Software Foundation",
    "MPL-2.0",
    "Mozilla",
    "Unlicense",
    "0BSD",
)
UNDECLARED_LICENCES = {"pyrage": "MIT", "requests-unixsocket": "Apache-2.0"}  # taken from their licence files


def main() -> None:
    """Build into dist/, which is a repository of packages as well. Only root can build images."""
    parser = argparse.ArgumentParser(prog="scripts/release", description=__doc__)
    parser.add_argument("--architecture", choices=[*MACHINES], action="append", help="default: all")
    parser.add_argument("--sign", metavar="KEY", help="sign packages, repositories and checksums with this key of gpg")
    parser.add_argument(
        "--openbao",
        nargs=2,
        metavar=("ARCHIVE", "SHA256"),
        action="append",
        default=[],
        help="take OpenBao from an official release archive instead of the wheel; once for each architecture. "
        "A relative path starts at the top of the checkout",
    )
    parts = parser.add_mutually_exclusive_group()
    parts.add_argument(
        "--local",
        action="store_true",
        help="build only the Debian packages for a server on this machine, into dist/local/",
    )
    parts.add_argument(
        "--agent", action="store_true", help="build nothing but the agent's packages for this machine, into dist/agent/"
    )
    parts.add_argument(
        "--containers",
        action="store_true",
        help="build only the images, the Helm chart and the examples that use them, into dist/containers/",
    )
    arguments = parser.parse_args()
    if arguments.containers and os.geteuid() != 0:
        parser.error("only root can build images")
    if arguments.local and arguments.architecture:
        parser.error("--local builds for this machine's architecture: leave out --architecture or --local")
    if arguments.agent and arguments.openbao:
        parser.error("the agent's packages don't contain OpenBao: leave out --openbao or --agent")
    commit = run_git("rev-parse", "HEAD")
    if run_git("status", "--porcelain", "--untracked-files=no"):
        print(f"warning: uncommitted changes are not built, only the commit {commit[:8]}", file=sys.stderr)
    architectures = arguments.architecture or [*MACHINES]
    if arguments.local or arguments.containers:
        architectures = [images.get_native_architecture()]
    with TemporaryDirectory() as folder:
        work = Path(folder)
        (work / "libraries").mkdir()
        try:
            openbao = unpack_archives(arguments.openbao, architectures, work)
            if arguments.local:
                build_local_packages(LOCAL_DIST, commit, work, arguments.sign, openbao)
            elif arguments.agent:
                build_agent(DIST / "agent", commit, work, arguments.sign)
            elif arguments.containers:
                build_containers(DIST / "containers", commit, work, arguments.sign, openbao)
            else:
                build_release(DIST, commit, architectures, work, arguments.sign, openbao)
        except (WheelConflictError, GoBinaryError, OpenBaoArchiveError, subprocess.CalledProcessError) as error:
            sys.exit(f"no release: {error}")


def build_local_packages(out: Path, commit: str, work: Path, key: str | None, openbao: OpenBaoArchives) -> None:
    """Build the four Debian packages of a server for this architecture, once.

    The agent is built as an RPM too, so that the server can enroll hosts of all distributions.
    """
    architecture = images.get_native_architecture()
    print_build_step("[1/5] build the wheel and the manual")
    agent_builder = prepare_package_builder(work / "packages", commit, work, compressed=True)
    builder = msgspec.structs.replace(agent_builder, formats=DEBIAN, openbao_archives=openbao)
    print_build_step("[2/5] download the server's libraries, and build its package")
    builder.program(SERVER, architecture)
    print_build_step("[3/5] build OpenBao's package")
    builder.build_openbao_package(architecture)
    print_build_step("[4/5] download lego, and build its package")
    builder.build_lego_package(architecture)
    print_build_step("[5/5] build the agent's packages, which the server offers to hosts")
    agent_builder.program(AGENT, architecture)
    bundle_agent_packages(builder, work / "agent", commit, key)
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    for package in builder.out.glob("*.deb"):
        if not package.name.startswith(f"{AGENT.package}_"):
            shutil.move(package, out)
    print_file_sizes(sorted(out.iterdir()))
    print(f"To install the packages, run as root: apt install {shlex.quote(str(out))}/*.deb")


def build_agent(out: Path, commit: str, work: Path, key: str | None) -> None:
    """Build the agent packages for this host's architecture, for a server that runs from this checkout."""
    print_build_step("build the agent's packages")
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    builder = prepare_package_builder(work / "wheel", commit, work, compressed=True)
    msgspec.structs.replace(builder, out=out).program(AGENT, images.get_native_architecture())
    create_package_repository(out, commit, key)
    print_file_sizes(sorted(out.glob(f"{AGENT.package}*")))


def build_debian_packages(out: Path, commit: str) -> None:
    """Build a repository with a commit's uncompressed Debian packages for this architecture."""
    print_build_step(f"build the Debian packages of {commit[:8]}")
    architecture = images.get_native_architecture()
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    with TemporaryDirectory() as folder:
        work = Path(folder)
        (work / "libraries").mkdir()
        builder = prepare_package_builder(work / "wheel", commit, work, compressed=False)
        builder = msgspec.structs.replace(builder, out=out, formats=DEBIAN)
        for program in PROGRAMS:
            builder.program(program, architecture)
        builder.build_openbao_package(architecture)
        builder.build_lego_package(architecture)
        bundle_agent_packages(builder, work / "agent", commit, key=None)
    create_package_repository(out, commit, key=None)


def build_containers(out: Path, commit: str, work: Path, key: str | None, openbao: OpenBaoArchives) -> None:
    """Build the images and the chart once. The server's images offer agent packages only for this architecture."""
    architecture = images.get_native_architecture()
    base = work / "base.tar"
    print_build_step("download Debian's files for the images")
    images.download_debian_base(base)
    print_build_step("build the packages that go into the images")
    builder = prepare_package_builder(work / "packages", commit, work, compressed=True)
    builder.program(AGENT, architecture)
    intermediate_builder = msgspec.structs.replace(builder, compressed=False, formats=DEBIAN, openbao_archives=openbao)
    intermediate_builder.program(SERVER, architecture)
    intermediate_builder.build_openbao_package(architecture)
    intermediate_builder.build_lego_package(architecture)
    bundle_agent_packages(intermediate_builder, work / "agent", commit, key)
    print_build_step("build the images")
    layers = containers.build_layers(builder, base)
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    containers.write_images(builder, layers, commit, out)
    containers.write_deployment_files(builder.source, builder.version, builder.epoch, out)
    (out / "COMMIT").write_text(f"{commit}\n")
    print_file_sizes(sorted(out.iterdir()))


def build_release(
    out: Path, commit: str, architectures: Sequence[str], work: Path, key: str | None, openbao: OpenBaoArchives
) -> None:
    """Build everything twice, compare the builds, then add the repositories, SBOMs and checksums."""
    shutil.rmtree(out, ignore_errors=True)
    base = work / "base.tar" if os.geteuid() == 0 and images.get_native_architecture() in architectures else None
    print_build_step(f"build a release for {' and '.join(architectures)}; --local is quicker for one server")
    if base:
        print_build_step("download Debian's files for the images")
        images.download_debian_base(base)
    builder, layers = build_artifacts(out, commit, architectures, base, work, openbao, compressed=True)
    print_build_step("build everything again, to compare")
    _, second_layers = build_artifacts(work / "again", commit, architectures, base, work, openbao, compressed=False)
    first_digests = compute_content_digests(out, layers)
    second_digests = compute_content_digests(work / "again", second_layers)
    different = dict(first_digests.items() ^ second_digests.items())
    if different:
        sys.exit(f"no release: two builds differ in {', '.join(sorted(different))}")
    print_build_step("list libraries and licences, and make the repositories")
    agent = work / "agent"
    bundle_agent_packages(builder, agent, commit, key)
    if layers:
        containers.write_images(builder, layers, commit, out)
    write_sboms_and_licences(out)
    create_package_repository(out, commit, key)
    shutil.move(agent, out)  # not before: the repository would have these packages twice
    files = sorted(path for path in out.iterdir() if path.is_file())
    write_checksums(out, key)
    print_file_sizes(files)


def write_checksums(folder: Path, key: str | None) -> None:
    """List the checksums of a folder's files, and sign the list if there is a key."""
    files = sorted(path for path in folder.iterdir() if path.is_file())
    (folder / CHECKSUMS).write_text("".join(f"{compute_sha256(path)}  {path.name}\n" for path in files))
    if key:
        repository.sign_file(folder / CHECKSUMS, key)


def print_file_sizes(files: Sequence[Path]) -> None:
    """Print the size and the path of each built file."""
    for path in files:
        size_bytes = path.stat().st_size
        size = f"{size_bytes / 1e6:.1f} MB" if size_bytes >= 1e6 else f"{size_bytes / 1e3:.1f} kB"
        print(f"{size:>11}  {path.relative_to(ROOT)}")


def bundle_agent_packages(builder: PackageBuilder, folder: Path, commit: str, key: str | None) -> None:
    """Copy the agent's packages into a new repository in `folder`, and build the package that contains it."""
    folder.mkdir()
    for pattern in (f"{AGENT.package}_*.deb", f"{AGENT.package}-[0-9]*.rpm"):
        for path in builder.out.glob(pattern):
            shutil.copy(path, folder)
    create_package_repository(folder, commit, key)
    builder.agents(folder)


def print_build_step(step: str) -> None:
    """Print the next build step with the current time."""
    print(f"{time.strftime('%H:%M:%S')} {step}", flush=True)


def create_package_repository(folder: Path, commit: str, key: str | None) -> None:
    """Make a repository of a folder, signed if there is a key."""
    if key:
        repository.sign_rpm_packages(folder.glob("*.rpm"), key)
    repository.write_repository_index(folder, commit, get_commit_timestamp(commit))
    if key:
        repository.sign_repository(folder, key)


def build_artifacts(
    out: Path,
    commit: str,
    architectures: Sequence[str],
    base: Path | None,
    work: Path,
    openbao: OpenBaoArchives,
    *,
    compressed: bool,
) -> tuple[PackageBuilder, containers.Layers]:
    """Build all artifacts that are compared: files in `out`, and the layers of the images if `base` is given."""
    builder = prepare_package_builder(out, commit, work, compressed=compressed)
    builder = msgspec.structs.replace(builder, openbao_archives=openbao)
    builder.build_cli()
    for architecture in architectures:
        print_build_step(f"build the packages for {architecture}")
        builder.build(architecture)
    containers.write_deployment_files(builder.source, builder.version, builder.epoch, out)
    collection.write_collection(builder.source, builder.version, builder.epoch, out)
    if base is None:
        return builder, {}
    print_build_step("build the images")
    return builder, containers.build_layers(builder, base)


def prepare_package_builder(out: Path, commit: str, work: Path, *, compressed: bool) -> PackageBuilder:
    """Build the wheel and source archive of a commit, and return a package builder that uses them."""
    source = Path(mkdtemp(dir=work), "source")
    epoch = get_commit_timestamp(commit)
    version = export_commit(source, commit)
    subprocess.run(
        [VENV_BIN_DIR / "hatchling", "build", "--directory", out],
        cwd=source,
        env={**os.environ, "SOURCE_DATE_EPOCH": str(epoch)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=True,
    )
    (wheel,) = out.glob("*.whl")
    return PackageBuilder(
        source=source,
        wheel=wheel,
        version=version,
        epoch=epoch,
        install=partial(wheels.install_locked_libraries, VENV_BIN_DIR / "uv", work / "libraries"),
        compressed=compressed,
        out=out,
        formats=FORMATS,
    )


def export_commit(source: Path, commit: str) -> str:
    """Copy a commit to a folder, and write its version and revision into the code. Return the version."""
    source.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "--extract"], cwd=source, input=archive.stdout, check=True)
    version = versions.derive_version(ROOT, commit)
    code = source / versions.VERSION_FILE
    code.write_text(versions.stamp_version(code.read_text(encoding="utf-8"), version, commit), encoding="utf-8")
    return version


def write_sboms_and_licences(out: Path) -> None:
    """Write a CycloneDX SBOM for each program, and one list of all licences."""
    with ThreadPoolExecutor() as pool:
        licences = dict(entry for bill in pool.map(partial(_write_sbom, out), PROGRAMS) for entry in bill.items())
    if unwanted := [name for name, licence in licences.items() if not any(allowed in licence for allowed in LICENCES)]:
        sys.exit(f"no release: the licence of {', '.join(unwanted)} is not among those in {__file__}")
    for program in GO_PROGRAMS:
        licences |= extract_go_sboms(out, program)
    (out / "LICENCES").write_text("".join(f"{name}: {licence}\n" for name, licence in sorted(licences.items())))


def extract_go_sboms(out: Path, program: GoProgram) -> dict[str, str]:
    """Copy the SBOM out of the program's package for each architecture. Return the licences by name and version."""
    licences: dict[str, str] = {}
    for package in sorted(out.glob(f"{program.package}_*.deb")):
        architecture = package.stem.rpartition("_")[2]
        with TemporaryDirectory() as unpacked:
            subprocess.run(["dpkg-deb", "--extract", package, unpacked], check=True)
            sbom = Path(unpacked, "usr/share", program.package, go_sbom.SBOM_FILE).read_bytes()
        go_sbom.locate_release_sbom(out, program, architecture).write_bytes(sbom)
        licences |= go_sbom.list_licences(json.loads(sbom)["components"])
    return licences


def _write_sbom(out: Path, program: Program) -> dict[str, str]:
    bill = out / f"{program.package}.cdx.json"
    with TemporaryDirectory() as unpacked:
        subprocess.run(["dpkg-deb", "--extract", min(out.glob(f"{program.package}_*.deb")), unpacked], check=True)
        python = Path(unpacked, "usr/lib", program.package, "bin/python3")
        command = [VENV_BIN_DIR / "cyclonedx-py", "environment", "--output-reproducible", "--output-file", bill, python]
        subprocess.run(command, check=True, stderr=subprocess.DEVNULL)
    return extract_licences(json.loads(bill.read_text(encoding="utf-8")))


def extract_licences(bill: dict) -> dict[str, str]:
    """Return the licence of each library by name and version."""
    return {
        f"{library['name']} {library['version']}": ", ".join(
            licence.get("expression")
            or licence["license"].get("id")
            or licence["license"]["name"].rpartition(" :: ")[2]
            for licence in library.get("licenses", [])
        )
        or UNDECLARED_LICENCES.get(library["name"], "")
        for library in bill["components"]
    }


def compute_content_digests(folder: Path, layers: containers.Layers) -> dict[str, str]:
    """Return a digest of each file's and layer's content, by name. The digests do not depend on compression."""
    file_digests = {path.name: _content(path) for path in folder.iterdir()}
    return file_digests | {f"the image layer '{name}'": layer.identity for name, layer in layers.items()}


def _content(path: Path) -> str:
    formats = {".deb": debian.compute_content_digest, ".rpm": rpm.compute_content_digest}
    return formats.get(path.suffix, compute_sha256)(path)


def compute_sha256(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def get_commit_timestamp(commit: str) -> int:
    """Return when a commit was made, which is the time of all files in a release."""
    return int(run_git("show", "--no-patch", "--format=%ct", commit))


def run_git(*arguments: str) -> str:
    """Run git in the repository and return its output."""
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
