"""`acme-manager-client report`: sends certificates from files, nmap scans and certspotter to the server."""

from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from pathlib import Path

import attrs
import httpx
import trio

from acme_manager.agent.adopt import list_files_recursively
from acme_manager.agent.flags import PASSWORD_HINT
from acme_manager.agent.run import INCOMPLETE, OK, AgentRunner
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.report import get_reported_host_name
from acme_manager.common.errors import AcmeManagerError, ConfigInvalid, InvalidRequest, NotFound
from acme_manager.common.util.files import write_text_atomically
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.discovery.discovered import build_discovery_report_from_file

OpenServerClient = Callable[[], AbstractAsyncContextManager[ServerClient]]
DiscoveryEntry = dict[str, str]
"""One element of `found` in a request to `POST /api/v1/findings`."""

_CERTSPOTTER = "certspotter"
_DISCOVERY_EVENT = "discovered_cert"
_QUEUE_FOLDER = "acme-manager-queue"
_ARCHIVE_FOLDERS = frozenset({"archive", "archives"})  # where certbot and lego keep replaced certificates


class ReportQueueWriteFailed(AcmeManagerError):
    """A certificate from certspotter could be neither reported nor queued."""


@attrs.define
class _CollectedCertificates:
    """The certificates and errors from reading the files that the user named."""

    entries_by_source: dict[str, dict[str, DiscoveryEntry]] = attrs.Factory(dict)
    errors: list[str] = attrs.Factory(list)  # about files that were named
    skipped: list[str] = attrs.Factory(list)  # files and folders inside a named folder that could not be read
    needs_password: bool = False


async def run_report_command(runner: AgentRunner, connect: OpenServerClient, paths: Sequence[str]) -> int:
    """Report the certificates in files and folders, or act as certspotter's hook. Returns the exit code."""
    if paths:
        return await _report_certificate_files(runner, connect, paths)
    if not _has_certspotter_event(runner.environ) and "CERTSPOTTER_STATE_DIR" not in runner.environ:
        raise NotFound("specify files or directories with certificates, or the output of `nmap --script ssl-cert -oX`")
    if runner.flags.dry_run:
        raise InvalidRequest("-dry-run can't preview certspotter's events: specify files, or remove -dry-run")
    return await _run_certspotter_hook(runner, connect)


async def _report_certificate_files(runner: AgentRunner, connect: OpenServerClient, paths: Sequence[str]) -> int:
    password = runner.flags.read_password()
    collected = await trio.to_thread.run_sync(_collect_certificates, paths, runner.clock.now(), password)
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


def _collect_certificates(paths: Sequence[str], now: datetime, password: str = "") -> _CollectedCertificates:
    """Read files and folders. Each certificate is collected once for each address. Blocks."""
    collected = _CollectedCertificates()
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
    path: Path, now: datetime, password: str, collected: _CollectedCertificates, *, in_folder: bool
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


async def _run_certspotter_hook(runner: AgentRunner, connect: OpenServerClient) -> int:
    """Report the certificate that certspotter has just found, and any that could not be reported earlier.

    certspotter exits when a hook fails, which would leave the logs unmonitored. Therefore a certificate is queued on
    disk while the server can't accept it, and the hook succeeds. Without an event, only the queue is sent.
    """
    environ = runner.environ
    state_folder = environ.get("CERTSPOTTER_STATE_DIR") or Path(environ.get("HOME", "/"), ".certspotter")
    queue = Path(state_folder, _QUEUE_FOLDER)
    if not _has_certspotter_event(environ):
        await _send_queued_reports(queue, connect)
        return OK
    if environ.get("EVENT", _DISCOVERY_EVENT) != _DISCOVERY_EVENT:
        print(environ.get("SUMMARY", ""), file=sys.stderr)  # such as a log that is down
        return OK
    entries = await trio.to_thread.run_sync(_read_certspotter_event_entries, environ, runner.clock.now())
    try:
        await _send_queued_reports(queue, connect)
        async with connect() as server_client:
            await _send_certspotter_entries(server_client, entries)
    except (ServerUnavailable, ServerRejectedRequest, ConfigInvalid) as error:
        await trio.to_thread.run_sync(_queue_entries_on_disk, queue, entries)
        print(
            f"the certificate could not be reported to the ACME Manager server: {error}. The report is queued in "
            f"{queue}, and is sent the next time this command runs",
            file=sys.stderr,
        )
    return OK


def _has_certspotter_event(environ: Mapping[str, str]) -> bool:
    return "EVENT" in environ or "LOG_URI" in environ


def _read_certspotter_event_entries(environ: Mapping[str, str], now: datetime) -> list[DiscoveryEntry]:
    """Read the certificate of a discovery event. Its location is the entry in the Certificate Transparency log."""
    collected = _collect_certificates([environ["CERT_FILENAME"]] if environ.get("CERT_FILENAME") else [], now)
    for message in collected.errors:
        print(message, file=sys.stderr)
    location = f"{environ.get('LOG_URI', '').rstrip('/')}#{environ.get('ENTRY_INDEX', '')}"
    return [
        entry | {"place": location} for entries in collected.entries_by_source.values() for entry in entries.values()
    ]


def _queue_entries_on_disk(queue: Path, entries: Sequence[DiscoveryEntry]) -> None:
    """Write entries to the queue folder.

    Raises ReportQueueWriteFailed; certspotter then repeats the event at its next start.
    """
    text = json.dumps(entries)
    try:
        queue.mkdir(parents=True, exist_ok=True)
        write_text_atomically(queue / f"{hashlib.sha256(text.encode()).hexdigest()}.json", text)
    except OSError as error:
        raise ReportQueueWriteFailed(
            f"the certificate could be neither reported to the server nor queued in {queue}: {error.strerror}. Set "
            "CERTSPOTTER_STATE_DIR to certspotter's state directory"
        ) from error


async def _send_queued_reports(queue: Path, connect: OpenServerClient) -> None:
    files = sorted(await trio.Path(queue).glob("*.json"))
    if not files:
        return
    async with connect() as server_client:
        for file in files:
            try:
                entries = json.loads(await file.read_bytes())
            except FileNotFoundError:  # certspotter runs hooks concurrently, and another hook has sent this file
                continue
            except (OSError, ValueError) as error:
                print(
                    f"{file} can't be read, and is skipped: {error}. The certificates queued in this file were not "
                    "reported; fix or delete the file",
                    file=sys.stderr,
                )
                continue
            await _send_certspotter_entries(server_client, entries)
            await file.unlink(missing_ok=True)


async def _send_certspotter_entries(server_client: ServerClient, entries: Sequence[DiscoveryEntry]) -> None:
    """Report certspotter's entries to the server. Raises the server client's errors if a retry may help."""
    if not entries:
        return
    try:
        await server_client.report_discovered_certificates({"by": _CERTSPOTTER, "found": entries})
    except ServerRejectedRequest as error:
        if error.status != httpx.codes.BAD_REQUEST:
            raise
        print(error, file=sys.stderr)
    else:
        print(f"{len(entries)} certificate(s) reported to the server, source: {_CERTSPOTTER}")
