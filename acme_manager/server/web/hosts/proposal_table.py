"""Arranges a host's proposal as a table with one row for each certificate. A fact that all rows share appears once."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import attrs

from acme_manager.server.actions.hosts.migration_view import MigrationCertificateResponse

_Fact = tuple[str, str]
"""A label and its text."""

_COLUMNS: Mapping[str, Callable[[MigrationCertificateResponse], str]] = {
    "Used by": lambda certificate: ", ".join(certificate.used_by),
    "Key type": lambda certificate: certificate.key_type,
    "Private key": lambda certificate: f"On the {certificate.key_location}",
    "Challenge": lambda certificate: certificate.challenge,
    "Renewed by": lambda certificate: certificate.old_client,
}
_STOP_LABEL = "If selected"
_SHARED_STOP_LABEL = "If a certificate of an old ACME client is selected"


@attrs.frozen(kw_only=True)
class ProposalRow:
    """A certificate, with its cell for each of the table's columns, and its own notes."""

    certificate: MigrationCertificateResponse
    cells: Sequence[_Fact]
    notes: Sequence[_Fact]


@attrs.frozen(kw_only=True)
class ProposalTable:
    """The `columns` have different values in the rows. The other facts of all rows are in `shared_facts`."""

    columns: Sequence[str]
    rows: Sequence[ProposalRow]
    shared_facts: Sequence[_Fact]


def build_proposal_table(certificates: Sequence[MigrationCertificateResponse]) -> ProposalTable:
    """Return the table for the certificates of a proposal."""
    shared_cells = _find_shared([_list_cells(certificate) for certificate in certificates])
    shared_notes = _find_shared([_list_notes(certificate) for certificate in certificates])
    # A hook for all of certbot's certificates doesn't apply to a site without a certificate.
    shared_stops = _find_shared([_list_stops(certificate) for certificate in certificates if certificate.old_client])
    columns = [
        label for label, read in _COLUMNS.items() if label not in dict(shared_cells) and any(map(read, certificates))
    ]
    rows = [
        ProposalRow(
            certificate=certificate,
            cells=[(label, _COLUMNS[label](certificate)) for label in columns],
            notes=[
                note
                for note in (*_list_notes(certificate), *_list_stops(certificate))
                if note not in (*shared_notes, *shared_stops)
            ],
        )
        for certificate in certificates
    ]
    shared_facts = [*shared_cells, *shared_notes, *((_SHARED_STOP_LABEL, text) for _, text in shared_stops)]
    return ProposalTable(columns=columns, rows=rows, shared_facts=shared_facts)


def _find_shared(fact_lists: Sequence[Sequence[_Fact]]) -> Sequence[_Fact]:
    """Return the facts that are in all lists. A single list shares nothing."""
    if len(fact_lists) <= 1:
        return []
    return [fact for fact in fact_lists[0] if all(fact in facts for facts in fact_lists)]


def _list_cells(certificate: MigrationCertificateResponse) -> Sequence[_Fact]:
    return [(label, read(certificate)) for label, read in _COLUMNS.items() if read(certificate)]


def _list_notes(certificate: MigrationCertificateResponse) -> Sequence[_Fact]:
    notes = [
        ("Changes the certificate", certificate.changes.partition("/")[2]),
        ("Adds", ", ".join(certificate.added_names)),
        ("Drops", ", ".join(certificate.dropped_names)),
        ("Missing from DNS", ", ".join(certificate.missing_names)),
        ("Receives the existing key", certificate.reuses.partition("/")[2]),
        ("Reissues for a new key", certificate.takes_over.partition("/")[2]),
        ("Gets its own certificate beside", certificate.sibling.partition("/")[2]),
        ("New TLSA record", certificate.tlsa_record),
        ("Not selected by default", certificate.unselected_reason),
        ("Can\N{RIGHT SINGLE QUOTATION MARK}t be selected", certificate.obstacle),
    ]
    return [(label, text) for label, text in notes if text]


def _list_stops(certificate: MigrationCertificateResponse) -> Sequence[_Fact]:
    return [(_STOP_LABEL, stop) for stop in certificate.stops]
