"""`init`, `invite`, `join` and `api-key` change no file in a dry run, or when they refuse their input."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from acme_manager.common.config.secret_references import find_secret_settings
from acme_manager.server.cli.installation import api_key, init, invite, join
from acme_manager.server.setup.other_node import RingMember, UnauthenticatedNodeClient
from tests.support.tls import authority
from tests.unit.server.cli.installation.harness import NEW, fixture_places, fixture_run, read_content  # noqa: F401 fixtures


def read_files():
    return {str(file): file.read_bytes() for file in Path.cwd().rglob("*") if file.is_file()}


@pytest.mark.exhaustive
def test_init_previews_exactly_the_files_that_it_then_writes(run, places, monkeypatch):
    Path("root.pem").write_bytes(authority().cert_pem.bytes())
    secrets = {"b2xk", "bmV3"}
    for words, expected_change in (
        ((*NEW, "--api-key-file=key"), "tls.secret: (none) -> (secret)"),
        (("--contact=you@example.com",), 'contact: "me@example.com" -> "you@example.com"'),
        (("--eab-kid=2", "--ca-bundle=root.pem"), "hmac: (secret) -> (secret)"),
        (("--secret-files",), 'tls.secret.from_file: (none) -> "tls.secret"'),
    ):
        before = read_files()
        preview = run(init, *words, "--check=false", "--dry-run")
        assert read_files() == before
        assert expected_change in preview
        assert "shown only now" not in preview
        assert not [secret for secret in secrets if secret in preview]

        run(init, *words, "--check=false")
        changed = {name for name, content in read_files().items() if before.get(name) != content}
        assert {str(Path(name).absolute()) for name in re.findall(r"Would (?:over)?write (.+)", preview)} == changed
        secrets |= {value for _, value in find_secret_settings(read_content(places)) if len(value) > 20}
        monkeypatch.setenv("EAB_HMAC", "bmV3")


def test_init_copies_no_ca_bundle_if_a_later_flag_is_invalid(run):
    run(init, *NEW)
    Path("root.pem").write_bytes(authority().cert_pem.bytes())
    before = read_files()
    assert "requires embedded storage" in run(
        init, "--ca-bundle=root.pem", "--private-ca", "--check=false", exit_code=1
    )
    assert read_files() == before


def test_dry_run_of_init_never_starts_the_server(run, monkeypatch):
    monkeypatch.setattr("os.execv", None)
    with pytest.raises(SystemExit, match="2"):
        run(init, *NEW, "--serve", "--dry-run")


def test_join_and_invite_preview_without_an_invitation(run, monkeypatch):
    member = RingMember(id="first", state="ACTIVE", address="127.0.0.1:7946")
    monkeypatch.setattr(UnauthenticatedNodeClient, "fetch_live_members", lambda _: [member])
    monkeypatch.setattr(UnauthenticatedNodeClient, "redeem_invitation", None)
    monkeypatch.setattr(invite, "open_vault", None)
    assert "as the node second" in run(join, "127.0.0.1", "--ring.instance-id=second", "--dry-run")
    assert read_files() == {}
    run(init, *NEW)
    before = read_files()
    assert '(none) -> "127.0.0.2' in run(invite, "127.0.0.2", "--dry-run")
    assert "already has a server" in run(join, "127.0.0.1", "--dry-run", exit_code=1)
    assert read_files() == before


def test_a_new_api_key_replaces_only_an_earlier_api_key(run):
    run(init, *NEW, "--api-key-file=config.yml", exit_code=1)
    run(init, *NEW, "--secret-files", "--api-key-file=key")
    Path("root.pem").write_bytes(authority().cert_pem.bytes())
    before = read_files()
    for name in ("config.yml", "tls.secret", "storage.secret", "root.pem", "missing/"):
        assert name in run(api_key, "--offline", f"--api-key-file={name}", exit_code=1)
    assert "Would overwrite key" in run(api_key, "--offline", "--api-key-file=key", "--dry-run")
    assert read_files() == before
    run(api_key, "--offline", "--api-key-file=key")
