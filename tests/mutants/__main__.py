"""Mutation testing: inject small faults one at a time and report which test detects each (scripts/mutants CORE)."""

from __future__ import annotations

import argparse
import random
import sys
from collections.abc import Sequence
from pathlib import Path

import attrs
import pytest

from tests.mutants.faults import Fault, faults
from tests.mutants.run import OPTIONS, Run

ROOT = Path(__file__).parents[2]
ACCEPTED = Path(__file__).with_name("accepted.txt")


@attrs.frozen
class Core:
    """The source folders or files to mutate, and the fast tests that cover them."""

    code: Sequence[str]
    tests: Sequence[str]


def find_property_tests(core: str) -> Sequence[str]:
    """Return the property test files that import from a package."""
    files = sorted((ROOT / "tests/property").glob("test_*.py"))
    return [str(file.relative_to(ROOT)) for file in files if f"from acme_manager.{core}" in file.read_text()]


CORES = {
    "domain": Core(["domain"], ["tests/unit/domain", *find_property_tests("domain")]),
    "client": Core(
        ["agent/run/plan", "agent/state"],
        ["tests/property/test_client_plan.py", "tests/unit/agent"],
    ),
    "election": Core(["server/ring/election"], ["tests/unit/server/ring", "tests/simulation/cluster"]),
    "orders": Core(
        ["server/services/orders"],
        [
            *(f"tests/unit/server/services/{name}" for name in ("orders", "certificates", "leader")),
            *(f"tests/unit/server/services/{name}" for name in ("certificate_store", "revocation")),
            *(
                "tests/unit/server/services/features/bulk_operations",
                "tests/unit/server/issuance",
                "tests/unit/server/formats/test_records.py",
                "tests/unit/server/dns/test_rate_limiter.py",
            ),
            *(f"tests/unit/server/acme_server/test_{name}.py" for name in ("orders", "revocation")),
        ],
    ),
}


def main() -> int:
    """Test all sampled faults. Return 1 if a fault survived, and 2 if the tests fail without a fault."""
    parser = argparse.ArgumentParser(prog="scripts/mutants", description=__doc__)
    parser.add_argument("core", choices=CORES)
    parser.add_argument("--number", type=int, default=25, help="how many (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=random.randrange(10_000), help="plant those of an earlier run")
    args = parser.parse_args()
    print(f"seed {args.seed}", flush=True)
    drawn = draw(CORES[args.core], args.number, random.Random(args.seed))
    run = Run(ROOT, drawn)
    pytest.main([*OPTIONS, *CORES[args.core].tests], plugins=[run])
    if not run.complete:
        return 2
    print(f"{len(drawn) - len(run.missed)} of {len(drawn)} were noticed.")
    if run.missed:
        print(
            f"Write tests for the others, or accept in {ACCEPTED.relative_to(ROOT)}, with a reason, what harms nobody:"
        )
    for fault in run.missed:
        print(fault.name)
    return bool(run.missed)


def draw(core: Core, number: int, rng: random.Random) -> list[Fault]:
    """Sample faults that are not in accepted.txt, evenly across kinds and at most one per line."""
    accepted = {line.partition("  # ")[0] for line in ACCEPTED.read_text(encoding="utf-8").splitlines()}
    kinds: dict[str, list[Fault]] = {}
    for folder in core.code:
        path = ROOT / "acme_manager" / folder
        for file in sorted(path.rglob("*.py")) or [path]:
            for fault in faults(ROOT, file.relative_to(ROOT)):
                if fault.name not in accepted:
                    kinds.setdefault(fault.kind, []).append(fault)
    drawn: dict[tuple[Path, int], Fault] = {}
    while kinds and len(drawn) < number:
        kind = rng.choice(sorted(kinds))
        fault = kinds[kind].pop(rng.randrange(len(kinds[kind])))
        drawn.setdefault((fault.file, fault.line), fault)
        if not kinds[kind]:
            del kinds[kind]
    return list(drawn.values())


if __name__ == "__main__":
    sys.exit(main())
