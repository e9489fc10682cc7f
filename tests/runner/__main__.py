"""Collects the tests once, and runs them in forked workers, so that some compute while others wait for real servers.

pytest-xdist is not an option: each of its workers collects all tests again, and it can neither limit the number of
concurrent clusters nor lower the priority of the tests that only compute.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import pytest

from tests.runner.controller import Controller
from tests.runner.costs import Costs
from tests.runner.groups import SELECTIONS
from tests.runner.results import Results
from tests.runner.shards import Shard

# The runner prints the failures and the total itself.
_QUIET_OPTIONS = ("-qq", "--no-summary", "--override-ini=verbosity_assertions=0")


def main() -> int:
    """Run a selection of tests. Return 0 if each test has passed or was skipped."""
    options, pytest_arguments = _create_parser().parse_known_args()
    selection = SELECTIONS[options.selection]
    results = Results()
    costs = Costs()
    controller = Controller(selection.groups, results, costs)
    plugins = [controller, options.shard] if options.shard else [controller]
    print("Collecting tests", flush=True)
    selection_options = (f"--override-ini=testpaths={' '.join(selection.folders)}", "-m", selection.markers)
    status = pytest.main([*_QUIET_OPTIONS, *selection_options, *pytest_arguments], plugins=plugins)
    if controller.is_worker:
        return status

    missing_count = results.expected_count - results.finished_count
    if missing_count:
        results.failed.add(f"tests that did not run: {missing_count}")
    if status != pytest.ExitCode.OK and not results.failed:
        results.failed.add(f"pytest: {pytest.ExitCode(status).name}")
    if options.other_failures:
        results.failed.update(options.other_failures.read_text().splitlines())
    costs.write_table(options.timings)
    costs.print_tables()
    if selection.max_function_cpu_seconds is not None:
        costs.print_functions_above(selection.max_function_cpu_seconds)
    costs.print_baseline()
    results.print_progress(f"{costs.total_cpu_seconds:.0f} CPU seconds")
    results.print_summary()
    return 1 if results.failed else 0


def _create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/test", epilog="Other arguments go to pytest.", allow_abbrev=False)
    parser.add_argument("selection", choices=SELECTIONS)
    parser.add_argument("--shard", type=Shard.parse, metavar="I/N", help="run only part I of N parts of similar cost")
    parser.add_argument(
        "--timings",
        type=Path,
        default=Path("build/test-costs.tsv"),
        metavar="FILE",
        help="where to write each test file's wall and CPU seconds (default: %(default)s)",
    )
    parser.add_argument(
        "--other-failures",
        type=Path,
        metavar="FILE",
        help="after the tests, count each line of this file or pipe as a failure, such as a failed step of CI",
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
