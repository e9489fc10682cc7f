"""A host whose agent was a release with format version 1 until now, with the folder that it wrote."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from typing import Any

from acme_manager.domain.certificate import StoredCertificate, certificate_from_json
from tests.unit.agent.world import Host

FOLDER = json.loads((Path(__file__).parents[2] / "data/agent-folder-1.json").read_text())


def configure(host: Host, **common: Any) -> None:
    """Write the configuration that the folder was made with, and more."""
    host.configure(*FOLDER["certificates"], **{**FOLDER["common"], **common})


def move_in(host: Host) -> None:
    """Put the folder, its configuration and the server's certificates in place."""
    configure(host)
    host.certificates.mkdir()
    host.certificates.chmod(int(FOLDER["mode"], 8))
    for name, one in FOLDER["files"].items():  # folders come before what is in them
        path = host.certificates / name
        if "link" in one:
            path.symlink_to(one["link"])
            continue
        if "folder" in one:
            path.mkdir()
        else:
            path.write_bytes(one["text"].encode() if "text" in one else base64.b64decode(one["base64"]))
        path.chmod(int(one.get("folder") or one["mode"], 8))
    for identity, stored in FOLDER["server"].items():
        certificate = certificate_from_json(stored["certificate"])
        host.server.kept[identity] = StoredCertificate(**{**stored, "certificate": certificate})
