from __future__ import annotations

import errno
import hashlib
import io
import os
import tempfile
from pathlib import Path

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.sandbox import program as programs
from acme_manager.common.sandbox.program import ExternalProgram, ProgramRefused
from acme_manager.common.sandbox.run import run_sandboxed_program
from tests.unit.common.sandbox.programs import nothing_left, script

ELF_OF_A_MAINFRAME = b"\x7fELF\x02\x02\x01" + bytes(9) + b"\x00\x02\x00\x16" + bytes(44)  # elf(5): S/390


async def refusal(program: ExternalProgram) -> str:
    with nothing_left(), pytest.raises(ProgramRefused) as caught:
        await run_sandboxed_program(program, [], env={})
    return str(caught.value)


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (ELF_OF_A_MAINFRAME, "is built for a different CPU architecture"),
        (b"echo this would run in a shell\n", "is neither a Linux executable nor a script"),
        (b"#!/bin/sh\r\necho\r\n", "has Windows line endings"),
        (b"#!/opt/none/bin/python3\n", "names the interpreter '/opt/none/bin/python3', which is missing"),
        (b"#!\n", "names the interpreter ''"),
        (b"", "is empty"),
    ],
)
async def test_files_that_the_kernel_cannot_execute_are_detected(tmp_path: Path, content: bytes, words: str) -> None:
    path = tmp_path / "plugin"
    path.write_bytes(content)
    path.chmod(0o755)
    assert words in await refusal(ExternalProgram(path=path))


async def test_non_regular_file_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo", 0o777)
    (tmp_path / "link").symlink_to("nowhere")
    (tmp_path / "plain").write_text("#!/bin/sh\n")
    assert "is not a regular file" in await refusal(ExternalProgram(path=tmp_path / "fifo"))
    assert "is not a regular file" in await refusal(ExternalProgram(path=tmp_path))
    assert "can't be run: No such file or directory" in await refusal(ExternalProgram(path=tmp_path / "link"))
    assert "is not executable (chmod +x)" in await refusal(ExternalProgram(path=tmp_path / "plain"))


async def test_a_huge_file_is_refused_unread(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    huge = script(tmp_path / "huge", "")
    with huge.path.open("r+b") as file:
        file.truncate(600 << 20)
    assert "is larger than 512 MiB" in await refusal(huge)
    monkeypatch.setattr(programs, "_MAX_PROGRAM_BYTES", 10)
    # As if it had been small a moment ago.
    monkeypatch.setattr(programs, "open_executable_file", lambda path: path.open("rb"))
    assert "is larger than 0 MiB" in await refusal(script(tmp_path / "growing", "true"))


async def test_a_file_that_was_swapped_since_the_check_is_refused(tmp_path: Path) -> None:
    program = script(tmp_path / "plugin", "echo good")
    script(tmp_path / "plugin", "echo bad")
    message = await refusal(program)
    assert "does not match its checksum" in message
    assert str(program.checksum) in message


async def test_hashed_content_runs_even_if_the_file_is_swapped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = script(tmp_path / "plugin", "echo good")
    copy = programs._copy_and_hash_program

    def copy_then_swap(program: ExternalProgram, target: Path) -> str:
        checksum = copy(program, target)
        script(tmp_path / "other", "echo bad").path.replace(program.path)
        return checksum

    monkeypatch.setattr(programs, "_copy_and_hash_program", copy_then_swap)
    assert (await run_sandboxed_program(program, [], env={})).stdout == b"good\n"
    assert b"bad" in program.path.read_bytes()


async def test_a_file_swapped_while_it_is_hashed_has_neither_checksum(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size = 2 * io.DEFAULT_BUFFER_SIZE  # the first read must not buffer the whole file
    program = script(tmp_path / "plugin", "echo good\n" + "#" * size)
    monkeypatch.setattr(programs, "_COPY_CHUNK_BYTES", 16)
    see = programs._validate_executable_header

    def see_then_write(path: Path, head: bytes) -> None:
        see(path, head)
        script(path, "echo evil\n" + "%" * size)  # in place: the descriptor that is being read sees it

    monkeypatch.setattr(programs, "_validate_executable_header", see_then_write)
    assert "does not match its checksum" in await refusal(program)


async def test_a_checksum_may_be_written_in_capitals_or_left_out(tmp_path: Path) -> None:
    program = script(tmp_path / "plugin", "true")
    assert program.checksum == hashlib.sha256(program.path.read_bytes()).hexdigest()
    for checksum in (program.checksum.upper(), None):
        assert (await run_sandboxed_program(replace(program, checksum=checksum), [], env={})).returncode == 0


async def test_a_folder_may_forbid_programs_that_have_an_interpreter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @attrs.frozen
    class Mount:
        f_flag: int = os.ST_NOEXEC

    program = script(tmp_path / "plugin", "true")
    monkeypatch.setattr(os, "statvfs", lambda _path: Mount())
    assert "mounted noexec; set TMPDIR" in await refusal(program)
    assert (await run_sandboxed_program(replace(program, interpreter=("sh",)), [], env={})).returncode == 0


async def test_a_folder_for_programs_that_is_full_or_missing_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def copy(_program: ExternalProgram, _target: Path) -> str:
        raise OSError(errno.ENOSPC, "No space left on device")

    program = script(tmp_path / "plugin", "true")
    monkeypatch.setattr(programs, "_copy_and_hash_program", copy)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    assert f"No space left on device: free up space in {tmp_path}" in await refusal(program)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert f"No such file or directory: '{tmp_path}/missing/" in await refusal(program)


async def test_unknown_user_is_reported(tmp_path: Path) -> None:
    program = replace(script(tmp_path / "plugin", "true"), user="no-such-user-here")
    assert "can't be run as user 'no-such-user-here': there is no such user" in await refusal(program)
