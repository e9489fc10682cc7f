from __future__ import annotations

import gc
import os
import pwd
import shutil
import socket
import tempfile
from pathlib import Path
from time import perf_counter

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.sandbox import run as running
from acme_manager.common.sandbox.program import ExternalProgram, ProgramRefused
from acme_manager.common.sandbox.run import ProgramOutputTooLarge, run_sandboxed_program
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.unit.common.sandbox.programs import PYTHON, nothing_left, runs, script

SOON = 60.0  # seconds, on a busy machine; no program here ends by itself before


async def test_arguments_and_input_arrive_and_output_and_exit_code_come_back(tmp_path: Path) -> None:
    program = script(tmp_path / "plugin", 'echo "$@"; cat; echo oops >&2; exit 3')
    done = await run_sandboxed_program(program, ["a b", "", "*"], env={}, stdin=b"input")
    assert (done.returncode, done.stdout, done.stderr) == (3, b"a b  *\ninput", b"oops\n")


async def test_environment_has_only_path_lang_and_configured_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VAULT_TOKEN", "planted")
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    monkeypatch.setenv("LANG", "de_DE.UTF-8")
    body = "import sys; sys.stdout.buffer.write(open('/proc/self/environ', 'rb').read())"
    done = await run_sandboxed_program(script(tmp_path / "p", body, PYTHON), [], env={"TOKEN": "geheim", "EMPTY": ""})
    assert sorted(done.stdout.split(b"\0")) == [
        b"", b"EMPTY=", b"LANG=de_DE.UTF-8", b"PATH=/usr/bin:/bin", b"TOKEN=geheim",
    ]  # fmt: skip


async def test_program_inherits_no_descriptor(tmp_path: Path) -> None:
    ours = [socket.socketpair() for _ in range(20)]
    for pair in ours:
        for end in pair:
            os.set_inheritable(end.fileno(), True)
    done = await run_sandboxed_program(
        script(tmp_path / "p", "ls -l /proc/$$/fd | grep -c '[0-9] ->'; ls /proc/$$/fd"), [], env={}
    )
    for pair in ours:
        for end in pair:
            end.close()
    descriptors = done.stdout.split()[1:]
    assert set(descriptors) - {b"10"} == {b"0", b"1", b"2"}  # dash reads its script from 10


async def test_program_runs_in_an_empty_temporary_folder(tmp_path: Path) -> None:
    body = 'pwd; ls -A | wc -l; umask; mkdir -p deep/er; echo x > deep/er/file; chmod 0 deep; echo "$0"'
    with nothing_left():
        done = await run_sandboxed_program(script(tmp_path / "work", body), [], env={})
    folder, files, mask, name = done.stdout.decode().split()
    assert (files, mask, Path(name).name) == ("0", "0077", "work")
    assert Path(folder).parent.parent == Path(tempfile.gettempdir())
    assert not await trio.Path(folder).exists()


async def test_program_copy_is_unreadable_for_other_users(tmp_path: Path) -> None:
    body = 'stat -c %a "$0" "$(dirname "$0")"'
    assert (await run_sandboxed_program(script(tmp_path / "p", body), [], env={})).stdout.split() == [b"500", b"700"]


async def test_resource_limits_apply_and_no_core_is_dumped(tmp_path: Path) -> None:
    program = script(tmp_path / "p", "ulimit -n; ulimit -c; ulimit -H -f")
    done = await run_sandboxed_program(replace(program, limits={"nofile": 37, "fsize": 512}), [], env={})
    assert done.stdout.split() == [b"37", b"0", b"1"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may become somebody else")
async def test_program_runs_as_another_user_with_only_that_users_groups(tmp_path: Path) -> None:
    program = replace(
        script(tmp_path / "p", 'id -u; id -g; id -G; touch file && echo wrote; cat "$0" >/dev/null && stat -c %a "$0"'),
        user="nobody",
    )
    account = pwd.getpwnam("nobody")
    with nothing_left():
        done = await run_sandboxed_program(program, [], env={})
    groups = " ".join(map(str, os.getgrouplist("nobody", account.pw_gid)))
    assert done.stdout.decode().splitlines() == [str(account.pw_uid), str(account.pw_gid), groups, "wrote", "550"]


async def test_switching_user_without_permission_gives_a_clear_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def denied(*_: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "chown", denied)
    other = "root" if os.geteuid() else "nobody"
    program = replace(script(tmp_path / "p", "true"), user=other)
    with (
        nothing_left(),
        pytest.raises(ProgramRefused, match=f"can't be run as user '{other}': Operation not permitted"),
    ):
        await run_sandboxed_program(program, [], env={})


async def test_ten_thousand_output_lines_are_handled(tmp_path: Path) -> None:
    done = await run_sandboxed_program(script(tmp_path / "p", "seq 10000; seq 10000 >&2"), [], env={})
    assert done.stdout.count(b"\n") == 10_000
    assert len(done.stderr) == 8192
    assert done.stderr.endswith(b"10000\n")


async def test_endless_stdout_terminates_the_program(tmp_path: Path) -> None:
    with (
        nothing_left(),
        trio.fail_after(WAIT_TIMEOUT_SECONDS),
        pytest.raises(ProgramOutputTooLarge, match="more than 4096 bytes"),
    ):
        await run_sandboxed_program(script(tmp_path / "p", "exec yes"), [], env={}, output_limit=4096)


@pytest.mark.exhaustive
async def test_endless_stderr_is_bounded_until_the_timeout(tmp_path: Path) -> None:
    with nothing_left(), trio.move_on_after(0.3) as scope:
        await run_sandboxed_program(script(tmp_path / "p", "exec yes >&2"), [], env={})
    assert scope.cancelled_caught


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "body",
    [
        "exec sleep 100",
        "trap '' TERM; sleep 100; sleep 100",  # ignores SIGTERM
        "exec <&-; sleep 100",  # closes its input
        "exec <&- >&- 2>&-; sleep 100",  # closes everything
        "kill -STOP $$",
        "sleep 100 & sleep 100 & wait",
    ],
)
async def test_hanging_program_is_killed_with_its_children(tmp_path: Path, body: str) -> None:
    program, mark = script(tmp_path / "p", body), f"MARK={tmp_path}"
    began = perf_counter()
    with nothing_left(), trio.move_on_after(0.2) as scope:
        await run_sandboxed_program(program, [], env={"MARK": str(tmp_path)}, grace_seconds=0.2)
    assert scope.cancelled_caught
    assert perf_counter() - began < SOON
    assert runs(mark) == []


DOUBLE_FORK = """
import os, time
if os.fork() == 0:
    os.setsid()
    if os.fork() == 0:
        os.setsid()
        time.sleep(100)
    os._exit(0)
os.wait()
print("done")
"""
FORK_CHAIN = """
import os, signal, time
if os.fork():
    print("done", flush=True)
    os._exit(0)
if LEAVE:
    os.setsid()
while True:
    if os.fork():
        os._exit(0)
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("body", "first"),
    [
        ("sleep 100 & sleep 100 & echo done", "#!/bin/sh"),  # they hold the pipes
        ("setsid sleep 100 & echo done; wait $(jobs -p) & exit", "#!/bin/sh"),
        ("(setsid sh -c 'setsid sleep 100 & setsid sleep 100' &); sleep 0.05; echo done", "#!/bin/sh"),
        (DOUBLE_FORK, PYTHON),
        (FORK_CHAIN.replace("LEAVE", "False"), PYTHON),
        (FORK_CHAIN.replace("LEAVE", "True"), PYTHON),
    ],
)
async def test_leftover_processes_are_killed_without_delay(tmp_path: Path, body: str, first: str) -> None:
    program = script(tmp_path / "p", body, first)
    began = perf_counter()
    with nothing_left():
        done = await run_sandboxed_program(program, [], env={"MARK": str(tmp_path)})
    assert done.stdout == b"done\n"
    assert perf_counter() - began < SOON
    assert runs(f"MARK={tmp_path}") == []


async def test_unread_input_is_harmless(tmp_path: Path) -> None:
    with nothing_left():
        done = await run_sandboxed_program(script(tmp_path / "p", "exit 0"), [], env={}, stdin=b"x" * 1_000_000)
    assert done.returncode == 0


@pytest.mark.exhaustive
async def test_a_run_that_is_cancelled_at_any_moment_leaves_nothing(tmp_path: Path) -> None:
    program = script(tmp_path / "p", "(setsid sleep 100 &) ; sleep 0.01; echo done")
    took = 0.0
    for step in range(25):
        with nothing_left():
            began = perf_counter()
            with trio.move_on_after(step * 0.001):
                await run_sandboxed_program(program, [], env={"MARK": str(tmp_path)}, grace_seconds=0.1)
            took = max(took, perf_counter() - began)
        assert runs(f"MARK={tmp_path}") == []
    assert took < SOON


@pytest.mark.exhaustive
@pytest.mark.parametrize("rounds", [2, pytest.param(10, marks=pytest.mark.long)])
async def test_many_runs_leave_no_descriptor_no_process_and_no_folder(rounds: int) -> None:
    program = ExternalProgram(path=Path("/bin/true"))
    await run_sandboxed_program(program, [], env={})
    gc.disable()  # descriptors that only the garbage collector would close count as leaked
    try:
        with nothing_left():
            for _ in range(rounds):
                async with trio.open_nursery() as nursery:
                    for _ in range(20):
                        nursery.start_soon(lambda: run_sandboxed_program(program, [], env={}))
    finally:
        gc.enable()


@pytest.mark.exhaustive
async def test_programs_run_concurrently(tmp_path: Path) -> None:
    (tmp_path / "here").mkdir()
    program = script(tmp_path / "p", 'touch "$HERE/$$"; until set -- "$HERE"/*; [ $# = 20 ]; do sleep 0.1; done')

    async def run_program() -> None:
        completed = await run_sandboxed_program(program, [], env={"HERE": str(tmp_path / "here")})
        assert completed.returncode == 0, completed.stderr

    with trio.fail_after(60):  # each waits for all the others
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(run_program)


async def test_interpreter_can_be_set_for_a_script_without_a_shebang(tmp_path: Path) -> None:
    path = tmp_path / "plugin"
    path.write_text('echo "$1"')
    path.chmod(0o755)
    program = replace(script(tmp_path / "p", ""), path=path, checksum=None, interpreter=("/bin/sh",))
    assert (await run_sandboxed_program(program, ["hello"], env={})).stdout == b"hello\n"


async def test_missing_prlimit_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = script(tmp_path / "p", "true")
    monkeypatch.setattr(shutil, "which", lambda _name: None)
    assert "util-linux" in running.describe_missing_sandbox_requirement()
    with nothing_left(), pytest.raises(ProgramRefused, match="prlimit, which is missing"):
        await run_sandboxed_program(program, [], env={})
