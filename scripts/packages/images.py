"""Builds the server's container images: Debian's Python and the packaged files, with no shell or package manager.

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
_DATA = "var/lib/acme-manager"
_HOME = "usr/lib/acme-manager-server"
_SERVER = "/usr/bin/acme-manager-server"
_MEDIA = "application/vnd.oci.image"

_PROGRAMS = ("acme-manager-server", "prlimit", "python3")  # kept in /usr/bin; prlimit starts plugins

# Files that the Debian packages install but the image does not use.
_UNUSED_PATH_PATTERNS = (
    *("usr/share/doc", "usr/share/man", "usr/share/locale", "usr/share/info", "usr/share/lintian", "usr/share/perl5"),
    *("usr/share/bash-completion", "usr/share/fish", "usr/share/zsh", "usr/share/debconf", "usr/share/ca-certificates"),
    *("usr/lib/systemd", "usr/lib/sysusers.d", "usr/share/python3/runtime.d", "var/lib/apt", "var/lib/dpkg/info"),
    *("var/cache/*", "var/log/*", "var/lib/pam", "usr/lib/*/perl*", "usr/lib/*/security", "usr/sbin/*", "dev/*"),
    *("etc/apt", "etc/cron.daily", "etc/default", "etc/dpkg", "etc/logrotate.d", "etc/pam*", "etc/security"),
    *("usr/lib/*/libpam*", "usr/lib/*/libsystemd*", "usr/libexec/dpkg", "usr/share/dpkg", f"{_HOME}/compile"),
)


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
            _write_reproducible_tar(root, archive, epoch)
            content = archive.read_bytes()
        return cls(gzip.compress(content, 6 if compressed else 0, mtime=0), _compute_digest(content))


def build_server_layer(base: Path, package: Path, epoch: int, *, compressed: bool) -> Layer:
    """Return the layer with the server's package. Requires root, and runs only the image's Python, to compile."""
    with TemporaryDirectory() as folder:
        root = Path(folder, "root")
        root.mkdir(mode=0o755)
        subprocess.run(["tar", "--extract", f"--file={base}", f"--directory={root}", "--exclude=./dev/*"], check=True)
        _extract_deb(package, root)
        _finalize_root_filesystem(root)
        return Layer.of(root, epoch, compressed=compressed)


def build_addon_layer(package: Path, epoch: int, *, compressed: bool) -> Layer:
    """Return a layer that adds a package to the server's."""
    with TemporaryDirectory() as folder:
        root = Path(folder, "root")
        root.mkdir(mode=0o755)
        _extract_deb(package, root)
        shutil.rmtree(root / "usr/share")  # only documentation
        return Layer.of(root, epoch, compressed=compressed)


def _extract_deb(package: Path, root: Path) -> None:
    files = subprocess.run(["dpkg-deb", "--fsys-tarfile", package], capture_output=True, check=True).stdout
    subprocess.run(["tar", "--extract", "--keep-directory-symlink"], cwd=root, input=files, check=True)


def _finalize_root_filesystem(root: Path) -> None:
    """Perform the steps of Debian's maintainer scripts, remove unused files, and compile the bytecode."""
    authorities = sorted((root / "usr/share/ca-certificates").rglob("*.crt"))
    bundle = root / "etc/ssl/certs/ca-certificates.crt"
    bundle.parent.mkdir(parents=True, exist_ok=True)
    bundle.write_bytes(b"".join(certificate.read_bytes() for certificate in authorities))
    for pattern in _UNUSED_PATH_PATTERNS:
        for path in root.glob(pattern):
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    python = (root / "usr/bin/python3").readlink().name
    for path in (root / "usr/bin").iterdir():
        if path.name not in (*_PROGRAMS, python):
            path.unlink()
    number = python.removeprefix("python").replace(".", "")
    for module in (root / _HOME).rglob("*.cpython-*.so"):
        if f".cpython-{number}-" not in module.name:
            module.unlink()
    (root / "etc/passwd").write_text(f"root:x:0:0:root:/:\nacme-manager:x:{_USER_ID}:0:ACME Manager:/{_DATA}:\n")
    (root / "etc/group").write_text("root:x:0:\n")
    (root / _DATA).mkdir()
    for folder in (root / _DATA, root / "etc/acme-manager"):  # volumes there begin with this owner
        folder.chmod(0o770)
        shutil.chown(folder, _USER_ID, 0)
    parts = {
        "agent": "mount a folder with those of a release, and name it: -server.agent-packages",
        "embedded": "use the image acme-manager-with-openbao",
        "lego": "build an image with it: config/containers/Containerfile, --build-arg LOCK=lego.lock",
    }
    (root / "usr/share/acme-manager-server/parts.json").write_text(json.dumps(parts))
    # Timestamp-independent bytecode is valid in any copy of the image, where it could not be rewritten.
    compiler = [f"/{_HOME}/bin/python3", "-IS", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash"]
    subprocess.run(["chroot", root, *compiler, f"/{_HOME}/lib/python3", f"/usr/lib/{python}"], check=True)


def write_oci_archive(layers: Sequence[Layer], archive: Path, labels: Mapping[str, str], epoch: int) -> None:
    """Archive an image layout: https://github.com/opencontainers/image-spec."""
    with TemporaryDirectory() as folder:
        _write_image_layout(layers, Path(folder), labels, epoch)
        _write_reproducible_tar(Path(folder), archive, epoch)


def read_config_digest(archive: Path) -> str:
    """Return the digest of the image's configuration, which identifies the image regardless of compression."""
    with TemporaryDirectory() as folder:
        extract_image(archive, Path(folder))
        return str(_read_manifest(Path(folder))["config"]["digest"])


def list_layer_paths(image: Path) -> list[Path]:
    """Return the layers of an extracted image, the lowest first."""
    return [_get_blob_path(image, layer["digest"]) for layer in _read_manifest(image)["layers"]]


def extract_image(archive: Path, folder: Path) -> None:
    """Extract an image."""
    subprocess.run(["tar", "--extract", f"--file={archive}", f"--directory={folder}"], check=True)


def _read_manifest(image: Path) -> Any:
    (descriptor,) = json.loads((image / "index.json").read_bytes())["manifests"]
    return json.loads(_get_blob_path(image, descriptor["digest"]).read_bytes())


def _get_blob_path(image: Path, digest: str) -> Path:
    return image / "blobs" / digest.replace(":", "/")


def _write_image_layout(layers: Sequence[Layer], image: Path, labels: Mapping[str, str], epoch: int) -> None:
    (image / "blobs/sha256").mkdir(parents=True)
    created = datetime.fromtimestamp(epoch, UTC).isoformat()
    settings = {
        "User": f"{_USER_ID}:0",
        "ExposedPorts": {"8989/tcp": {}, "7946/tcp": {}, "7946/udp": {}},
        "Env": ["PATH=/usr/bin", "SSL_CERT_FILE=/etc/ssl/certs/ca-certificates.crt", "PYTHONDONTWRITEBYTECODE=1"],
        "Entrypoint": [_SERVER],
        "Cmd": ["-config-path=/etc/acme-manager/config.yml"],
        "Volumes": {f"/{_DATA}": {}},
        "WorkingDir": "/etc/acme-manager",
        "Labels": dict(labels),
        "StopSignal": "SIGTERM",
    }
    config = {
        "created": created,
        "architecture": get_native_architecture(),
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": [layer.identity for layer in layers]},
        "history": [{"created": created, "created_by": "scripts/release"} for _ in layers],
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": f"{_MEDIA}.manifest.v1+json",
        "config": _write_blob(image, f"{_MEDIA}.config.v1+json", _encode_json(config)),
        "layers": [_write_blob(image, f"{_MEDIA}.layer.v1.tar+gzip", layer.content) for layer in layers],
    }
    descriptor = _write_blob(image, f"{_MEDIA}.manifest.v1+json", _encode_json(manifest))
    name = labels["org.opencontainers.image.version"].replace("+", "-")  # a tag can't have a plus
    descriptor["annotations"] = {"org.opencontainers.image.ref.name": name}
    (image / "index.json").write_bytes(_encode_json({"schemaVersion": 2, "manifests": [descriptor]}))
    (image / "oci-layout").write_bytes(_encode_json({"imageLayoutVersion": "1.0.0"}))


def _write_blob(image: Path, media: str, content: bytes) -> dict[str, Any]:
    """Write a blob and return its OCI descriptor."""
    digest = _compute_digest(content)
    _get_blob_path(image, digest).write_bytes(content)
    return {"mediaType": media, "digest": digest, "size": len(content)}


def _compute_digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _encode_json(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True).encode()


def _write_reproducible_tar(folder: Path, archive: Path, epoch: int) -> None:
    """Archive a folder so that the bytes do not depend on the time or the host."""
    command = ["tar", "--create", f"--file={archive}", f"--directory={folder}", "--format=gnu", "--sort=name"]
    subprocess.run([*command, f"--mtime=@{epoch}", "--numeric-owner", "."], check=True)
