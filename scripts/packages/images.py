"""Builds the container images: Debian's Python and the packaged files, with no shell or package manager.

This module writes the OCI image archives itself, because the output of image build tools is not reproducible.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

_SUITE = "trixie"
_INCLUDED = "base-files,python3-minimal,libpython3-stdlib,ca-certificates,netbase,util-linux"
_USER_ID = 10001  # any other user works too, if it is in the group root or mounts its own data folder
MEDIA = "application/vnd.oci.image"

# The registry of unpublished images. With this host name, an engine never pulls a stranger's image of the same name.
REGISTRY = "localhost"

_SYSTEM_PROGRAMS = ("prlimit", "python3")  # kept in /usr/bin; prlimit starts plugins

_SERVER_INSTALL_HINTS = {
    "agent": "mount a folder with those of a release, and name it: --server.agent-packages",
    "embedded": "use the image acme-manager-with-openbao",
    "lego": "use an unmodified image of the server, which includes lego",
}

# Files that the Debian packages install but the image does not use.
_UNUSED_PATH_PATTERNS = (
    *("usr/share/doc", "usr/share/man", "usr/share/locale", "usr/share/info", "usr/share/lintian", "usr/share/perl5"),
    *("usr/share/bash-completion", "usr/share/fish", "usr/share/zsh", "usr/share/debconf", "usr/share/ca-certificates"),
    *("usr/lib/systemd", "usr/lib/sysusers.d", "usr/share/python3/runtime.d", "var/lib/apt", "var/lib/dpkg/info"),
    *("var/cache/*", "var/log/*", "var/lib/pam", "usr/lib/*/perl*", "usr/lib/*/security", "usr/sbin/*", "dev/*"),
    *("etc/apt", "etc/cron.daily", "etc/default", "etc/dpkg", "etc/logrotate.d", "etc/pam*", "etc/security"),
    *("usr/lib/*/libpam*", "usr/lib/*/libsystemd*", "usr/libexec/dpkg", "usr/share/dpkg", "usr/lib/acme-*/compile"),
)


class ImageProgram(msgspec.Struct, frozen=True, kw_only=True):
    """The program that an image runs. `install_hints` tell users how to add each optional part to the image."""

    package: str
    description: str
    data_folder: str
    arguments: tuple[str, ...]
    ports: tuple[str, ...]
    install_hints: Mapping[str, str] = {}


SERVER = ImageProgram(
    package="acme-manager-server",
    description="Certificate manager that issues, renews, deploys and verifies TLS certificates",
    data_folder="var/lib/acme-manager",
    arguments=("--config-path=/etc/acme-manager/config.yml",),
    ports=("8989/tcp", "7946/tcp", "7946/udp"),
    install_hints=_SERVER_INSTALL_HINTS,
)
AGENT = ImageProgram(
    package="acme-manager-client",
    description="Agent that deploys and verifies the TLS certificates of an ACME Manager server",
    data_folder="var/lib/acme-manager-client",
    arguments=("--client.config-path=/etc/acme-manager/client-config.yml",),
    ports=("8989/tcp",),
)


def format_tag(version: str) -> str:
    """Return the image tag of a version. A tag can't contain a plus sign."""
    return version.replace("+", "-")


def get_native_architecture() -> str:
    """Return the architecture of this host, the only one that images are built for."""
    return subprocess.run(["dpkg", "--print-architecture"], capture_output=True, text=True, check=True).stdout.strip()


def download_debian_base(target: Path) -> None:
    """Download the Debian files for the images into a tar archive."""
    command = ["mmdebstrap", "--quiet", "--variant=extract", f"--include={_INCLUDED}", "--format=tar", _SUITE, target]
    subprocess.run(command, check=True)


class Layer(msgspec.Struct, frozen=True):
    """Files of an image: a compressed archive, and the digest that it has without compression."""

    content: bytes
    identity: str

    @classmethod
    def of(cls, root: Path, epoch: int, *, compressed: bool = True) -> Layer:
        """Archive a folder."""
        with TemporaryDirectory() as folder:
            archive = Path(folder, "layer")
            write_reproducible_tar(root, archive, epoch)
            content = archive.read_bytes()
        return cls(gzip.compress(content, 6 if compressed else 0, mtime=0), compute_digest(content))


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """A container image, with its lowest layer first."""

    name: str
    version: str
    revision: str
    program: ImageProgram
    layers: tuple[Layer, ...]

    @property
    def reference(self) -> str:
        """The full name and the tag."""
        return f"{REGISTRY}/{self.name}:{format_tag(self.version)}"


def build_program_layer(
    base: Path, program: ImageProgram, packages: Sequence[Path], epoch: int, *, compressed: bool
) -> Layer:
    """Return a layer with Debian's files and packages. Requires root, and runs only the image's Python, to compile."""
    with TemporaryDirectory() as folder:
        root = Path(folder, "root")
        root.mkdir(mode=0o755)
        subprocess.run(["tar", "--extract", f"--file={base}", f"--directory={root}", "--exclude=./dev/*"], check=True)
        for package in packages:
            _extract_deb(package, root)
        _finalize_root_filesystem(root, program)
        return Layer.of(root, epoch, compressed=compressed)


def build_addon_layer(package: Path, epoch: int, *, compressed: bool) -> Layer:
    """Return a layer that adds a package to the server's."""
    with TemporaryDirectory() as folder:
        root = Path(folder, "root")
        root.mkdir(mode=0o755)
        _extract_deb(package, root)
        shutil.rmtree(root / "usr/share/doc")
        return Layer.of(root, epoch, compressed=compressed)


def _extract_deb(package: Path, root: Path) -> None:
    files = subprocess.run(["dpkg-deb", "--fsys-tarfile", package], capture_output=True, check=True).stdout
    subprocess.run(["tar", "--extract", "--keep-directory-symlink"], cwd=root, input=files, check=True)


def _finalize_root_filesystem(root: Path, program: ImageProgram) -> None:
    """Perform the steps of Debian's maintainer scripts, remove unused files, and compile the bytecode."""
    authorities = sorted((root / "usr/share/ca-certificates").rglob("*.crt"))
    bundle = root / "etc/ssl/certs/ca-certificates.crt"
    bundle.parent.mkdir(parents=True, exist_ok=True)
    bundle.write_bytes(b"".join(certificate.read_bytes() for certificate in authorities))
    python = (root / "usr/bin/python3").readlink().name
    _remove_unused_files(root, python)
    user = f"acme-manager:x:{_USER_ID}:0:ACME Manager:/{program.data_folder}:"
    (root / "etc/passwd").write_text(f"root:x:0:0:root:/:\n{user}\n")
    (root / "etc/group").write_text("root:x:0:\n")
    (root / program.data_folder).mkdir()
    for folder in (root / program.data_folder, root / "etc/acme-manager"):  # volumes there begin with this owner
        folder.chmod(0o770)
        shutil.chown(folder, _USER_ID, 0)
    if program.install_hints:
        (root / "usr/share" / program.package / "parts.json").write_text(json.dumps(program.install_hints))
    # Timestamp-independent bytecode is valid in any copy of the image, where it could not be rewritten.
    compiler = ["/usr/bin/python3", "-IS", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash"]
    libraries = [f"/{path.relative_to(root)}" for path in sorted(root.glob("usr/lib/acme-manager*/lib/python3"))]
    subprocess.run(["chroot", root, *compiler, *libraries, f"/usr/lib/{python}"], check=True)


def _remove_unused_files(root: Path, python: str) -> None:
    """Remove documentation, system tools, and compiled modules for Python versions other than `python`."""
    for pattern in _UNUSED_PATH_PATTERNS:
        for path in root.glob(pattern):
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path)
            else:
                path.unlink()
    for path in (root / "usr/bin").iterdir():
        if path.name not in (*_SYSTEM_PROGRAMS, python) and not path.name.startswith("acme-manager"):
            path.unlink()
    version_digits = python.removeprefix("python").replace(".", "")
    for module in root.glob("usr/lib/acme-manager*/lib/python3/**/*.cpython-*.so"):
        if f".cpython-{version_digits}-" not in module.name:
            module.unlink()


def write_oci_archive(image: Image, archive: Path, epoch: int) -> None:
    """Archive an image layout: https://github.com/opencontainers/image-spec."""
    with TemporaryDirectory() as folder:
        _write_image_layout(image, Path(folder), epoch)
        write_reproducible_tar(Path(folder), archive, epoch)


def list_layer_paths(image: Path) -> list[Path]:
    """Return the layers of an extracted image, the lowest first."""
    return [_get_blob_path(image, layer["digest"]) for layer in _read_manifest(image)["layers"]]


def extract_image(archive: Path, folder: Path) -> None:
    """Extract an image."""
    subprocess.run(["tar", "--extract", f"--file={archive}", f"--directory={folder}"], check=True)


def _read_manifest(image: Path) -> Any:
    return read_json_blob(image, read_descriptor(image))


def read_descriptor(image: Path) -> Any:
    """Return the descriptor of the only manifest in an image layout."""
    (descriptor,) = json.loads((image / "index.json").read_bytes())["manifests"]
    return descriptor


def write_index(image: Path, descriptor: Mapping[str, Any]) -> None:
    """Make a folder of blobs an image layout with one manifest."""
    (image / "index.json").write_bytes(encode_json({"schemaVersion": 2, "manifests": [descriptor]}))
    (image / "oci-layout").write_bytes(encode_json({"imageLayoutVersion": "1.0.0"}))


def read_json_blob(image: Path, descriptor: Mapping[str, Any]) -> Any:
    """Return the decoded blob that a descriptor names."""
    return json.loads(_get_blob_path(image, descriptor["digest"]).read_bytes())


def _get_blob_path(image: Path, digest: str) -> Path:
    return image / "blobs" / digest.replace(":", "/")


def _write_image_layout(image: Image, folder: Path, epoch: int) -> None:
    (folder / "blobs/sha256").mkdir(parents=True)
    config = write_blob(folder, f"{MEDIA}.config.v1+json", encode_json(_build_image_config(image, epoch)))
    layers = [write_blob(folder, f"{MEDIA}.layer.v1.tar+gzip", layer.content) for layer in image.layers]
    manifest = {"schemaVersion": 2, "mediaType": f"{MEDIA}.manifest.v1+json", "config": config, "layers": layers}
    descriptor = write_blob(folder, f"{MEDIA}.manifest.v1+json", encode_json(manifest))
    descriptor["annotations"] = {
        "org.opencontainers.image.ref.name": image.reference,
        "io.containerd.image.name": image.reference,
    }
    write_index(folder, descriptor)
    # Before version 25, `docker load` reads only this file, and not the index.
    docker_manifest = {
        "Config": str(_get_blob_path(Path(), config["digest"])),
        "RepoTags": [image.reference],
        "Layers": [str(_get_blob_path(Path(), layer["digest"])) for layer in layers],
    }
    (folder / "manifest.json").write_bytes(encode_json([docker_manifest]))


def _build_image_config(image: Image, epoch: int) -> dict[str, Any]:
    created = datetime.fromtimestamp(epoch, UTC).isoformat()
    program = image.program
    settings = {
        "User": f"{_USER_ID}:0",
        "ExposedPorts": {port: {} for port in program.ports},
        "Env": [
            "PATH=/usr/bin",
            "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt",
            "PYTHONDONTWRITEBYTECODE=1",
            "ACME_MANAGER_CONTAINER=1",
        ],
        "Entrypoint": [f"/usr/bin/{program.package}"],
        "Cmd": program.arguments,
        "Volumes": {f"/{program.data_folder}": {}},
        "WorkingDir": "/etc/acme-manager",
        "Labels": {
            "org.opencontainers.image.title": image.name,
            "org.opencontainers.image.description": program.description,
            "org.opencontainers.image.created": created,
            "org.opencontainers.image.version": image.version,
            "org.opencontainers.image.revision": image.revision,
            "org.opencontainers.image.licenses": "Apache-2.0",
        },
        "StopSignal": "SIGTERM",
    }
    return {
        "created": created,
        "architecture": get_native_architecture(),
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [layer.identity for layer in image.layers]},
        "history": [{"created": created, "created_by": "scripts/release"} for _ in image.layers],
    }


def write_blob(image: Path, media: str, content: bytes) -> dict[str, Any]:
    """Write a blob and return its OCI descriptor."""
    digest = compute_digest(content)
    _get_blob_path(image, digest).write_bytes(content)
    return {"mediaType": media, "digest": digest, "size": len(content)}


def compute_digest(content: bytes) -> str:
    """Return the OCI digest of a blob or a manifest."""
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def encode_json(value: Any) -> bytes:
    """Encode a value so that equal values have equal digests."""
    return json.dumps(value, sort_keys=True).encode()


def write_reproducible_tar(folder: Path, archive: Path, epoch: int, member: str = ".") -> None:
    """Archive a folder, or one member of it, so that the bytes do not depend on the time or the host."""
    command = ["tar", "--create", f"--file={archive}", f"--directory={folder}", "--format=gnu", "--sort=name"]
    subprocess.run([*command, f"--mtime=@{epoch}", "--numeric-owner", member], check=True)
