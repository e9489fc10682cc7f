"""The columns of the certificate table, and its export as CSV."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from operator import attrgetter
from typing import Any

import msgspec
from quart import Response

from acme_manager.domain.certificates.certificate import ADDITIONAL_FIELDS, CERTIFICATE_FIELDS, Certificate
from acme_manager.domain.certificates.keys import format_exported_fingerprint
from acme_manager.domain.times import format_rfc3339, parse_timestamp
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.downloads import make_csv_download
from acme_manager.server.services.monitoring.catalogue.views import CatalogueEntry

CellGetter = Callable[[CatalogueEntry], Any]


class CertificateTableColumn(msgspec.Struct, frozen=True, kw_only=True):
    """A column of the certificate table.

    `sort` is a name in SORT_KEYS (catalogue/row.py), or empty if the column is not sortable. `text` returns the value
    for exports.
    """

    key: str
    label: str
    text: CellGetter
    sort: str = ""


def _make_field_getter(field: str) -> CellGetter:
    read: Callable[[Certificate], Any] = attrgetter(field)
    return lambda entry: read(entry.certificate)


def _make_timestamp_getter(field: str) -> CellGetter:
    def format_timestamp_cell(entry: CatalogueEntry) -> str:
        value = getattr(entry.certificate, field)
        timestamp = parse_timestamp(value)
        return format_rfc3339(timestamp) if timestamp is not None else str(value or "")

    return format_timestamp_cell


def _format_sha256_cell(entry: CatalogueEntry) -> str:
    return format_exported_fingerprint(entry.certificate.leaf_sha256)


def _get_key_source(entry: CatalogueEntry) -> str:
    return "server" if entry.certificate.is_key_on_server else "host"


def _find_key_host(entry: CatalogueEntry) -> str:
    return current_services().orders.key_holders.find_host_name(entry.certificate.key_token)


_FIELD_LABELS = {field.name: field.label for field in CERTIFICATE_FIELDS}


def _make_field_column(name: str, getter: CellGetter | None = None) -> CertificateTableColumn:
    get_value = getter or _make_field_getter(name)
    return CertificateTableColumn(key=name, label=_FIELD_LABELS[name], text=get_value, sort=name)


COLUMNS: Mapping[str, CertificateTableColumn] = {
    column.key: column
    for column in (
        CertificateTableColumn(
            key="condition", label="Status", text=lambda entry: entry.condition.code, sort="condition"
        ),
        _make_field_column("domain"),
        _make_field_column("name"),
        _make_field_column("san"),
        _make_field_column("issuer"),
        _make_field_column("owner"),
        _make_field_column("expires", _make_timestamp_getter("expires")),
        CertificateTableColumn(
            key="due",
            label="Next renewal",
            text=lambda entry: format_rfc3339(entry.plan.due) if entry.plan else "",
            sort="due",
        ),
        _make_field_column("labels"),
        CertificateTableColumn(
            key="challenge", label="Challenge", text=lambda entry: entry.challenge, sort="challenge"
        ),
        _make_field_column("key_type", lambda entry: entry.key_type),
        _make_field_column("encryption"),
        _make_field_column("profile"),
        _make_field_column("serial"),
        _make_field_column("bundle"),
        _make_field_column("days"),
        _make_field_column("renewal_days"),
        _make_field_column("renewal_date", _make_timestamp_getter("renewal_date")),
        _make_field_column("renewal_count"),
        CertificateTableColumn(key="issued", label="Issued", text=_make_timestamp_getter("issued_at"), sort="issued"),
        _make_field_column("updated_at", _make_timestamp_getter("updated_at")),
        CertificateTableColumn(
            key="hosts",
            label="Hosts",
            text=lambda entry: current_services().hosts.reports.count_hosts_with_certificate(entry.id),
        ),
        _make_field_column("acme_client"),
        *(_make_field_column(field.name) for field in ADDITIONAL_FIELDS),
    )
}
_EXPORT_ONLY_COLUMNS = (
    CertificateTableColumn(
        key="reason", label="Reason for the next renewal", text=lambda entry: entry.plan.reason if entry.plan else ""
    ),
    CertificateTableColumn(key="sentence", label="Status details", text=lambda entry: entry.condition.sentence),
    _make_field_column("fingerprint"),
    _make_field_column("issued_by", lambda entry: entry.certificate.actual_issuer),
)
DEPLOYMENT_COLUMN = CertificateTableColumn(key="deployment", label="Deployment", text=attrgetter("deployment.state"))
_EXPORT_COLUMNS = (  # scripts rely on the order
    *COLUMNS.values(),
    *_EXPORT_ONLY_COLUMNS,
    DEPLOYMENT_COLUMN,
    CertificateTableColumn(key="status", label="Status", text=attrgetter("own_status.label")),
    CertificateTableColumn(key="deployment_status", label="Deployment", text=attrgetter("deployment.label")),
    CertificateTableColumn(key="sha256", label="SHA-256 fingerprint", text=_format_sha256_cell),
    CertificateTableColumn(key="health", label="Health", text=attrgetter("health.level")),
    CertificateTableColumn(key="key_source", label="Key created by", text=_get_key_source),
    CertificateTableColumn(key="key_host", label="Key kept on", text=_find_key_host),
    CertificateTableColumn(
        key="key_certified_at", label="Key first used", text=_make_timestamp_getter("key_certified_at")
    ),
)


def make_certificates_csv(entries: Collection[CatalogueEntry]) -> Response:
    """Return certificates as a CSV download with every column."""
    # Each entry is freed when it has been sent: freeing all entries at the end would block the event loop.
    unsent = deque(entries)
    drained = (unsent.popleft() for _ in range(len(unsent)))
    rows = ([column.text(entry) for column in _EXPORT_COLUMNS] for entry in drained)
    return make_csv_download("certificates", [column.key for column in _EXPORT_COLUMNS], rows)
