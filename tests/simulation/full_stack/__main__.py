"""Runs seeds of the full-stack simulation, or replays one seed. See scripts/simulate."""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Sequence

from tests.bench.figures import say
from tests.consistency.history import CHANGES, Outcome
from tests.simulation.full_stack.faults import FAULTS
from tests.simulation.full_stack.run import choose_faults, format_replay_command, simulate


def main(arguments: Sequence[str]) -> int:
    """Return 0 if all guarantees held, and 1 after printing violations or errors."""
    options = _parse_arguments(arguments)
    seeds = range(options.start, options.start + options.seeds) if options.seed is None else [options.seed]
    failed_seeds = [
        seed for seed in seeds if not _run_seed(seed, options.faults or choose_faults(seed), trace=options.trace)
    ]
    say(f"{len(failed_seeds)} of {len(seeds)} seeds failed" + (f": {failed_seeds}" if failed_seeds else ""))
    return 1 if failed_seeds else 0


def _parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/simulate full-stack", description=__doc__)
    parser.add_argument("--seeds", type=int, default=len(FAULTS), help="how many seeds to run (%(default)s)")
    parser.add_argument("--from", type=int, default=0, dest="start", help="the first seed (0)")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=FAULTS,
        metavar="FAULT",
        help="inject these faults, instead of faults that the seed selects: %(choices)s",
    )
    parser.add_argument("--trace", action="store_true", help="print the faults, storage writes and logs of all nodes")
    return parser.parse_args(arguments)


def _run_seed(seed: int, faults: Sequence[str], *, trace: bool) -> bool:
    """Run a seed, print the result, and return True if all guarantees held."""
    started_at = time.process_time()
    title = f"seed {seed} ({' '.join(faults)})"
    try:
        result = simulate(seed, faults, say if trace else None)
    except Exception:  # noqa: BLE001 reported, so that the other seeds still run
        say(f"{title} failed:\n{traceback.format_exc()}")
    else:
        operations = result.history.operations
        changes = sum(
            operation.action in CHANGES and operation.outcome is Outcome.ACKNOWLEDGED for operation in operations
        )
        say(
            f"{title}: {len(operations)} requests, {changes} acknowledged changes, "
            f"{len(result.violations)} violations, {time.process_time() - started_at:.1f} s of CPU time"
        )
        if not result.violations:
            return True
        say("\n".join(f"  {violation}" for violation in result.violations))
    say(f"  replay: {format_replay_command(seed, faults)}")
    return False


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
