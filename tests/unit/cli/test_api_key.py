"""`api-key` without a server: which key it replaces, and what it does when storage can't be reached."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from acme_manager.cli import api_key
from acme_manager.domain.token import hash_secret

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
        code = api_key.main([*words, f"-config-path={tmp_path}/config.yml"])
        said = capsys.readouterr()
        return code, said.out + said.err

    return run


def shown(said: str) -> str:
    found = re.search(r"shown only now:\n\n +(\S{43})\n", said)
    assert found, said
    return hash_secret(found[1])


def test_the_key_that_is_meant_is_replaced_and_nothing_else(run: Run) -> None:
    code, said = run("anna", "-offline")
    assert code == 0
    assert "The new API key of Anna, laptop" in said
    assert "accepts the new key instead of the old one once it reloads" in said
    assert " to the other nodes: 203.0.113.1, 203.0.113.2." in said
    second = shown(said)
    assert Path("config.yml").read_text() == CONFIG.format(first=FIRST, second=second)
    _, said = run("common.api_key_hash", "-offline")
    assert Path("config.yml").read_text() == CONFIG.format(first=shown(said), second=second)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (
            (),
            "api-key NAME', where NAME is one of: 'Anna, laptop', common.api_key_hash",
        ),
        (("ben",), "there is no API key for 'ben'"),
        (("anna",), "without overlap, add -offline"),
        (("-end-old",), "Vault is unavailable"),
    ],
)
def test_whatever_fails_changes_nothing(run: Run, words: tuple[str, ...], told: str) -> None:
    code, said = run(*words, "-api-key-file=key")
    assert (code, told in said, "-offline" in said) == (1, True, words == ("anna",)), said
    assert Path("config.yml").read_text() == CONFIG.format(first=FIRST, second=SECOND)
    assert [path.name for path in Path().iterdir()] == ["config.yml"]


def test_a_colleague_gets_a_key_and_so_does_who_has_lost_the_last_one(run: Run) -> None:
    _, said = run("Ben, phone", "-new")
    added = yaml.safe_load(Path("config.yml").read_text())["common"]["api_keys"][-1]
    assert added == {"hash": shown(said), "purpose": "Ben, phone"}
    known = Path("config.yml").read_text()
    assert "ben, phone already has an API key: omit -new to rotate it" in run("ben, phone", "-new")[1]
    Path("config.yml").write_text(known.replace("Anna, laptop", "Ben, phone"))
    assert (
        "has 2 keys with the same 'purpose' field, 'Ben, phone': give each a different purpose" in run("Ben, phone")[1]
    )
    text = CONFIG.format(first=FIRST, second=SECOND).replace("  api_key_hash", "  # ")
    Path("config.yml").write_text(text.replace("laptop", "laptop\n      read_only: true"))
    _, said = run()
    assert yaml.safe_load(Path("config.yml").read_text())["common"]["api_keys"][-1] == {
        "hash": shown(said),
        "purpose": "me@example.com",
    }
