"""Selects the failing certificates that alerts are built from, if there are too many to read them all."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.server.services.monitoring.catalogue.row import (
    ROWS_PER_BATCH,
    SORT_KEYS,
    CatalogueRow,
    get_sorted_page,
    iter_row_batches,
)

MAX_PROBLEMS = 10_000  # for the API, actions and notifications
MAX_PROBLEMS_PER_PAGE = 1000


async def select_problem_rows(rows: Sequence[CatalogueRow], limit: int) -> list[CatalogueRow]:
    """Return at most `limit` rows, the most urgent first.

    Each kind of failure of each owner and issuer gets an equal share, so that a mass failure hides no other failure.
    """
    urgency = SORT_KEYS["condition"]
    if len(rows) <= limit:
        return await get_sorted_page(rows, urgency, limit=limit)
    groups = defaultdict[tuple[str, ...], list[CatalogueRow]](list)
    async for batch in iter_row_batches(rows):
        for row in batch:
            groups[row.code, row.runbook_key, row.certificate.next_issuer, row.certificate.owner].append(row)
    selected = list[CatalogueRow]()
    # Small groups come first, and leave the rest of their share to the larger groups.
    async for index, group in CooperativeIterator(enumerate(sorted(groups.values(), key=len))):
        share = max(1, (limit - len(selected)) // (len(groups) - index))
        if len(group) > ROWS_PER_BATCH:
            selected += await get_sorted_page(group, urgency, limit=share)
        else:
            selected += sorted(group, key=urgency)[:share]
    selected.sort(key=lambda row: row.key)
    return await get_sorted_page(selected, urgency, limit=limit)
