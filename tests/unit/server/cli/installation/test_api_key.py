"""`api-key` without a server: which key it replaces, and what it does when storage can't be reached."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest
import yaml

from acme_manager.common.storage import vault
from acme_manager.domain.access.token import hash_secret
from acme_manager.server.cli.installation import api_key
from acme_manager.server.services.access.users.store import USERS
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.collections.samples.users import make_user
from tests.unit.server.services.harness import FixedClock

CONFIG = """
common:
  # mine
  api_key_hash: {first}
  api_keys:
    - hash: {second}  # hers
      purpose: Anna, laptop
  ring_members: [127.0.0.1:7946, 203.0.113.1:7946, 203.0.113.2:7946]
issuer: {{le: {{ca_dir_url: "https://ca.example/dir", contact: me@example.com}}}}
storage:
  vault: {{url: "http://127.0.0.1:1", role_id: r, secret_id: s, secret_engine: e, certificate_prefix: c, retry_max: 1}}
"""
FIRST, SECOND = "a" * 64, "b" * 64
Run = Callable[..., tuple[int, str]]


@pytest.fixture(name="run")
def fixture_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    monkeypatch.chdir(tmp_path)
    Path("config.yml").write_text(CONFIG.format(first=FIRST, second=SECOND))

    def run(*words: str) -> tuple[int, str]:
        code = api_key.main([*words, f"--config-path={tmp_path}/config.yml"])
        output = capsys.readouterr()
        return code, output.out + output.err

    return run


def printed_key(output: str) -> str:
    match = re.search(r"shown only now:\n\n +(\S{43})\n", output)
    assert match, output
    return hash_secret(match[1])


def test_new_key_cannot_have_the_name_of_an_invited_user(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    @asynccontextmanager
    async def open_storage_with_user(*_arguments):
        storage = MemoryStorage(FixedClock())
        record = msgspec.json.encode({"walt": make_user("walt", 1)}).decode()
        await storage.put(USERS.kind.build_path("c"), {"record": record}, expected=0)
        yield storage

    assert "Check that no invited user is named Walt" in run("Walt", "--new", "--dry-run")[1]
    monkeypatch.setattr(vault, "open_vault", open_storage_with_user)
    assert "an invited user already has the name 'Walt'" in run("Walt", "--new")[1]
    assert "Walt" not in Path("config.yml").read_text()
    assert run("Ben", "--new")[0] == 0


def test_only_the_selected_key_is_replaced(run: Run) -> None:
    code, output = run("anna", "--offline")
    assert code == 0
    assert "The new API key of Anna, laptop" in output
    assert "accepts the new key instead of the old one once it reloads" in output
    assert " to the other nodes: 203.0.113.1, 203.0.113.2." in output
    second = printed_key(output)
    assert Path("config.yml").read_text() == CONFIG.format(first=FIRST, second=second)
    _, output = run("common.api_key_hash", "--offline")
    assert Path("config.yml").read_text() == CONFIG.format(first=printed_key(output), second=second)


@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (
            (),
            "api-key NAME', where NAME is one of: 'Anna, laptop', common.api_key_hash",
        ),
        (("ben",), "there is no API key for 'ben'"),
        (("anna",), "without overlap, add --offline"),
        (("--end-old",), "Vault is unavailable"),
    ],
)
def test_failure_changes_nothing(run: Run, words: tuple[str, ...], expected_message: str) -> None:
    code, output = run(*words, "--api-key-file=key")
    assert (code, expected_message in output, "--offline" in output) == (1, True, words == ("anna",)), output
    assert Path("config.yml").read_text() == CONFIG.format(first=FIRST, second=SECOND)
    assert [path.name for path in Path().iterdir()] == ["config.yml"]


def test_key_is_added_for_a_colleague_or_after_the_last_key_is_lost(run: Run) -> None:
    _, output = run("Ben, phone", "--new")
    added = yaml.safe_load(Path("config.yml").read_text())["common"]["api_keys"][-1]
    assert added == {"hash": printed_key(output), "purpose": "Ben, phone"}
    previous_config = Path("config.yml").read_text()
    assert "ben, phone already has an API key: omit --new to rotate it" in run("ben, phone", "--new")[1]
    Path("config.yml").write_text(previous_config.replace("Anna, laptop", "Ben, phone"))
    assert (
        "has 2 keys with the same 'purpose' field, 'Ben, phone': give each a different purpose" in run("Ben, phone")[1]
    )
    text = CONFIG.format(first=FIRST, second=SECOND).replace("  api_key_hash", "  # ")
    Path("config.yml").write_text(text.replace("laptop", "laptop\n      read_only: true"))
    _, output = run()
    assert yaml.safe_load(Path("config.yml").read_text())["common"]["api_keys"][-1] == {
        "hash": printed_key(output),
        "purpose": "me@example.com",
    }


def test_a_new_key_can_be_read_only_from_the_start(run: Run) -> None:
    _, output = run("auditor", "--new", "--read-only")
    new_entry = yaml.safe_load(Path("config.yml").read_text())["common"]["api_keys"][-1]
    assert (new_entry["purpose"], new_entry["read_only"]) == ("auditor", True)
    assert printed_key(output)


@pytest.mark.parametrize(
    ("words", "expected_code", "expected_message"),
    [
        (("anna", "--dry-run"), 0, "Would replace the API key of Anna, laptop"),
        (("ben", "--new", "--dry-run"), 0, "Would create an admin API key for ben"),
        (("anna", "--end-old"), 1, "takes no PURPOSE"),
        (("anna", "--read-only", "--offline"), 1, "--read-only needs --new"),
    ],
)
def test_dry_runs_and_flags_that_would_be_ignored_change_nothing(run, words, expected_code, expected_message):
    code, output = run(*words)
    assert (code, expected_message in output) == (expected_code, True), output
    assert Path("config.yml").read_text() == CONFIG.format(first=FIRST, second=SECOND)
