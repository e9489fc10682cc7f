"""Which tests a selection contains, and how many workers run each kind of test."""

from __future__ import annotations

import attrs

from tests.support.priority import COMPUTING_NICENESS, MIXED_NICENESS


@attrs.frozen
class Group:
    """Tests that share a queue. A test belongs to the first group that lists one of the test's folders.

    `workers` start at once. A worker that exits is replaced in the first group that has waiting tests and fewer than
    `max_workers`, so that the load stays the same until the end.
    """

    name: str
    folders: tuple[str, ...]
    workers: int
    max_workers: int
    niceness: int = 0
    repeats_on_vault: bool = False  # runs the tests marked `vault` a second time, on HashiCorp Vault


@attrs.frozen
class Selection:
    """The folders to collect unless the command line names others, a `-m` expression, and the groups."""

    folders: tuple[str, ...]
    markers: str
    groups: tuple[Group, ...]
    max_function_cpu_seconds: float | None = None  # on the reference machine; the summary lists slower test functions


# These tests only compute, so they give way to the tests whose servers have timeouts.
_COMPUTING_FOLDERS = (
    "tests/property",
    "tests/simulation",
    "tests/unit/domain",
    "tests/unit/server/access",
    "tests/unit/server/acme_server",
    "tests/unit/server/api",
    "tests/unit/server/http_server",
    "tests/unit/server/issuance",
    "tests/unit/server/ring",
    "tests/unit/server/services",
)

SELECTIONS = {
    "usual": Selection(
        folders=("tests/integration/api", "tests/contracts", "tests/consistency", "tests/unit"),
        markers="not exhaustive",
        groups=(Group("default", ("tests",), workers=3, max_workers=3),),
        max_function_cpu_seconds=0.1,
    ),
    # Servers and polls use CPU time for as long as their test lasts, so those tests must not be slowed down. Four such
    # tests nearly fill two cores, and the other groups get the time that is left.
    "all": Selection(
        folders=("tests",),
        markers="",
        groups=(
            Group("vault", (), workers=0, max_workers=1, repeats_on_vault=True),
            Group("cluster", ("tests/integration/cluster",), workers=1, max_workers=2),
            Group("integration", ("tests/integration",), workers=2, max_workers=4),
            Group("browser", ("tests/browser",), workers=1, max_workers=1),
            Group("computing", _COMPUTING_FOLDERS, workers=1, max_workers=2, niceness=COMPUTING_NICENESS),
            Group("other", ("tests",), workers=1, max_workers=3, niceness=MIXED_NICENESS),
        ),
    ),
}
