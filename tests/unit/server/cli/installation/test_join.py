"""`join` on a host whose service has its flags in a file."""

from __future__ import annotations

import io
from pathlib import Path

import msgspec
import pytest

from acme_manager.common.config import dotenv
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.server.cli.installation import join
from acme_manager.server.setup.backup_folders import DROP_IN_FILE
from acme_manager.server.setup.other_node import NodeConfigBundle

CONFIG = b"""
common: {ring_members: [127.0.0.1]}
issuer: {le: {ca_dir_url: "https://ca.example/dir", contact: me@example.com}}
storage: {vault: {url: "http://127.0.0.1:1", role_id: r, secret_id: s, secret_engine: e, certificate_prefix: c}}
"""


@pytest.mark.parametrize("before", ["", "--cleanup --ring.instance-id=two"])
def test_a_service_starts_with_the_name_that_its_node_was_given(
    before: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    code, defaults, started = InvitationCode.generate(), tmp_path / "defaults", list[ServerInstallationPaths]()
    defaults.write_text(f"FLAGS='{before}'\n")
    places = ServerInstallationPaths(tmp_path / "config.yml", tmp_path / ".env", tmp_path / "state", defaults)
    generated_files = [str(DROP_IN_FILE)]  # need no copy, so they must not prevent the start
    bundle = NodeConfigBundle(
        folder=str(tmp_path), config=CONFIG, env=b"", others={}, flags=["--cleanup"], elsewhere=generated_files
    )
    monkeypatch.setattr(ServerInstallationPaths, "has_systemd_service", True)
    monkeypatch.setattr(join.JoinFlags, "installation_paths", places)
    monkeypatch.setattr(join, "run_host_command", lambda _: "0")
    monkeypatch.setattr(join, "offer_to_start_service", lambda *_: not started.append(places))
    monkeypatch.setattr(join.UnauthenticatedNodeClient, "fetch_live_members", lambda _: [])
    monkeypatch.setattr(
        join.UnauthenticatedNodeClient, "redeem_invitation", lambda *_: code.encrypt(msgspec.json.encode(bundle))
    )
    monkeypatch.setattr("sys.stdin", io.StringIO(code.text))
    assert join.main(["127.0.0.1", "--ring.instance-id=two"]) == 0
    assert (started, dotenv.read_dotenv(defaults)) == ([places], {"FLAGS": "--cleanup --ring.instance-id=two"})
