"""Counts the visible certificates by issuer, key type and other properties, and exports the counts."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import msgspec
from quart import Response

from acme_manager.domain.certificates.key_labels import format_key_type
from acme_manager.domain.orders.http_challenge import format_challenge
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.downloads import make_csv_download
from acme_manager.server.services.monitoring.catalogue.row import EMPTY_FILTER_VALUE, LIFETIME_CLASSES
from acme_manager.server.services.monitoring.catalogue.views import CryptoInventory
from acme_manager.server.services.monitoring.reports.weaknesses import count_weaknesses

# A lifetime class excludes the shorter classes, so its label has both bounds.
_LIFETIME_LABELS = {lifetime: lifetime.capitalize() for lifetime in LIFETIME_CLASSES} | {
    "up to 47 days": "8 to 47 days",
    "up to 100 days": "48 to 100 days",
    "up to 200 days": "101 to 200 days",
    "up to 398 days": "201 to 398 days",
}


class CertificateCountGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Certificate counts by one property, such as the issuer.

    `filter` names the matching filter of the certificate table. `empty_label` is the label of an empty value.
    """

    title: str
    filter: str
    counts: Mapping[str, int]
    empty_label: str = "None"
    labels: Mapping[str, str] = {}  # labels for values that are not self-explanatory

    @property
    def rows(self) -> list[tuple[str, int, Mapping[str, str]]]:
        """The label, count and table filter of each value."""
        return [
            (self.labels.get(value, value) or self.empty_label, number, {self.filter: value or EMPTY_FILTER_VALUE})
            for value, number in self.counts.items()
        ]


def build_count_groups(inventory: CryptoInventory, viewer: Viewer) -> Sequence[CertificateCountGroup]:
    """Return the non-empty groups of counts on the page, except the counts by label."""
    # The two counts differ only after a CA failover.
    issued_by = inventory.issued_by if inventory.issued_by != inventory.issuers else {}
    groups = (
        CertificateCountGroup(title="Issuer", filter="issuer", counts=inventory.issuers),
        CertificateCountGroup(title="Actually issued by", filter="issued_by", counts=issued_by),
        CertificateCountGroup(
            title="Key type",
            filter="key_type",
            counts=inventory.key_types,
            labels={key_type: format_key_type(key_type) for key_type in inventory.key_types},
        ),
        CertificateCountGroup(title="Lifetime", filter="lifetime", counts=inventory.lifetimes, labels=_LIFETIME_LABELS),
        CertificateCountGroup(
            title="Profile", filter="profile", counts=inventory.profiles, empty_label="Default of the issuer"
        ),
        CertificateCountGroup(
            title="Challenge",
            filter="challenge",
            counts=inventory.challenges,
            empty_label="No challenge",
            labels={challenge: format_challenge(challenge) for challenge in inventory.challenges},
        ),
        CertificateCountGroup(
            title="Key created by",
            filter="key",
            counts=inventory.keys,
            labels={"host": "The host (CSR)", "server": "This server"},
        ),
        CertificateCountGroup(
            title="Renewed by",
            filter="client",
            counts=inventory.clients if set(inventory.clients) - {""} else {},
            empty_label="This server",
        ),
        CertificateCountGroup(title="Owner", filter="owner", counts=inventory.owners if viewer.sees_all else {}),
    )
    return [group for group in groups if group.counts]


async def count_discovered_weaknesses(viewer: Viewer) -> Mapping[str, int]:
    """Count the weaknesses of the discovered certificates that the viewer may see. The public sees none."""
    if viewer.public:
        return {}
    return await count_weaknesses(
        await current_services().features.discovery.list_visible_certificates(viewer.read_access)
    )


async def make_inventory_csv(viewer: Viewer) -> Response:
    """Return the counts as a CSV download, with the property, value and count on each line."""
    crypto_inventory = await current_services().monitoring.catalogue.certificates.build_crypto_inventory(
        viewer.read_access
    )
    discovered = [("discovered weakness", *entry) for entry in (await count_discovered_weaknesses(viewer)).items()]
    return make_csv_download(
        "inventory", ("by", "value", "certificates"), [*_iter_inventory_csv_rows(crypto_inventory, viewer), *discovered]
    )


def _iter_inventory_csv_rows(inventory: CryptoInventory, viewer: Viewer) -> Iterator[tuple[str, str, int]]:
    yield "all", "", inventory.total
    yield "reported", "yes", inventory.reported
    for weakness in inventory.weaknesses:
        yield "weakness", weakness.code, weakness.count
    for group in build_count_groups(inventory, viewer):
        for value, number in group.counts.items():
            yield group.filter, value, number
    for name, values in inventory.labels.items():
        for value, number in values.items():
            yield f"label {name}", value, number
