"""A host with the certificate folder written by an agent release with state format version 1."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

from acme_manager.domain.certificates.certificate import StoredCertificate, certificate_from_json
from tests.unit.agent.harness import Host

FOLDER = json.loads((Path(__file__).parents[2] / "data/agent-folder-1.json").read_text())


def configure(host: Host, **common: Any) -> None:
    """Write the configuration that the folder was created with, plus additional settings."""
    host.configure(*FOLDER["certificates"], **{**FOLDER["common"], **common})


def move_in(host: Host) -> None:
    """Put the folder, its configuration and the server's certificates in place."""
    configure(host)
    host.certificates.mkdir()
    host.certificates.chmod(int(FOLDER["mode"], 8))
    for name, entry in FOLDER["files"].items():  # folders are listed before their content
        path = host.certificates / name
        if "link" in entry:
            path.symlink_to(entry["link"])
            continue
        if "folder" in entry:
            path.mkdir()
        else:
            path.write_bytes(entry["text"].encode() if "text" in entry else base64.b64decode(entry["base64"]))
        path.chmod(int(entry.get("folder") or entry["mode"], 8))
    for identity, stored in FOLDER["server"].items():
        certificate = certificate_from_json(stored["certificate"])
        host.server.stored[identity] = StoredCertificate(**{**stored, "certificate": certificate})
