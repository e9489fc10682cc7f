from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.plugins.helpers import NAME, VALUE, run

MADE_FROM = {"domain": "www.example.test", "key_authorization": "the-token.the-thumbprint"}
SCRIPT = """#!/bin/sh
printf '%s|' "$@"
cat
printf '%s' "$EXTRA" >&2
exit $CODE
"""


@pytest.fixture
def script(tmp_path: Path) -> Path:
    path = tmp_path / "script"
    path.write_text(SCRIPT)
    path.chmod(0o755)
    return path


@pytest.mark.exhaustive
async def test_the_program_gets_legos_arguments_and_its_output_is_for_the_log(script: Path) -> None:
    env = {"EXEC_PATH": str(script), "EXTRA": "word", "PATH": "/usr/bin:/bin"}
    for action in ("present", "cleanup"):
        outcome = await run("exec", action, NAME, VALUE, "example.test.", env=env, stdin=MADE_FROM)
        assert (outcome.code, outcome.response) == (0, {})
        assert outcome.stderr == f"{action}|{NAME}|{VALUE}|word"


async def test_raw_mode_passes_domain_token_and_key_authorization(script: Path) -> None:
    env = {"EXEC_PATH": str(script), "EXEC_MODE": "RAW", "PATH": "/usr/bin:/bin"}
    outcome = await run("exec", "present", NAME, VALUE, env=env, stdin=MADE_FROM)
    assert outcome.stderr == "present|--|www.example.test|the-token|the-token.the-thumbprint|"


async def test_exit_code_is_passed_through(script: Path) -> None:
    outcome = await run("exec", "present", NAME, VALUE, env={"EXEC_PATH": str(script), "CODE": "7"})
    assert (outcome.code, outcome.response) == (7, {})


async def test_bare_program_name_is_searched_in_path(script: Path) -> None:
    env = {"EXEC_PATH": script.name, "PATH": f"{script.parent}:/usr/bin:/bin"}
    assert (await run("exec", "present", NAME, VALUE, env=env)).code == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("env", "words"),
    [
        ({}, "EXEC_PATH is not set"),
        ({"EXEC_PATH": "./script"}, "EXEC_PATH: './script' must be an absolute path"),
        ({"EXEC_PATH": "/nowhere/script"}, "EXEC_PATH: '/nowhere/script' can't be run: No such file or directory"),
        ({"EXEC_PATH": "/etc/passwd"}, "EXEC_PATH: '/etc/passwd' can't be run: Permission denied"),
        ({"EXEC_PATH": "/bin/true", "EXEC_MODE": "raw"}, "EXEC_MODE: 'raw' is not a valid mode"),
        ({"EXEC_PATH": "/bin/true", "EXEC_MODE": "RAW"}, "EXEC_MODE=RAW requires domain and key_authorization"),
    ],
)
async def test_a_variable_that_is_wrong_is_named(env: dict[str, str], words: str) -> None:
    outcome = await run("exec", "present", NAME, VALUE, env=env)
    assert (outcome.code, outcome.cause) == (1, "input")
    assert words in outcome.error


async def test_invalid_arguments_print_the_usage() -> None:
    assert (await run("exec", "present", NAME, env={})).code == 2
