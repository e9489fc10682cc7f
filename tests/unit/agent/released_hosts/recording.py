"""Converts between a host's folder and its recording in tests/data/released-hosts."""

from __future__ import annotations

import json
import lzma
import os
import stat
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

ROOT_PLACEHOLDER = "/HOST-ROOT"
_DATA_FOLDER = Path(__file__).parents[3] / "data/released-hosts"
_HARNESS_FILES = {"bin", "calls"}

Files = Mapping[str, Mapping[str, Any]]


def read_files(root: Path) -> Files:
    """Return the folders, links and files below `root`, each folder before its content, without the path of `root`."""
    files = {}
    # An undo record has the path of `root` as folders.
    copied_parents = tuple(f"/{side}{parent}" for side in ("before", "after") for parent in root.parents[:-1])
    for path in sorted(root.rglob("*")):
        name = path.relative_to(root)
        if name.parts[0] in _HARNESS_FILES or path.as_posix().endswith(copied_parents):
            continue
        status = path.lstat()
        mode = f"{stat.S_IMODE(status.st_mode):o}"
        if path.is_symlink():
            files[str(name)] = {"link": str(path.readlink())}
        elif path.is_dir():
            files[str(name)] = {"folder": mode}
        else:
            files[str(name)] = {"mode": mode, "modified": status.st_mtime, "text": path.read_text()}
    return hide_root(files, root)


def hide_root(document: Any, root: Path) -> Any:
    """Return a copy of a JSON document that has the placeholder instead of the path of `root`."""
    return json.loads(json.dumps(document).replace(str(root), ROOT_PLACEHOLDER))


def write_files(root: Path, files: Files) -> None:
    """Create recorded files below `root`."""
    for name, file in json.loads(json.dumps(files).replace(ROOT_PLACEHOLDER, str(root))).items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)  # an undo record has the path of `root` as folders
        if "link" in file:
            path.symlink_to(file["link"])
        elif "folder" in file:
            path.mkdir()
            path.chmod(int(file["folder"], 8))
        else:
            path.write_text(file["text"])
            path.chmod(int(file["mode"], 8))
            os.utime(path, (file["modified"], file["modified"]))


def save_hosts(release: str, hosts: Mapping[str, Any]) -> None:
    text = json.dumps(hosts, indent=1)
    (_DATA_FOLDER / f"{release}.json.xz").write_bytes(lzma.compress(f"{text}\n".encode()))


@cache
def load_hosts(release: str) -> Mapping[str, Any]:
    return json.loads(lzma.decompress((_DATA_FOLDER / f"{release}.json.xz").read_bytes()))
