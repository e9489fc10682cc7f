"""Collects the certificates in files, folders and nmap scans, in the form of a report to the server."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

import attrs

from acme_manager.agent.discovery.importable import list_files_recursively
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.discovery.discovered import build_discovery_report_from_file

DiscoveryEntry = dict[str, str]
"""One element of `found` in a request to `POST /api/v1/discovery`."""

_ARCHIVE_FOLDERS = frozenset({"archive", "archives"})  # where certbot and lego keep replaced certificates


@attrs.define
class CollectedCertificates:
    """The certificates and errors from reading the files that the user named."""

    entries_by_source: dict[str, dict[str, DiscoveryEntry]] = attrs.Factory(dict)
    errors: list[str] = attrs.Factory(list)  # about files that were named
    skipped: list[str] = attrs.Factory(list)  # expired certificates, and unreadable files in a named folder
    needs_password: bool = False


def collect_certificates(paths: Sequence[str], now: datetime, password: str = "") -> CollectedCertificates:
    """Read files and folders. Each certificate is collected once for each address. Blocks."""
    collected = CollectedCertificates()
    for named_path in map(Path, paths):
        if not named_path.is_dir():
            problem = _collect_certificates_from_file(named_path, now, password, collected, in_folder=False)
            if problem:
                collected.errors.append(f"{named_path}: {problem}")
            continue
        for path in list_files_recursively(named_path, _ARCHIVE_FOLDERS, collected.skipped):
            problem = _collect_certificates_from_file(path, now, password, collected, in_folder=True)
            if problem:
                collected.skipped.append(f"{path}: {problem}")
    return collected


def _collect_certificates_from_file(
    path: Path, now: datetime, password: str, collected: CollectedCertificates, *, in_folder: bool
) -> str:
    """Add the certificates in a file to `collected`. Returns the problem to show, or an empty string."""
    try:
        file = PkiFile(path.read_bytes(), name=str(path), password=password)
    except OSError as error:
        return str(error.strerror)
    try:
        discovery = build_discovery_report_from_file(file, now, f"{get_reported_host_name()}:{path.absolute()}")
    except InvalidRequest as error:
        collected.needs_password |= file.needs_password
        return "" if in_folder and not file.problems else str(error)  # a folder has other kinds of files, too
    if discovery.expired_count:
        collected.skipped.append(f"{path}: expired certificates were skipped: {discovery.expired_count}")
    entries = collected.entries_by_source.setdefault(discovery.report.by, {})
    for discovered in discovery.report.found:
        entries.setdefault(discovered.place + discovered.certificate, attrs.asdict(discovered))
    return ""
