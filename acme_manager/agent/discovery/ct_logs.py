"""The hook for certspotter, which reports certificates from Certificate Transparency (CT) logs to the server."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from datetime import datetime
from pathlib import Path

import attrs
import httpx
import trio

from acme_manager.agent.discovery.files_and_nmap import DiscoveryEntry, collect_certificates
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.common.errors import AcmeManagerError, ConfigInvalid
from acme_manager.common.util.files import write_text_atomically

_CERTSPOTTER = "certspotter"
_DISCOVERY_EVENT = "discovered_cert"
_QUEUE_FOLDER = "acme-manager-queue"


class ReportQueueWriteFailed(AcmeManagerError):
    """A certificate from certspotter could be neither reported nor queued."""


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertspotterHook:
    """Reports the certificates that certspotter finds.

    certspotter exits when a hook fails, which would leave the logs unmonitored. Therefore a certificate is queued on
    disk while the server can't accept it, and the hook succeeds.
    """

    connect: Callable[[], AbstractAsyncContextManager[ServerClient]]
    on_reported: Callable[[int, str], None]  # takes the number of certificates, and their source
    on_problem: Callable[[str], None]

    async def handle_event(self, environ: Mapping[str, str], now: datetime) -> None:
        """Report the event's certificate, and any that could not be reported earlier. There may be no event."""
        state_folder = environ.get("CERTSPOTTER_STATE_DIR") or Path(environ.get("HOME", "/"), ".certspotter")
        queue = Path(state_folder, _QUEUE_FOLDER)
        if not has_certspotter_event(environ):
            await self._send_queued_reports(queue)
            return
        if environ.get("EVENT", _DISCOVERY_EVENT) != _DISCOVERY_EVENT:
            self.on_problem(environ.get("SUMMARY", ""))  # such as a log that is down
            return
        entries = await trio.to_thread.run_sync(self._read_event_entries, environ, now)
        try:
            await self._send_queued_reports(queue)
            async with self.connect() as server_client:
                await self._send_entries(server_client, entries)
        except (ServerUnavailable, ServerRejectedRequest, ConfigInvalid) as error:
            await trio.to_thread.run_sync(_queue_entries_on_disk, queue, entries)
            self.on_problem(
                f"the certificate could not be reported to the ACME Manager server: {error}. The report is queued in "
                f"{queue}, and is sent the next time this command runs"
            )

    def _read_event_entries(self, environ: Mapping[str, str], now: datetime) -> list[DiscoveryEntry]:
        """Read the certificate of a discovery event. Its location is the entry in the Certificate Transparency log."""
        collected = collect_certificates([environ["CERT_FILENAME"]] if environ.get("CERT_FILENAME") else [], now)
        for message in collected.errors:
            self.on_problem(message)
        location = f"{environ.get('LOG_URI', '').rstrip('/')}#{environ.get('ENTRY_INDEX', '')}"
        return [
            entry | {"place": location}
            for entries in collected.entries_by_source.values()
            for entry in entries.values()
        ]

    async def _send_queued_reports(self, queue: Path) -> None:
        files = sorted(await trio.Path(queue).glob("*.json"))
        if not files:
            return
        async with self.connect() as server_client:
            for file in files:
                try:
                    entries = json.loads(await file.read_bytes())
                except FileNotFoundError:  # certspotter runs hooks concurrently, and another hook has sent this file
                    continue
                except (OSError, ValueError) as error:
                    self.on_problem(
                        f"{file} can't be read, and is skipped: {error}. The certificates queued in this file were "
                        "not reported; fix or delete the file"
                    )
                    continue
                await self._send_entries(server_client, entries)
                await file.unlink(missing_ok=True)

    async def _send_entries(self, server_client: ServerClient, entries: Sequence[DiscoveryEntry]) -> None:
        """Report certspotter's entries to the server. Raises the server client's errors if a retry may help."""
        if not entries:
            return
        try:
            await server_client.report_discovered_certificates({"by": _CERTSPOTTER, "found": entries})
        except ServerRejectedRequest as error:
            if error.status != httpx.codes.BAD_REQUEST:
                raise
            self.on_problem(str(error))
        else:
            self.on_reported(len(entries), _CERTSPOTTER)


def has_certspotter_event(environ: Mapping[str, str]) -> bool:
    """Return whether certspotter has started this process as its hook."""
    return "EVENT" in environ or "LOG_URI" in environ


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
