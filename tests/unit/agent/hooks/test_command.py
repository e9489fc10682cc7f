"""Hook commands: no shell by default, a timeout that covers child processes, and no access to the agent's token."""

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

from acme_manager.agent.hooks import outside_unit
from acme_manager.agent.hooks.command import CHANGED_ENV_VAR, HookCommand, run_hook_command
from acme_manager.common.util.concurrency import run_in_background
from tests.support.mounts import MOUNTS

ENVIRON = {"PATH": "/usr/bin:/bin", "ACME_MANAGER_TOKEN": "secret"}


async def run(text: str, *, timeout: float = 30.0, shell: bool = False) -> str:
    return await run_hook_command(HookCommand(text=text, timeout=timeout, shell=shell), ["one", "two"], ENVIRON)


async def test_arguments_are_split_without_running_a_shell(tmp_path: Path) -> None:
    target = tmp_path / "a b; touch $HOME"
    assert await run(f"touch {shlex.quote(str(target))}") == ""
    assert target.exists()


@pytest.mark.parametrize("is_running", [True, False])
async def test_web_server_outside_its_stopped_unit_is_reloaded_directly(tmp_path, monkeypatch, is_running) -> None:
    scripts = {
        "systemctl": "echo httpd.service is not active, cannot reload.; exit 1",
        "acme-manager-client": f'echo "$@" >{tmp_path}/arguments',
    }
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(outside_unit, "find_listeners_outside_unit", lambda *_: ["httpd"] if is_running else [])
    error = await run_hook_command(HookCommand(text="systemctl reload httpd", timeout=30), ["one"], os.environ)
    if is_running:
        assert (error, (tmp_path / "arguments").read_text()) == ("", "setup --reload=apache\n")
    else:
        assert "is not active" in error


async def test_shell_runs_the_command_when_enabled(tmp_path: Path) -> None:
    assert await run(f"echo x | cat > {tmp_path}/x", shell=True) == ""
    assert (tmp_path / "x").read_text() == "x\n"


async def test_environment_has_the_changed_certificates_but_not_the_token(tmp_path: Path) -> None:
    assert await run(f"env > {tmp_path}/env", shell=True) == ""
    text = (tmp_path / "env").read_text()
    assert f"{CHANGED_ENV_VAR}=one\ntwo\n" in text
    assert "secret" not in text


async def test_programs_are_found_despite_the_minimal_path_of_cron() -> None:
    assert "/usr/local/bin" in (await run("sh -c 'echo $PATH; exit 1'")).split(":")
    assert await run("nologin") == "'nologin' exited with code 1: This account is currently not available."


async def test_error_includes_the_command_output() -> None:
    assert await run("sh -c 'echo oh no >&2; exit 3'") == "'sh -c echo … ; exit …' exited with code 3: oh no"
    assert "can't be run: there is no program" in await run("/nowhere/program")
    with capture_logs() as logs:
        assert await run("echo password=hunter2") == ""
    assert "hunter2" not in str(logs)  # the output of a successful command is not logged


async def test_command_runs_without_a_writable_temp_dir(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "tempdir", "/nowhere")
    assert await run("sh -c 'echo oh no >&2; exit 3'") == "'sh -c echo … ; exit …' exited with code 3: oh no"


async def test_command_runs_on_a_full_disk_and_its_failure_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    full = partial(Path(os.devnull).open, "rb")  # not writable, like a full disk
    monkeypatch.setattr(tempfile, "TemporaryFile", full)
    assert await run("sh -c 'echo reloading && echo done'") == ""
    assert await run("sh -c 'echo oh no >&2; exit 3'") == "'sh -c echo … ; exit …' exited with code 3: oh no"


@pytest.mark.exhaustive
@MOUNTS
def test_failure_explains_the_restrictions_on_root() -> None:
    there = "from tests.unit.agent.hooks.test_command import run; import trio; print(trio.run(run, 'false'))"
    closed = 'mount --bind /etc /etc; mount -o remount,bind,ro /etc; exec setpriv --bounding-set=-setuid "$@"'
    confined = ["unshare", "--mount", "sh", "-ec", closed, "sh", sys.executable, "-c", there]
    output = subprocess.run(confined, capture_output=True, text=True, timeout=60, check=True).stdout
    assert "exited with code 1 (the agent's systemd unit or container doesn't allow" in output
    assert "commands to switch users or write to /etc)" in output


async def test_timeout_kills_all_child_processes(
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
        error = await run(f"sleep 10000 & echo $! > {file}; wait", timeout=1000, shell=True)
    assert error.startswith("'sleep … & echo … ; wait' timed out and was terminated after 1000 s")
    with trio.fail_after(60):
        while _runs(int(file.read_text())):  # noqa: ASYNC110 the same
            await trio.sleep(0.01)


async def test_background_process_does_not_block_the_agent(tmp_path: Path) -> None:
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
    ("text", "expected_syntax"),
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
def test_shell_syntax_is_detected(text: str, expected_syntax: str) -> None:
    assert HookCommand(text=text, timeout=1).first_shell_syntax == expected_syntax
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
async def test_literal_arguments_are_not_mistaken_for_shell_syntax(text: str) -> None:
    command = HookCommand(text=text, timeout=1)
    assert command.first_shell_syntax == ""
    assert not command.needs_missing_shell()


async def test_glob_counts_as_shell_syntax_only_if_it_matches_files(tmp_path: Path) -> None:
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
