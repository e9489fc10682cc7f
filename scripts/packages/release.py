"""Builds a release from the last commit, twice, and stops if the two have different content. See scripts/release."""

from __future__ import annotations

import argparse
import hashlib
import json
import os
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

from scripts.packages import debian, images, repository, rpm, wheels
from scripts.packages.builder import AGENT, FORMATS, PROGRAMS, Builder, Program
from scripts.packages.wheels import MACHINES, Conflict

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"
TOOLS = Path(sys.prefix, "bin")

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
UNDECLARED = {"pyrage": "MIT", "requests-unixsocket": "Apache-2.0"}  # taken from their licence files


def main() -> None:
    """Build into dist/, which is a repository of packages as well. Only root can build images."""
    parser = argparse.ArgumentParser(prog="scripts/release", description=__doc__)
    parser.add_argument("--architecture", choices=[*MACHINES], action="append", help="default: all")
    parser.add_argument("--sign", metavar="KEY", help="sign packages, repositories and checksums with this key of gpg")
    parser.add_argument(
        "--agent", action="store_true", help="build nothing but the agent's packages for this machine, into dist/agent/"
    )
    arguments = parser.parse_args()
    commit = git("rev-parse", "HEAD")
    architectures = arguments.architecture or [*MACHINES]
    with TemporaryDirectory() as folder:
        work = Path(folder)
        (work / "libraries").mkdir()
        try:
            if arguments.agent:
                build_agent(DIST / "agent", commit, work, arguments.sign)
            else:
                build_release(DIST, commit, architectures, work, arguments.sign)
        except (Conflict, subprocess.CalledProcessError) as error:
            sys.exit(f"no release: {error}")


def build_agent(out: Path, commit: str, work: Path, key: str | None) -> None:
    """Build the agent packages for this host's architecture, for a server that runs from this checkout."""
    say("build the agent's packages")
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    builder = start(work / "wheel", commit, work, compressed=True)
    msgspec.structs.replace(builder, out=out).program(AGENT, images.native())
    publish(out, commit, key)
    for path in sorted(out.glob(f"{AGENT.package}*")):
        print(path.relative_to(ROOT))


def build_release(out: Path, commit: str, architectures: Sequence[str], work: Path, key: str | None) -> None:
    """Build everything twice, compare the builds, then add the repositories, SBOMs and checksums."""
    shutil.rmtree(out, ignore_errors=True)
    base = work / "base.tar" if os.geteuid() == 0 and images.native() in architectures else None
    say(f"build a release for {' and '.join(architectures)}: that takes two idle cores about four minutes")
    if base:
        say("get what the images have of Debian")
        images.bootstrap(base)
    builder = build(out, commit, architectures, base, work, compressed=True)
    say("build everything again, to compare")
    build(work / "again", commit, architectures, base, work, compressed=False)
    if different := dict(contents(out).items() ^ contents(work / "again").items()):
        sys.exit(f"no release: two builds differ in {', '.join(sorted(different))}")
    agent = work / "agent"
    agent.mkdir()
    for pattern in (f"{AGENT.package}_*.deb", f"{AGENT.package}-[0-9]*.rpm"):
        for path in out.glob(pattern):
            shutil.copy(path, agent)
    say("list libraries and licences, and make the repositories")
    publish(agent, commit, key)
    builder.agents(agent)
    describe(out)
    publish(out, commit, key)
    shutil.move(agent, out)  # not before: the repository would have these packages twice
    files = sorted(path for path in out.iterdir() if path.is_file())
    (out / "SHA256SUMS").write_text("".join(f"{checksum(path)}  {path.name}\n" for path in files))
    if key:
        repository.sign_file(out / "SHA256SUMS", key)
    for path in files:
        print(f"{path.stat().st_size / 1e6:8.1f} MB  {path.relative_to(ROOT)}")


def say(step: str) -> None:
    """Print the next build step with the current time."""
    print(f"{time.strftime('%H:%M:%S')} {step}", flush=True)


def publish(folder: Path, commit: str, key: str | None) -> None:
    """Make a repository of a folder, signed if there is a key."""
    if key:
        repository.sign_packages(folder.glob("*.rpm"), key)
    repository.index(folder, commit, time_of(commit))
    if key:
        repository.sign(folder, key)


def build(
    out: Path, commit: str, architectures: Sequence[str], base: Path | None, work: Path, *, compressed: bool
) -> Builder:
    """Build all artifacts that are compared into one folder. Images are built only if `base` is given."""
    builder = start(out, commit, work, compressed=compressed)
    for architecture in architectures:
        say(f"build the packages for {architecture}")
        builder.build(architecture)
    if base:
        say("build the images")
        build_images(out, base, builder.version, commit, compressed=compressed)
    return builder


def start(out: Path, commit: str, work: Path, *, compressed: bool) -> Builder:
    """Build the wheel and source archive of a commit, and return a package builder that uses them."""
    source = Path(mkdtemp(dir=work), "source")
    epoch = time_of(commit)
    version = export(source, commit)
    subprocess.run(
        [TOOLS / "hatchling", "build", "--directory", out],
        cwd=source,
        env={**os.environ, "SOURCE_DATE_EPOCH": str(epoch)},
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=True,
    )
    (wheel,) = out.glob("*.whl")
    return Builder(
        source=source,
        wheel=wheel,
        version=version,
        epoch=epoch,
        install=partial(wheels.install, TOOLS / "uv", work / "libraries"),
        compressed=compressed,
        out=out,
        formats=FORMATS,
    )


def build_images(out: Path, base: Path, version: str, commit: str, *, compressed: bool) -> None:
    """Build two images: the first for an external Vault, the second with OpenBao included."""
    prefix = "org.opencontainers.image"
    suffix = f"{version}_{images.native()}"
    epoch = time_of(commit)
    labels = {
        f"{prefix}.title": "ACME Manager",
        f"{prefix}.version": version,
        f"{prefix}.revision": commit,
        f"{prefix}.licenses": "Apache-2.0",
    }
    server = images.server(base, out / f"acme-manager-server_{suffix}.deb", epoch, compressed=compressed)
    openbao = images.addition(out / f"acme-manager-openbao_{suffix}.deb", epoch, compressed=compressed)
    images.write([server], out / f"acme-manager_{suffix}.oci.tar", labels, epoch)
    images.write([server, openbao], out / f"acme-manager-with-openbao_{suffix}.oci.tar", labels, epoch)


def export(source: Path, commit: str) -> str:
    """Copy a commit to a folder, and write its version and revision into the code. Return the version."""
    source.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "--extract"], cwd=source, input=archive.stdout, check=True)
    code = source / "acme_manager/__init__.py"
    text = code.read_text(encoding="utf-8")
    described = git("describe", "--tags", "--match=v*", "--always", "--long", "--abbrev=8", commit)
    release_version = version(
        described, text.split('__version__ = "')[1].split('"')[0], git("rev-list", "--count", commit)
    )
    code.write_text(stamped(text, release_version, commit), encoding="utf-8")
    return release_version


def version(described: str, without_tag: str, commits: str) -> str:
    """Return the version of a commit from what `git describe --long` says: that of its tag, or a later one.

    It means the same to Debian and to Python. Without a tag, the first commit has the version in the code.
    """
    tag, _, rest = described.removeprefix("v").partition("-")
    if not rest:
        return f"{without_tag}+{commits}.g{described}"
    ahead, revision = rest.split("-")
    return tag if ahead == "0" else f"{tag}+{ahead}.{revision}"


def stamped(code: str, version: str, revision: str) -> str:
    """Return acme_manager/__init__.py with its version and revision."""
    values = {"__version__": version, "__revision__": revision}
    lines = []
    for line in code.splitlines():
        name = line.partition(" = ")[0]
        lines.append(f'{name} = "{values[name]}"' if name in values else line)
    return "\n".join([*lines, ""])


def describe(out: Path) -> None:
    """Write a CycloneDX SBOM for each program, and one list of all licences."""
    with ThreadPoolExecutor() as pool:
        licences = dict(entry for bill in pool.map(partial(_bill, out), PROGRAMS) for entry in bill.items())
    if unwanted := [name for name, licence in licences.items() if not any(allowed in licence for allowed in LICENCES)]:
        sys.exit(f"no release: the licence of {', '.join(unwanted)} is not among those in {__file__}")
    (out / "LICENCES").write_text("".join(f"{name}: {licence}\n" for name, licence in sorted(licences.items())))


def _bill(out: Path, program: Program) -> dict[str, str]:
    bill = out / f"{program.package}.cdx.json"
    with TemporaryDirectory() as unpacked:
        subprocess.run(["dpkg-deb", "--extract", min(out.glob(f"{program.package}_*.deb")), unpacked], check=True)
        python = Path(unpacked, "usr/lib", program.package, "bin/python3")
        command = [TOOLS / "cyclonedx-py", "environment", "--output-reproducible", "--output-file", bill, python]
        subprocess.run(command, check=True, stderr=subprocess.DEVNULL)
    return licences_of(json.loads(bill.read_text(encoding="utf-8")))


def licences_of(bill: dict) -> dict[str, str]:
    """Return the licence of each library by name and version."""
    return {
        f"{library['name']} {library['version']}": ", ".join(
            licence.get("expression")
            or licence["license"].get("id")
            or licence["license"]["name"].rpartition(" :: ")[2]
            for licence in library.get("licenses", [])
        )
        or UNDECLARED.get(library["name"], "")
        for library in bill["components"]
    }


def contents(folder: Path) -> dict[str, str]:
    """Return a digest of each file's content, by file name. The digests do not depend on compression."""
    return {path.name: _content(path) for path in folder.iterdir()}


def _content(path: Path) -> str:
    if path.name.endswith(".oci.tar"):
        return images.identity(path)
    formats = {".deb": debian.content, ".rpm": rpm.content}
    return formats.get(path.suffix, checksum)(path)


def checksum(path: Path) -> str:
    """Return the SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def time_of(commit: str) -> int:
    """Return when a commit was made, which is the time of all files in a release."""
    return int(git("show", "--no-patch", "--format=%ct", commit))


def git(*arguments: str) -> str:
    """Run git in the repository and return its output."""
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
