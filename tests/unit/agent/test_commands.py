"""Commands: no shell unless asked for, a limit of time for all that they start, and no token of ours."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.agent.commands import CHANGED_ENV_VAR, HookCommand, run_hook_command
from acme_manager.util.concurrency import run_in_background
from tests.parts.mounts import MOUNTS

ENVIRON = {"PATH": "/usr/bin:/bin", "ACME_MANAGER_TOKEN": "secret"}


async def run(text: str, *, patience: float = 30.0, shell: bool = False) -> str:
    return await run_hook_command(HookCommand(text=text, timeout=patience, shell=shell), ["one", "two"], ENVIRON)


async def test_arguments_are_split_as_a_shell_does_but_no_shell_reads_them(tmp_path: Path) -> None:
    target = tmp_path / "a b; touch $HOME"
    assert await run(f"touch {shlex.quote(str(target))}") == ""
    assert target.exists()


async def test_a_shell_reads_them_when_asked_to(tmp_path: Path) -> None:
    assert await run(f"echo x | cat > {tmp_path}/x", shell=True) == ""
    assert (tmp_path / "x").read_text() == "x\n"


async def test_it_learns_what_has_changed_and_not_our_token(tmp_path: Path) -> None:
    assert await run(f"env > {tmp_path}/env", shell=True) == ""
    text = (tmp_path / "env").read_text()
    assert f"{CHANGED_ENV_VAR}=one\ntwo\n" in text
    assert "secret" not in text


async def test_programs_for_root_and_those_of_people_are_found_although_cron_has_no_path_to_them() -> None:
    assert "/usr/local/bin" in (await run("sh -c 'echo $PATH; exit 1'")).split(":")
    assert await run("nologin") == "'nologin' exited with code 1: This account is currently not available."


async def test_what_it_said_is_part_of_the_trouble() -> None:
    assert await run("sh -c 'echo oh no >&2; exit 3'") == "'sh -c echo … ; exit …' exited with code 3: oh no"
    assert "can't be run: there is no program" in await run("/nowhere/program")
    with capture_logs() as logs:
        assert await run("echo password=hunter2") == ""
    assert "hunter2" not in str(logs)  # nobody looks for secrets in the log of what went well


async def test_it_runs_where_no_folder_can_be_written_to(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/nowhere")
    assert await run("sh -c 'echo oh no >&2; exit 3'") == "'sh -c echo … ; exit …' exited with code 3: oh no"


async def test_on_a_full_disk_it_runs_and_says_why_it_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    full = partial(Path(os.devnull).open, "rb")  # nobody can write there either
    monkeypatch.setattr(tempfile, "TemporaryFile", full)
    assert await run("sh -c 'echo reloading && echo done'") == ""
    assert await run("sh -c 'echo oh no >&2; exit 3'") == "'sh -c echo … ; exit …' exited with code 3: oh no"


@MOUNTS
def test_a_failure_says_what_root_may_not_do_here() -> None:
    there = "from tests.unit.agent.test_commands import run; import trio; print(trio.run(run, 'false'))"
    closed = 'mount --bind /etc /etc; mount -o remount,bind,ro /etc; exec setpriv --bounding-set=-setuid "$@"'
    confined = ["unshare", "--mount", "sh", "-ec", closed, "sh", sys.executable, "-c", there]
    said = subprocess.run(confined, capture_output=True, text=True, timeout=60, check=True).stdout
    assert "exited with code 1 (the agent's systemd unit or container doesn't allow" in said
    assert "commands to switch users or write to /etc)" in said


async def test_all_that_it_has_started_ends_with_its_time(
    tmp_path: Path, forward_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "pid"
    sent: list[int] = []
    end = os.killpg
    monkeypatch.setattr(os, "killpg", lambda group, number: sent.append(number) or end(group, number))

    async def let_time_pass() -> None:
        while not (file.exists() and file.read_text()):  # noqa: ASYNC110 another process sets no event of ours
            await trio.sleep(0.01)
        while not sent:  # its time may only begin after the first jump; then it has to end in real time
            forward_clock.jump(1000)
            await trio.sleep(0.01)

    async with run_in_background(let_time_pass):
        said = await run(f"sleep 10000 & echo $! > {file}; wait", patience=1000, shell=True)
    assert said.startswith("'sleep … & echo … ; wait' timed out and was terminated after 1000 s")
    with trio.fail_after(60):
        while _runs(int(file.read_text())):  # noqa: ASYNC110 the same
            await trio.sleep(0.01)


async def test_what_it_leaves_running_does_not_hold_us_up(tmp_path: Path) -> None:
    with trio.fail_after(60):
        assert await run(f"sleep 1000 & echo $! > {tmp_path}/pid", shell=True) == ""
    os.kill(int((tmp_path / "pid").read_text()), 9)


def _runs(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state != "Z"


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("a && b", "'&&'"),
        ("a || b", "'||'"),
        ("a;b", "';'"),
        ("a | b", "'|'"),
        ("a 2>/dev/null", "'>'"),
        ("a <b", "'<'"),
        ("a &", "'&'"),
        ("a $HOME", "'$'"),
        ('a "${HOME}/x"', "'$'"),
        ('a "$(b)"', "'$'"),
        ("a `b`", "'`'"),
        ("a ~/x", "'~'"),
        ("NAME=secret a", "'NAME='"),
        ("a *.pem", "'*'"),
        ("a\nb", "a second line"),
        ("a # b", "'#'"),
    ],
)
def test_what_only_a_shell_understands_is_found(text: str, found: str) -> None:
    assert HookCommand(text=text, timeout=1).first_shell_syntax == found
    assert HookCommand(text=text, timeout=1, shell=True).first_shell_syntax == ""


@pytest.mark.parametrize(
    "text",
    [
        "sh -c 'a && b; c | d > e < f `g` $H * ~ &'",
        'sh -c "a && b; c | d"',
        r"a \$HOME \* \; \~",
        r'a "\$HOME"',
        "a 'it costs $5; or <b>'",
        "a http://x.example/?b=1&c=2#d",
        "a --b=~c d~ e$ f% g=h",
        "env NAME=value a",
        "sed 's/$/x/' a",
        "a \\\n  b\n",
    ],
)
async def test_what_a_program_is_to_get_is_left_to_it(text: str) -> None:
    command = HookCommand(text=text, timeout=1)
    assert command.first_shell_syntax == ""
    assert not command.needs_missing_shell()


async def test_a_pattern_is_for_the_program_unless_a_shell_would_find_files(tmp_path: Path) -> None:
    assert await run(f"touch {tmp_path}/one*.pem") == ""
    assert (tmp_path / "one*.pem").exists()
    refused = await run(f"touch {tmp_path}/two {tmp_path}/*.pem")
    assert refused.startswith("'touch' was not run: the command contains '*', which only a shell understands")
    assert refused.endswith("or put the word in single quotes to pass it literally")
    assert not (tmp_path / "two").exists()


def test_variables_before_a_program_are_not_its_name() -> None:
    assert HookCommand(text="TOKEN='very secret' A=b curl x", timeout=1, shell=True).program == "curl"


@pytest.mark.parametrize(
    ("text", "shell", "label"),
    [
        ("sh -c 'nginx -t && systemctl reload nginx'", False, "sh -c nginx … && systemctl …"),
        ("/bin/bash -ec 'TOKEN=secret curl -u a:secret x|logger'", False, "/bin/bash -ec curl … | logger"),
        ("sh -c 'mysql -p \"a; secret\" <<END\\nuse a; secret\\nEND'", False, "sh -c mysql …"),
        ("nginx -t && systemctl reload nginx", True, "nginx … && systemctl …"),
        ("systemctl reload nginx", True, "systemctl"),
        ("curl -c secret x", False, "curl"),
        ("true", False, "true"),
    ],
)
def test_label_names_the_programs_of_a_shell_script_but_no_arguments(text: str, shell: bool, label: str) -> None:
    assert HookCommand(text=text, timeout=1, shell=shell).label == label
