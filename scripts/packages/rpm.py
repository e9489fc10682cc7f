"""Builds RPM packages."""

from __future__ import annotations

import hashlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages.package import Package
from scripts.packages.wheels import MACHINES

_SPEC = """\
Name: {name}
Version: {version}
Release: 1
Summary: {summary}
License: Apache-2.0
AutoReqProv: no
{rest}
%description
{description}

%files
{files}
"""
# Package the existing files unmodified, and make the build reproducible.
_SETTINGS = {
    "__os_install_post": "%{nil}",
    "_build_id_links": "none",
    "_buildhost": "localhost",
    "clamp_mtime_to_source_date_epoch": "1",
    "_rpmfilename": "%%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm",
    "use_source_date_epoch_as_buildtime": "1",
}
# Query options for everything in a package except the files' content, which %{PAYLOADDIGESTALT} covers.
_HEADER_QUERY_OPTIONS = (
    "--dump",
    "--scripts",
    "--filetriggers",
    "--requires",
    "--recommends",
    "--suggests",
    "--enhances",
    "--info",
)


def build_rpm(root: Path, package: Package, out: Path) -> None:
    """Write a package with everything in `root`, where `package.spec` has its dependencies and scripts."""
    rest = (root / "package.spec").read_text(encoding="utf-8")
    (root / "package.spec").unlink()
    summary, description = package.description
    text = _SPEC.format(
        name=package.name,
        version=package.version,
        summary=summary,
        description=description,
        rest=rest,
        files="\n".join(_files(root)),
    )
    payload = "w10.zstdio" if package.compressed else "w.ufdio"
    with TemporaryDirectory() as folder:
        spec = Path(folder, f"{package.name}.spec")
        spec.write_text(text, encoding="utf-8")
        settings = {**_SETTINGS, "_topdir": folder, "_rpmdir": out, "_binary_payload": payload}
        command = [
            "rpmbuild",
            "-bb",
            "--quiet",
            "--noclean",
            f"--buildroot={root}",
            f"--target={get_rpm_architecture(package)}",
        ]
        command += [f"--define={name} {value}" for name, value in settings.items()]
        environ = {"PATH": "/usr/bin:/bin", "SOURCE_DATE_EPOCH": str(package.epoch)}
        process = subprocess.run([*command, spec], env=environ, capture_output=True, text=True, check=False)
        if process.returncode:  # on success, rpmbuild only warns that the link to Python is absolute
            print(process.stderr, file=sys.stderr)
            process.check_returncode()


def get_rpm_architecture(package: Package) -> str:
    """Return the RPM name of the package's architecture."""
    return MACHINES.get(package.architecture, "noarch")


def compute_content_digest(path: Path) -> str:
    """Return a digest of the package's content that does not depend on its compression."""
    command = ["rpm", "--query", "--package", "--nosignature", path]
    digest = subprocess.run([*command, "--queryformat=%{PAYLOADDIGESTALT}"], capture_output=True, check=True).stdout
    head = subprocess.run([*command, *_HEADER_QUERY_OPTIONS], capture_output=True, check=True).stdout
    lines = (line for line in head.splitlines() if not line.startswith(b"rpmlib("))  # one names the compression
    return hashlib.sha256(b"\n".join((digest, *lines))).hexdigest()


def _files(root: Path) -> Iterator[str]:
    """Yield the lines of the %files section. The package owns only directories with "acme-manager" in their path."""
    yield "%defattr(-,root,root,-)"
    for path in sorted(root.rglob("*")):
        name = f'"/{path.relative_to(root)}"'
        if path.is_dir() and not path.is_symlink():
            if "acme-manager" in name:
                yield f"%ghost %attr(750,-,-) %dir {name}" if name.startswith('"/etc/') else f"%dir {name}"
        elif name.startswith('"/etc/'):
            yield f"%config(noreplace) {name}"
        else:
            yield f"%ghost {name}" if name.endswith('/bin/python3"') else name
