"""Checks that the incrementally updated catalogue equals a rebuilt catalogue after any sequence of events."""

from __future__ import annotations

from typing import Any

import attrs
import trio
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.server.services.monitoring.catalogue.catalogue import CertificateCatalogue
from acme_manager.server.services.monitoring.catalogue.row import SORT_KEYS
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from tests.unit.server.services.monitoring.catalogue.harness import DAY, CatalogueSetup, certificate, open_catalogue

_NAMES = ("a.example", "b.example", "c.example")
_OWNERS = ("al", "alice", "bob")

_changes = st.tuples(
    st.sampled_from(
        ("keep", "renew", "remove", "fail", "running", "failed", "issued", "report", "configure", "wait", "ask")
    ),
    st.sampled_from(_NAMES),
    st.sampled_from(_OWNERS),
    st.floats(0, 100),
)


async def _change(shelf: CatalogueSetup, action: str, domain: str, owner: str, number: float) -> None:
    made = certificate(domain, owner, age=number, issuer="other" if number > 50 else "le", labels=f"n={number:.0f}")
    there = shelf.state.certificates.get(made.id.key)
    some = dict(list(shelf.settings.issuers.items())[: 1 + (number > 50)])
    match action:
        case "keep":
            shelf.keep(made)
        case "remove":
            shelf.state.unpublish_certificate(made.id.key)
        case "renew" if there is not None:
            shelf.keep(replace(there, fingerprint=f"{number}", renewal_count=there.renewal_count + 1))
        case "fail" if there is not None:
            shelf.fail(there)
        case "running" | "failed" | "issued":
            shelf.attempt(made.id.key, action)
        case "report":
            shelf.report(owner, "host", InstalledCertificate(issuer="le", domain=domain, fingerprint="old"))
        case "configure":
            shelf.settings.apply_config(attrs.evolve(shelf.settings.config, issuers=some))
        case "wait":
            shelf.clock.at += number / 10 * DAY
        case _:
            await shelf.catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery())


async def _seen(catalogue: CertificateCatalogue, owner: str | None, sort: str) -> dict[str, Any]:
    query = CatalogueQuery(sort=sort)
    return {
        "page": await catalogue.query_page(CertificateAccessFilter(owner), query),
        "overview": await catalogue.build_overview(CertificateAccessFilter(owner)),
        "inventory": await catalogue.build_crypto_inventory(CertificateAccessFilter(owner)),
    }


@given(st.lists(_changes, max_size=30), st.sampled_from((None, *_OWNERS)), st.sampled_from(sorted(SORT_KEYS)))
def test_incremental_catalogue_equals_rebuilt_catalogue(
    changes: list[tuple[str, str, str, float]], owner: str | None, sort: str
) -> None:
    async def live() -> None:
        with open_catalogue() as shelf:
            for change in changes:
                await _change(shelf, *change)
            incremental, another = await _seen(shelf.catalogue, owner, sort), shelf.another()
            with another.watch_state():
                rebuilt = await _seen(another, owner, sort)
            # Only a catalogue that saw a failure before the certificate's removal knows of that failure.
            for seen in (
                incremental,
                rebuilt,
            ):
                seen["overview"] = replace(seen["overview"], requests=[])
            assert incremental == rebuilt
            page, overview = incremental["page"], incremental["overview"]
            assert sum(page.counts.values()) == page.total == overview.total == incremental["inventory"].total
            assert overview.counts == page.counts == _counted(page.rows)
            owners = {owner} if owner is not None else set(_OWNERS)
            assert {entry.certificate.owner for entry in page.rows} <= owners

    trio.run(live)


def _counted(rows: Any) -> dict[ConditionCode, int]:
    return {code: sum(entry.condition.code is code for entry in rows) for code in ConditionCode}
