from __future__ import annotations

import errno
import os
import subprocess
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from stat import S_ISDIR
from tempfile import gettempdir

import pytest
from pyrage import x25519

from acme_manager.admin_cli.local_io.files import write_file
from acme_manager.admin_cli.messages.errors import CliError
from acme_manager.agent.files.folders import write_text_durably
from acme_manager.common.config import dotenv
from acme_manager.common.config.document import read_yaml_document
from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.util.files import (
    MemoryFiles,
    describe_read_error,
    get_user_name,
    open_for_atomic_replace,
    read_single_value_file,
    write_text_atomically,
)
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.server.issuance.account_store import LocalAccountFiles
from acme_manager.server.services.backup.encryption import parse_private_keys


def write_with_cli(path: Path, text: str) -> None:
    write_file(path, text.encode(), private=True)


def test_a_file_is_replaced_once_its_new_content_is_on_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = tmp_path / "file"
    synced = []
    file.write_text("old")
    monkeypatch.setattr(os, "fsync", lambda number: synced.append((os.fstat(number).st_size, file.read_text())))
    write_text_atomically(file, "whole")
    assert synced == [(5, "old"), (tmp_path.stat().st_size, "whole")]  # the file, then its folder
    assert (file.read_text(), file.stat().st_mode & 0o777) == ("whole", 0o600)


@pytest.mark.parametrize("write", [write_text_atomically, write_text_durably, write_with_cli])
def test_every_program_leaves_only_the_old_file_on_a_full_disk(tmp_path, monkeypatch, write):
    def fail(_descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    file = tmp_path / "file"
    write(file, "old")
    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises((OSError, CliError), match="No space left"):
        write(file, "new")
    assert {path: path.read_text() for path in tmp_path.iterdir()} == {file: "old"}


@pytest.mark.parametrize("function_name", ["open", "fsync"])
def test_write_succeeds_if_the_folder_can_not_be_flushed(tmp_path, monkeypatch, function_name):
    original = getattr(os, function_name)
    refused = []

    def refuse_folders(target, *arguments, **options):
        if S_ISDIR(os.fstat(target).st_mode) if isinstance(target, int) else target == tmp_path:
            refused.append(target)
            raise OSError(errno.EACCES, "Permission denied")
        return original(target, *arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, function_name, refuse_folders)
        write_text_atomically(tmp_path / "file", "new")
    assert refused
    assert (tmp_path / "file").read_text() == "new"


def test_failed_write_keeps_old_content_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_text("old")
    with suppress(OSError), open_for_atomic_replace(file) as new:
        new.write(b"half")
        raise OSError("the disk is full")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


def test_disk_full_error_names_the_path(tmp_path: Path) -> None:
    for path, place in ((tmp_path / "file", tmp_path / "file"), (Path("/dev/null"), gettempdir())):
        with pytest.raises(OSError, match=f"'{place}'$"), open_for_atomic_replace(path):
            raise OSError(errno.ENOSPC, "No space left on device")
    with pytest.raises(OSError, match=r"'/dev/full'$"):
        write_text_atomically(Path("/dev/full"), "whole")


def test_missing_folder_error_names_the_requested_path(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError) as refused, open_for_atomic_replace(file := tmp_path / "gone" / "file"):
        pass
    assert refused.value.filename == str(file)


def test_a_link_stays_and_the_file_that_it_leads_to_is_replaced(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    link = tmp_path / "link"
    new = tmp_path / "new"
    disk.mkdir()
    (disk / "file").write_text("old")
    link.symlink_to(disk / "file")
    new.symlink_to(Path("disk") / "another")  # which is not there yet
    for path in (link, new):
        write_text_atomically(path, "whole")
        assert path.is_symlink()
    assert {path.name: path.read_text() for path in disk.iterdir()} == {"file": "whole", "another": "whole"}


def test_pipe_is_kept_and_receives_only_complete_content(tmp_path: Path) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with pytest.raises(OSError, match="no process is reading from this pipe"):
        write_text_atomically(pipe, "whole")
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    with suppress(ValueError), open_for_atomic_replace(pipe) as new:
        new.write(b"half")
        raise ValueError
    write_text_atomically(pipe, "whole")
    assert os.read(reader, 100) == b"whole"
    os.close(reader)
    assert pipe.is_fifo()


def test_open_file_descriptor_is_written_in_place(tmp_path: Path) -> None:
    with (tmp_path / "output").open("w") as output:
        output.write("before, ")
        output.flush()
        write_text_atomically(Path(f"/dev/fd/{output.fileno()}"), "after")
        assert os.fstat(output.fileno()).st_ino == (tmp_path / "output").stat().st_ino
    assert (tmp_path / "output").read_text() == "before, after"


@pytest.mark.parametrize("saved", [b"s3cret", b"s3cret\n", b"\xef\xbb\xbfs3cret\r\n"])
def test_a_value_is_read_without_what_editors_add(tmp_path: Path, saved: bytes) -> None:
    (tmp_path / "secret").write_bytes(saved)
    assert read_single_value_file(tmp_path / "secret") == "s3cret"


def _account(path: Path) -> object:
    return LocalAccountFiles(path.rename(path.with_name("private_key.pem")).parent).load_account()


AGE = x25519.Identity.generate()
READERS: dict[str, tuple[Callable[[Path], object], str]] = {
    "YAML": (lambda path: read_yaml_document(path, "config-path").content, "a: Jürgen\nb: |\n  s3cret\n"),
    "variables": (dotenv.read_dotenv, "# für DNS\nA=1\nexport B='ü'\n"),
    "value": (read_single_value_file, "s3cret\nof two lines\n"),
    "storage secret": (lambda path: StorageSecret.read(path.read_bytes()), f"{b64encode(bytes(32)).decode()}\n"),
    "backup key": (lambda path: str(parse_private_keys(path.read_bytes())[0]), f"# Jürgen\n{AGE}\n"),
    "account": (_account, key_to_pem(generate_private_key(KeyType.EC256))),
}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("kind", READERS)
def test_files_are_read_as_windows_saves_them(tmp_path: Path, kind: str, encoding: str) -> None:
    read, text = READERS[kind]
    (tmp_path / "file").write_text(text, encoding="utf-8", newline="\n")
    clean = read(tmp_path / "file")
    (tmp_path / "file").write_text(text, encoding=encoding, newline="\r\n")
    assert clean
    assert read(tmp_path / "file") == clean


def test_permission_error_has_working_fix_command(tmp_path: Path) -> None:
    (file := tmp_path / "a file").touch(0o200)
    refused = PermissionError(errno.EACCES, "Permission denied", str(file))
    command = describe_read_error(refused).partition(" need its group: ")[2]
    subprocess.run(["sh", "-ec", command], check=True)
    assert file.stat().st_mode & 0o777 == 0o240
    refused.filename = str(tmp_path / "missing")
    assert describe_read_error(refused) == f"can't be read by {get_user_name(os.geteuid())}: Permission denied"


def test_read_errors_do_not_quote_the_value(tmp_path: Path) -> None:
    (tmp_path / "secret").write_bytes(b"s3cret\xe4")
    with pytest.raises(ValueError, match=r"^it is not a text file in UTF-8$"):
        read_single_value_file(tmp_path / "secret")
    (tmp_path / "secret").write_bytes(b"s3cret" * 20_000)
    with pytest.raises(ValueError, match=r"^it is larger than 64 KiB$"):
        read_single_value_file(tmp_path / "secret")
    with pytest.raises(ValueError, match=r"^No such file or directory$"):
        read_single_value_file(tmp_path / "gone")


def test_memory_files_work_on_a_python_without_memfd_create(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with MemoryFiles() as memory_files:
        path = Path(memory_files.create_file(b"secret"))
        assert path.read_bytes() == b"secret"
        assert str(path.readlink()).startswith("/memfd:")
        assert not os.get_inheritable(memory_files.descriptors[0])
