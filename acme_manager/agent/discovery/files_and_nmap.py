"""Reports the certificates in files, folders and nmap scans to the server."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from pathlib import Path

import attrs
import trio

from acme_manager.agent.flags import PASSWORD_HINT
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.operations.adopt import list_files_recursively
from acme_manager.agent.run.runner import INCOMPLETE, OK, AgentRunner
from acme_manager.agent.server.client import ServerClient
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.discovery.discovered import build_discovery_report_from_file

OpenServerClient = Callable[[], AbstractAsyncContextManager[ServerClient]]
DiscoveryEntry = dict[str, str]
"""One element of `found` in a request to `POST /api/v1/findings`."""

_ARCHIVE_FOLDERS = frozenset({"archive", "archives"})  # where certbot and lego keep replaced certificates


@attrs.define
class CollectedCertificates:
    """The certificates and errors from reading the files that the user named."""

    entries_by_source: dict[str, dict[str, DiscoveryEntry]] = attrs.Factory(dict)
    errors: list[str] = attrs.Factory(list)  # about files that were named
    skipped: list[str] = attrs.Factory(list)  # files and folders inside a named folder that could not be read
    needs_password: bool = False


async def report_certificate_files(runner: AgentRunner, connect: OpenServerClient, paths: Sequence[str]) -> int:
    """Report the certificates in files, folders and nmap scans. Returns the exit code."""
    password = runner.flags.read_password()
    collected = await trio.to_thread.run_sync(collect_certificates, paths, runner.clock.now(), password)
    async with connect() as server_client:
        for source, entries in collected.entries_by_source.items():
            if runner.flags.dry_run:
                print(f"{len(entries)} certificate(s) would be reported to the server, source: {source}")
                print(*(f"  {entry['place'] or entry['file']}" for entry in entries.values()), sep="\n")
                continue
            await server_client.report_discovered_certificates({"by": source, "found": list(entries.values())})
            print(f"{len(entries)} certificate(s) reported to the server, source: {source}")
    for message in (*collected.errors, *collected.skipped):
        print(message, file=sys.stderr)
    if collected.needs_password and not password:
        print(PASSWORD_HINT, file=sys.stderr)
    if collected.errors or (collected.skipped and not collected.entries_by_source):
        return INCOMPLETE
    return OK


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
        findings = build_discovery_report_from_file(file, now, f"{get_reported_host_name()}:{path.absolute()}")
    except InvalidRequest as error:
        collected.needs_password |= file.needs_password
        return "" if in_folder and not file.problems else str(error)  # a folder has other kinds of files, too
    entries = collected.entries_by_source.setdefault(findings.by, {})
    for discovered in findings.found:
        entries.setdefault(discovered.place + discovered.certificate, attrs.asdict(discovered))
    return ""
