"""Tests the local account files, which use the layout of the Go original."""

from __future__ import annotations

import json
import stat
from pathlib import Path

import pytest

from acme_manager.server.issuance.account_store import (
    AccountRegistration,
    CaAccountRecord,
    LocalAccountFiles,
    generate_account_key,
)

FROM_GO = """{
\t"email": "ops@example.org",
\t"registration": {
\t\t"body": {
\t\t\t"status": "valid",
\t\t\t"contact": [
\t\t\t\t"mailto:ops@example.org"
\t\t\t],
\t\t\t"orders": "https://ca.test/orders/1"
\t\t},
\t\t"uri": "https://ca.test/account/1"
\t}
}"""


REGISTERED = AccountRegistration(
    "ops@example.org", "https://ca.test/account/1", json.loads(FROM_GO)["registration"]["body"]
)


def _mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_go_original_account_files_round_trip(tmp_path: Path) -> None:
    go_folder = tmp_path / "there"
    other = tmp_path / "accounts" / "ca"
    go_folder.mkdir()
    key = generate_account_key()
    (go_folder / "private_key.pem").write_text(key)
    (go_folder / "account.json").write_text(FROM_GO)
    account = LocalAccountFiles(go_folder).load_account()
    assert account == CaAccountRecord(key=key, registration=REGISTERED)
    LocalAccountFiles(other).save_account(account)
    assert (other / "account.json").read_text() == FROM_GO
    assert (other / "private_key.pem").read_text() == key
    assert [_mode(path) for path in (other, other / "account.json", other / "private_key.pem")] == [0o700, 0o600, 0o600]
    assert len(list(other.iterdir())) == 2


@pytest.mark.parametrize(
    "text", ["", "{", "[]", "7", '{"email": 7}', '{"registration": null}', '{"registration": {"uri": 5}}', "\xff"]
)
def test_invalid_account_file_is_ignored(tmp_path: Path, text: str) -> None:
    (tmp_path / "private_key.pem").write_text(generate_account_key())
    (tmp_path / "account.json").write_text(text, encoding="latin-1")
    account = LocalAccountFiles(tmp_path).load_account()
    assert account is not None
    assert account.registration is None


@pytest.mark.parametrize("text", ["precious", "pr\xe9cieux", ""])
def test_invalid_key_file_is_reported_and_never_overwritten(tmp_path: Path, text: str) -> None:
    (tmp_path / "private_key.pem").write_text(text, encoding="latin-1")
    with pytest.raises(ValueError, match=r"private_key\.pem is not a usable private key .*: restore the file"):
        LocalAccountFiles(tmp_path).load_account()
    with pytest.raises(ValueError, match=r"private_key\.pem is not a usable private key .*: restore the file"):
        LocalAccountFiles(tmp_path).save_account(CaAccountRecord(key=generate_account_key()))
    assert (tmp_path / "private_key.pem").read_text(encoding="latin-1") == text


def test_a_rolled_over_key_takes_the_place_of_the_old_one(tmp_path: Path) -> None:
    files = LocalAccountFiles(tmp_path)
    old = generate_account_key()
    new = generate_account_key()
    files.save_account(CaAccountRecord(key=old, registration=REGISTERED))
    files.save_account(CaAccountRecord(key=new, registration=REGISTERED))
    assert files.load_account() == CaAccountRecord(key=new, registration=REGISTERED)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["account.json", "private_key.pem"]


def test_another_account_in_the_folder_is_renamed_and_not_overwritten(tmp_path: Path) -> None:
    files = LocalAccountFiles(tmp_path)
    old_key = generate_account_key()
    new_key = generate_account_key()
    files.save_account(CaAccountRecord(key=old_key, registration=REGISTERED))
    files.save_account(CaAccountRecord(key=new_key))
    assert files.load_account() == CaAccountRecord(key=new_key)
    (renamed_key,) = tmp_path.glob("private_key.?*.pem")
    assert renamed_key.read_text() == old_key
    assert len(list(tmp_path.glob("account.?*.json"))) == 1


def test_delete_removes_both_files_and_is_idempotent(tmp_path: Path) -> None:
    files = LocalAccountFiles(tmp_path)
    files.save_account(CaAccountRecord(key=generate_account_key(), registration=REGISTERED))
    files.delete_files()
    files.delete_files()
    assert list(tmp_path.iterdir()) == []
