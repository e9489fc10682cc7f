"""The rules that every test function runs in CI, and on the clock that the test requests."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.program import PATH

ROOT = Path(__file__).parents[3]
TIMEOUT_SECONDS = 300.0


def start_pytest(folder, *arguments):
    (folder / "pytest.ini").write_text("[pytest]\nmarkers = long\n")
    return subprocess.Popen(
        [sys.executable, "-m", "pytest", *arguments],
        cwd=folder,
        env={"PATH": PATH, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def wait_for_exit(process):
    """Return the exit status and the output."""
    with process:
        try:
            output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        finally:
            process.kill()
    return process.returncode, output


def test_function_without_a_default_case_fails_collection(tmp_path):
    sources = {
        "function": "@pytest.mark.long\ndef test_marked(): pass",
        "module": "pytestmark = pytest.mark.long\ndef test_in_marked_module(): pass",
        "cases": "@pytest.mark.parametrize('size', [pytest.param(9, marks=pytest.mark.long)])\n"
        "def test_only_large(size): pass",
        "mixed": "@pytest.mark.parametrize('size', [1, pytest.param(9, marks=pytest.mark.long)])\n"
        "def test_small_and_large(size): pass",
    }
    for name, source in sources.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{source}\n")
    status, output = wait_for_exit(start_pytest(tmp_path, "-p", "tests.conftest", "--collect-only"))
    assert status == pytest.ExitCode.INTERRUPTED, output
    rejected = {line.split()[0] for line in output.splitlines() if line.endswith("marks=pytest.mark.long)")}
    assert rejected == {"test_marked", "test_in_marked_module", "test_only_large"}
    assert "test_small_and_large[1]" in output
    assert "test_small_and_large[9]" not in output
    assert "Add --long to run the selected cases that are marked `long`: 1" in output


def test_clock_that_is_not_an_argument_of_the_test_fails_the_collection(tmp_path):
    sources = {
        "fixture": "@pytest.fixture\ndef node(autojump_clock): pass\nasync def test_through_fixture(node): pass",
        "marker": "@pytest.mark.usefixtures('mock_clock')\nasync def test_through_marker(): pass",
        "argument": "async def test_with_argument(autojump_clock): pass",
    }
    for name, source in sources.items():
        (tmp_path / f"test_{name}.py").write_text(f"import pytest\n{source}\n")
    status, output = wait_for_exit(start_pytest(tmp_path, "-p", "tests.conftest", "--collect-only"))
    assert status == pytest.ExitCode.INTERRUPTED, output
    rejected = {line.split()[0] for line in output.splitlines() if line.endswith("arguments of the test function.")}
    assert rejected - {"ERROR"} == {"test_through_fixture", "test_through_marker"}  # the summary may repeat the errors
    assert "test_with_argument" in output
