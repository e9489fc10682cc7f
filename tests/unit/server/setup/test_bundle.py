"""The bundle that an existing node sends to a joining node."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.server.setup.other_node import NodeConfigBundle


def places(folder: Path) -> ServerInstallationPaths:
    folder.mkdir()
    return ServerInstallationPaths.from_flags(str(folder / "config.yml"), ".env")


def test_join_code_decrypts_only_its_own_bundle_and_tolerates_formatting() -> None:
    code, other = InvitationCode.generate(), InvitationCode.generate()
    sealed = code.encrypt(b"secret")
    typed = InvitationCode.parse(f"  {code.text.upper().replace('-', ' ').replace('O', '0')}\n")
    assert typed == code
    assert typed.id == code.id != other.id
    assert typed.decrypt(sealed) == b"secret"
    assert "secret" not in sealed
    for invalid in (other.encrypt(b"secret"), sealed[:-8], "ä", ""):
        with pytest.raises(InvalidRequest, match="can't be decrypted with this code"):
            code.decrypt(invalid)
    for invalid in ("", "abcd", code.text + "a", code.text[:-1] + "9"):
        with pytest.raises(InvalidRequest, match="24 letters and digits"):
            InvitationCode.parse(invalid)


def test_files_referenced_by_the_config_are_included(tmp_path: Path) -> None:
    old, new = places(tmp_path / "old"), places(tmp_path / "new")
    for name in ("storage.secret", "tsig.key", "server.key"):
        (old.config_dir / name).write_text(name)
    old.config.write_text(
        f"storage:\n  secret_file: {old.config_dir}/storage.secret  # keep it\n  other: /etc/hostname\n"
    )
    old.env.write_text(f"RFC2136_TSIG_FILE='{old.config_dir}/tsig.key'\n")
    bundle = NodeConfigBundle.from_installation(old)
    assert set(bundle.others) == {"storage.secret", "tsig.key"}

    assert set(bundle.write_files(new)) == {
        new.config,
        new.env,
        new.config_dir / "storage.secret",
        new.config_dir / "tsig.key",
    }
    assert new.config.read_text() == old.config.read_text().replace("/old/", "/new/")
    assert new.env.read_text() == f"RFC2136_TSIG_FILE='{new.config_dir}/tsig.key'\n"
    assert {path.stat().st_mode & 0o777 for path in new.config_dir.iterdir()} <= {0o600, 0o640}


def test_existing_file_is_never_overwritten(tmp_path: Path) -> None:
    old, new = places(tmp_path / "old"), places(tmp_path / "new")
    old.config.write_text(f"a: {old.config_dir}/storage.secret")
    (old.config_dir / "storage.secret").write_text("theirs")
    (new.config_dir / "storage.secret").write_text("ours")
    with pytest.raises(Conflict, match=r"new/storage\.secret would be overwritten"):
        NodeConfigBundle.from_installation(old).write_files(new)
    assert [path.name for path in new.config_dir.iterdir()] == ["storage.secret"]
    with pytest.raises(InvalidRequest, match="outside the configuration directory"):
        NodeConfigBundle(folder="/", config=b"", env=b"", others={"../x": b""}).write_files(new)
