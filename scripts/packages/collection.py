"""Builds the archive of the Ansible collection. `ansible-galaxy collection build` would not be reproducible."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import tarfile
from pathlib import Path

import yaml

SOURCE = Path("config/ansible")
_METADATA_FILE = "galaxy.yml"
_MANIFEST_FORMAT = 1


def write_collection(source: Path, version: str, epoch: int, out: Path) -> Path:
    """Write the collection of a source tree into the folder `out`, and return the archive's path."""
    folder = source / SOURCE
    metadata = yaml.safe_load((folder / _METADATA_FILE).read_text(encoding="utf-8")) | {"version": version}
    contents = {  # None stands for a directory
        str(path.relative_to(folder)): None if path.is_dir() else path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.name != _METADATA_FILE and "__pycache__" not in path.parts
    }
    file_list = _encode_manifest(files=[_describe_file(name, content) for name, content in contents.items()])
    manifest = _encode_manifest(collection_info=metadata, file_manifest_file=_describe_file("FILES.json", file_list))
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in {"MANIFEST.json": manifest, "FILES.json": file_list, **contents}.items():
            member = tarfile.TarInfo(name)
            member.mtime = epoch
            if content is None:
                member.type = tarfile.DIRTYPE
                member.mode = 0o755
                archive.addfile(member)
            else:
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
    target = out / f"{metadata['namespace']}-{metadata['name']}-{version}.tar.gz"
    target.write_bytes(gzip.compress(buffer.getvalue(), mtime=0))
    return target


def _describe_file(name: str, content: bytes | None) -> dict[str, object]:
    entry = {"name": name, "ftype": "dir", "chksum_type": None, "chksum_sha256": None, "format": _MANIFEST_FORMAT}
    if content is not None:
        entry.update(ftype="file", chksum_type="sha256", chksum_sha256=hashlib.sha256(content).hexdigest())
    return entry


def _encode_manifest(**fields: object) -> bytes:
    return json.dumps({**fields, "format": _MANIFEST_FORMAT}, indent=1).encode()
