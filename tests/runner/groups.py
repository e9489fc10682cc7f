"""Which tests a selection contains, and how many workers run each kind of test."""

from __future__ import annotations

import attrs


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
    has_low_priority: bool = False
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
        groups=(Group("default", ("tests",), workers=5, max_workers=5),),
        max_function_cpu_seconds=0.15,
    ),
    # With more workers for real servers, two cores are so overloaded that leases expire, and the extra elections and
    # polling make the run longer.
    "all": Selection(
        folders=("tests",),
        markers="",
        groups=(
            Group("vault", (), workers=0, max_workers=1, repeats_on_vault=True),
            Group("cluster", ("tests/integration/cluster",), workers=2, max_workers=3),
            Group("integration", ("tests/integration",), workers=2, max_workers=4),
            Group("browser", ("tests/browser",), workers=1, max_workers=1),
            Group("computing", _COMPUTING_FOLDERS, workers=3, max_workers=3, has_low_priority=True),
            Group("other", ("tests",), workers=1, max_workers=3),
        ),
    ),
}
