"""The parallel test runner, on small test suites in a temporary folder."""

from __future__ import annotations

import argparse
import os
import select
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

import pytest

from tests.runner.costs import read_cpu_seconds
from tests.runner.groups import SELECTIONS
from tests.runner.shards import RECORDED_COSTS, Shard, assign_shards
from tests.support.namespace_hosts import why_no_hosts
from tests.support.pidfd import open_pidfd
from tests.support.priority import COMPUTING_NICENESS

ROOT = Path(__file__).parents[3]
TIMEOUT_SECONDS = 300
PASSING = "def test_passes(): pass"
COMPUTING_CHILD = """
    def compute_in_child():
        pid = os.fork()
        if pid == 0:
            while time.process_time() < 0.35:
                pass
            os._exit(0)
        return pid
"""
ENDLESS = f"""
    def test_fails():
        assert False

    @pytest.fixture
    def server():
        yield
        Path("stopped").touch()

    def test_endless(server):
        Path("started").write_text(str(os.getpid()))
        for _ in range({TIMEOUT_SECONDS} * 10):
            time.sleep(0.1)

    def test_never_starts(): pass
"""


@contextmanager
def start_runner(folder, sources, *arguments):
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n exhaustive\n guarantee\n vault\n starts_first\n")
    for name, source in sources.items():
        path = folder / "tests" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"import os, time, pytest\nfrom pathlib import Path\n{dedent(source)}")
    with subprocess.Popen(
        [sys.executable, "-P", "-m", "tests.runner", *arguments],
        cwd=folder,
        env={"PATH": str(folder), "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as runner:
        try:
            yield runner
        finally:
            runner.kill()


def without_errors(lines):
    return [line.partition(" - ")[0] for line in lines]


def run(folder, sources, *arguments):
    """Return the exit status and the lines of the output."""
    with start_runner(folder, sources, *arguments) as runner:
        output, _ = runner.communicate(timeout=TIMEOUT_SECONDS)
    print(output)  # noqa: T201 pytest shows it after a failure
    return runner.returncode, output.splitlines()


@pytest.mark.parametrize("selection", SELECTIONS.values(), ids=SELECTIONS)
def test_folders_of_a_selection_exist(selection):
    folders = [*selection.folders, *(folder for group in selection.groups for folder in group.folders)]
    assert [folder for folder in folders if not any((ROOT / folder).rglob("test_*.py"))] == []


def test_each_test_is_collected_once_runs_once_and_counts_once(tmp_path):
    source = """
        def record(event):
            with open("events", "a") as events:
                print(event, file=events)

        record("collected")

        @pytest.mark.parametrize("number", range(20))
        def test_number(number):
            record(number)
            print("output of", number)
            if number < 2:
                pytest.skip("too small")
            assert number != 7

        def test_teardown(request):
            @request.addfinalizer
            def fail():
                raise ExceptionGroup("nursery", [KeyError(1)])
    """
    status, lines = run(tmp_path, {"unit/test_a.py": source}, "usual", "--timings", "timings")
    assert status == 1
    assert lines[-4:] == [
        "FAILED tests/unit/test_a.py::test_number[7] - assert 7 != 7",
        "FAILED tests/unit/test_a.py::test_teardown - KeyError: 1",
        "Skipped: too small (2)",
        "17 passed, 2 failed, 2 skipped",
    ]
    assert [line for line in lines if line.startswith("output of")] == ["output of 7"]
    assert any("/21 tests, failures: 0, running for" in line for line in lines)
    assert sorted((tmp_path / "events").read_text().split()) == sorted(["collected", *map(str, range(20))])
    assert (tmp_path / "timings").read_text().split()[2::3] == ["file", "tests/unit/test_a.py"]


def test_summary_names_the_step_and_the_output_of_a_command_that_failed_in_a_nursery(tmp_path):
    source = r"""
        def run_command():
            raise OSError("exit code 1: cd /srv\nsync --yes\n" + "progress\n" * 1000 + "Result:\n  shop: failed")

        def test_scenario():
            try:
                run_command()
            except OSError as error:
                raise ExceptionGroup("nursery", [error]) from None
    """
    _, lines = run(tmp_path, {"unit/test_a.py": source}, "usual")
    error = lines[-2].partition(" - ")[2]
    assert error.startswith("line 9, 5: OSError: exit code 1: cd /srv sync --yes progress")
    assert error.endswith("progress Result: shop: failed")
    assert len(error) < 1000


def test_summary_lists_cpu_time_of_folders_and_files_with_child_processes(tmp_path):
    waits = f"""{COMPUTING_CHILD}
    def test_child_has_exited():
        os.waitpid(compute_in_child(), 0)
    """
    shares_server = f"""{COMPUTING_CHILD}
    def test_child_is_never_waited_for():
        os.waitid(os.P_PID, compute_in_child(), os.WEXITED | os.WNOWAIT)

    {PASSING}
    """
    sources = {
        "simulation/ring/test_a.py": PASSING,
        "unit/x/test_b.py": waits,
        "unit/x/y/test_c.py": waits,
        "unit/server/z/test_d.py": shares_server,
    }
    _, lines = run(tmp_path, sources, "all")
    folders = parse_cpu_table(lines, "Folder")
    files = parse_cpu_table(lines, "Slowest files")
    assert folders.keys() == {"tests/unit/x", "tests/unit/server/z", "tests/simulation", "(collection and scheduling)"}
    assert folders["tests/unit/x"] >= 0.6
    assert folders["tests/unit/server/z"] >= 0.3
    assert files.keys() == {f"tests/{name}" for name in sources}
    assert list(files.values()) == sorted(files.values(), reverse=True)
    assert read_cpu_seconds(tmp_path / "build/test-costs.tsv") == pytest.approx(files, abs=0.06)
    assert lines[-3].startswith("Baseline: ")
    assert lines[-1] == "5 passed, 0 failed, 0 skipped"


def test_default_selection_lists_the_functions_whose_cases_exceed_the_limit(tmp_path):
    source = f"""
        from tests.bench.machine import sample_baseline

        def compute(sample_count):  # the limit is about seven samples on any machine
            for _ in range(sample_count):
                sample_baseline()

        @pytest.mark.parametrize("case", range(10))
        def test_many_small_cases(case):
            compute(4)

        @pytest.mark.guarantee
        def test_guarantee():
            compute(20)

        {PASSING}
    """
    status, lines = run(tmp_path, {"unit/test_a.py": source}, "usual")
    (heading,) = (line.removeprefix("CPU seconds  ") for line in lines if "Tests to mark `exhaustive`" in line)
    assert list(parse_cpu_table(lines, heading)) == ["tests/unit/test_a.py::test_many_small_cases"]
    assert status == 0


def test_shards_run_each_recorded_and_new_file_exactly_once(tmp_path):
    recorded_files = [file.removeprefix("tests/") for file in read_cpu_seconds(RECORDED_COSTS)][:3]
    files = [*recorded_files, *(f"unit/test_new_{number}.py" for number in range(6))]
    sources = {file: f"def test_file():\n with open('ran', 'a') as ran: print({file!r}, file=ran)" for file in files}
    for number in (1, 2):
        status, _ = run(tmp_path, sources, "all", "--import-mode=importlib", "--shard", f"{number}/2")
        assert status == 0
    assert sorted((tmp_path / "ran").read_text().split()) == sorted(files)


def test_shards_have_similar_recorded_costs():
    cpu_seconds = read_cpu_seconds(RECORDED_COSTS)
    shards = assign_shards(cpu_seconds, 3)
    totals = [sum(cpu_seconds[file] for file in shards if shards[file] == number) for number in (1, 2, 3)]
    assert max(totals) < 1.01 * min(totals)


@pytest.mark.parametrize("text", ["0/3", "4/3", "1/0", "1", "1/3/5", "a/b"])
def test_invalid_shard_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="such as 2/3"):
        Shard.parse(text)


def parse_cpu_table(lines, heading):
    start = lines.index(f"CPU seconds  {heading}") + 1
    rows = [line.split(maxsplit=1) for line in lines[start : lines.index("", start)]]
    return {name: float(seconds) for seconds, name in rows}


@pytest.mark.parametrize(("selection", "count"), [("usual", 1), ("all", 3)])
def test_only_all_runs_exhaustive_tests_and_new_folders(tmp_path, selection, count):
    sources = {"unit/test_a.py": f"{PASSING}\n@pytest.mark.exhaustive\ndef test_b(): pass", "new/test_c.py": PASSING}
    status, lines = run(tmp_path, sources, selection)
    assert (status, lines[-1]) == (0, f"{count} passed, 0 failed, 0 skipped")


@pytest.mark.parametrize("crash", ["os._exit(0)", "os.killpg(0, 9)"])
def test_crash_fails_its_test_and_the_other_tests_still_run(tmp_path, crash):
    source = f"def test_crash():\n assert os.getsid(0) == os.getpid()\n {crash}\n{PASSING}"
    status, lines = run(tmp_path, {"browser/test_a.py": source}, "all")
    assert (status, lines[-2:]) == (1, ["FAILED tests/browser/test_a.py::test_crash", "1 passed, 1 failed, 0 skipped"])
    assert any(line.startswith("The worker exited with status") for line in lines)


@pytest.mark.parametrize(
    ("sources", "arguments", "failure"),
    [
        ({"test_broken.py": "import a_missing_module"}, (), "tests/test_broken.py"),
        ({"../test_in_no_group.py": PASSING}, (".",), "tests that did not run: 1"),
        ({"conftest.py": "os.setsid = None"}, (), "tests that did not run: 1"),
        ({}, ("-k", "nothing"), "pytest: NO_TESTS_COLLECTED"),
        ({"conftest.py": "Path('steps').write_text('lint')"}, ("--other-failures=steps",), "lint"),
    ],
    ids=["collection error", "no group", "no worker starts", "no tests", "other step"],
)
def test_problem_outside_the_tests_fails_the_run(tmp_path, sources, arguments, failure):
    status, lines = run(tmp_path, {"test_a.py": PASSING, **sources}, "all", *arguments)
    assert status == 1
    assert f"FAILED {failure}" in without_errors(lines)


def test_leaked_process_fails_the_run(tmp_path):
    conftest = """
        import tests.conftest
        from tests.conftest import pytest_sessionfinish
        tests.conftest._KILLED_PROCESS_EXIT_SECONDS = 0
    """
    source = """
        def test_leaks():
            read_end, write_end = os.pipe()
            if os.fork() == 0:
                os.close(write_end)
                os.read(read_end, 1)  # until the worker exits
                os._exit(0)
    """
    status, lines = run(tmp_path, {"conftest.py": conftest, "browser/test_a.py": source}, "all")
    assert (status, lines[-1]) == (1, "1 passed, 1 failed, 0 skipped")
    assert any("processes were left behind" in line for line in lines)


def test_marked_test_starts_first_and_exitfirst_stops_the_run(tmp_path):
    sources = {"browser/test_a.py": PASSING, "browser/test_b.py": "@pytest.mark.starts_first\ndef test_b(): 1 / 0"}
    _, lines = run(tmp_path, sources, "all", "-x")
    assert without_errors(lines[-3:-1]) == [
        "FAILED tests that did not run: 1",
        "FAILED tests/browser/test_b.py::test_b",
    ]


def test_marked_test_is_repeated_on_vault_if_installed(tmp_path):
    source = """
        from tests.support import storage_program

        @pytest.mark.vault
        def test_storage():
            assert not storage_program.selected_path
    """
    _, lines = run(tmp_path, {"test_a.py": source}, "all")
    assert lines[-2:] == ["Skipped: HashiCorp Vault is not installed (1)", "1 passed, 0 failed, 1 skipped"]
    (tmp_path / "vault").touch(mode=0o755)
    _, lines = run(tmp_path, {}, "all")
    assert without_errors(lines[-2:]) == [
        "FAILED tests/test_a.py::test_storage (on Vault)",
        "1 passed, 1 failed, 0 skipped",
    ]


@pytest.mark.skipif(bool(why_no_hosts()), reason="only root can create network namespaces")
def test_computing_worker_has_its_own_network_and_low_priority(tmp_path):
    source = f"""
        CONTROLLER_NETWORK = os.readlink("/proc/self/ns/net")

        def test_worker():
            assert os.readlink("/proc/self/ns/net") != CONTROLLER_NETWORK
            assert os.nice(0) >= {COMPUTING_NICENESS}
    """
    status, _ = run(tmp_path, {"simulation/test_a.py": source}, "all")
    assert status == 0


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_failure_is_printed_at_once_and_an_interrupt_tears_down_fixtures(tmp_path, number):
    os.mkfifo(tmp_path / "started")
    with start_runner(tmp_path, {"browser/test_a.py": ENDLESS}, "all") as runner:
        wait_for_endless_test(runner, tmp_path)
        runner.send_signal(number)
        output, _ = runner.communicate(timeout=TIMEOUT_SECONDS)
    assert runner.returncode == 1
    assert "FAILED tests that did not run: 1\nFAILED tests/browser/test_a.py::test_endless\n" in output
    assert (tmp_path / "stopped").exists()


def test_workers_exit_when_the_runner_is_killed(tmp_path):
    os.mkfifo(tmp_path / "started")
    with (
        start_runner(tmp_path, {"browser/test_a.py": ENDLESS}, "all") as runner,
        os.fdopen(open_pidfd(wait_for_endless_test(runner, tmp_path)), "rb") as worker,
    ):
        runner.kill()
        exited, _, _ = select.select([worker], [], [], TIMEOUT_SECONDS / 2)
    assert exited


def wait_for_endless_test(runner, folder):
    """Wait until the runner has printed the first test's failure and the second test runs. Return the worker's PID."""
    assert "===== Failure: tests/browser/test_a.py::test_fails\n" in runner.stdout
    return int((folder / "started").read_text())
