"""Builds and sends this host's status report: the installed certificates, and whether services serve them."""

from __future__ import annotations

import re
import socket
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime

import httpx
import structlog

from acme_manager import __version__
from acme_manager.agent.config.model import KeyRenewal
from acme_manager.agent.planning import Situation, Subject
from acme_manager.agent.server.client import Manager, ManagerRefused
from acme_manager.agent.state.model import KnownCertificate
from acme_manager.agent.verification.probe import ProbeResult
from acme_manager.domain import host_report
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import waits
from acme_manager.domain.discovery import AGENT
from acme_manager.domain.times import rfc3339
from acme_manager.errors import AcmeManagerError

_log = structlog.get_logger(__name__)

_DAY = 86400.0
_AGAIN = 3600.0  # the server counts a host as offline after a week without a report
_FOREIGN = re.compile(r"[^A-Za-z0-9._:-]")


def this_host() -> str:
    """Return this host's name, with only the characters that a report may contain."""
    return _FOREIGN.sub("-", socket.gethostname())[:253] or "localhost"


async def listed_elsewhere(manager: Manager, certificate: Certificate | KnownCertificate) -> Mapping[str, str]:
    """Return the other hosts whose configuration lists a certificate, with their installed fingerprints."""
    return {
        host: fingerprint for host, fingerprint in (await manager.listed_on(certificate)).items() if host != this_host()
    }


def report_of(
    host: str, situation: Situation, looks: Mapping[str, ProbeResult], at: float, *, pull: bool = False
) -> host_report.Report:
    """Build a report from the files on disk and the `probe_results`, by identity. `probed_at` is in Unix seconds.

    If there are more certificates than the server accepts, the last ones by name are left out. In pull mode (`pull`),
    no certificate is reported as listed, because the host installs the server's certificates whatever its configuration
    lists.
    """
    certificates = [
        _installed(situation.subject(identity), looks.get(identity), at, pull=pull)
        for identity, disk in sorted(situation.disk.items())
        if disk.fingerprint
    ]
    return host_report.Report(
        host=host, version=__version__, certificates=tuple(certificates[: host_report.MOST_CERTIFICATES])
    )


class Reporter:
    """Sends a host's report when something has changed, otherwise once an hour."""

    def __init__(self) -> None:
        self.last: host_report.Report | None = None  # the latest report about this host
        self._sent = dict[str, tuple[host_report.Facts, float]]()  # with the next due time
        self._found: tuple[Sequence[Mapping[str, str]], float] = (), 0.0  # with the next due time

    async def offer(self, manager: Manager, report: host_report.Report, now: float) -> None:
        """Send a report if it is due; `now` is in Unix seconds. Failures are only logged."""
        last_facts, due_at = self._sent.get(report.host, (None, 0.0))
        if report.facts == last_facts and waits(due_at, now, _AGAIN):
            return
        try:
            await manager.report(host_report.report_to_json(report))
        except ManagerRefused as error:
            if error.status != httpx.codes.NOT_FOUND:  # the server does not support reports
                _log.warning(
                    "the server rejected this host's status report, so the Hosts page of the web UI may be out of "
                    "date. Certificates are installed as usual; fix the cause shown in the err field",
                    err=str(error),
                    told="silent",
                )
        except AcmeManagerError as error:  # the next run retries
            _log.warning(
                "this host's status report could not be sent to the server, the next run retries. No action is needed "
                "unless this repeats",
                err=str(error),
                told="silent",
            )
            return
        self._sent[report.host] = report.facts, now + _AGAIN

    async def offer_found(self, manager: Manager, found: Sequence[Mapping[str, str]], now: float) -> None:
        """Report this host's discovered certificates if they have changed, otherwise once a day."""
        last_discovered, due_at = self._found
        if found == last_discovered and waits(due_at, now, _DAY):
            return
        interval = _DAY
        try:
            await manager.tell_found({"by": AGENT.format(this_host()), "complete": True, "found": found})
        except AcmeManagerError as error:  # the server may be older
            _log.debug("discovered certificates could not be reported to the server", err=str(error))
            interval = _AGAIN
        self._found = found, now + interval


def _installed(one: Subject, look: ProbeResult | None, at: float, *, pull: bool) -> host_report.Installed:
    configured = one.wanted
    server_certificate = one.present
    entry = one.entry
    fingerprint = one.disk.fingerprint
    name_source = next(
        (candidate for candidate in (configured, server_certificate, entry) if candidate is not None),
        KnownCertificate(issuer="", domain="", name=one.identity),
    )
    return host_report.Installed(
        issuer=name_source.issuer,
        domain=name_source.domain,
        name=name_source.name,
        fingerprint=fingerprint,
        serial=server_certificate.serial
        if server_certificate is not None and server_certificate.fingerprint == fingerprint
        else "",
        installed_at=_time(entry.installed_at) if entry is not None and entry.installed_at else "",
        check=configured.check.partition(" ")[0] if configured is not None else "",
        served=None if look is None or look.unseen else served_as(look, look.why, at),
        unseen=printable(look.why) if look is not None and look.unseen else "",
        listed=configured is not None and not pull,
        keep_key=configured is not None and configured.key_renewal is KeyRenewal.KEEP,
    )


def served_as(shown: ProbeResult, why: str, at: float) -> host_report.Served:
    """Convert a probe result to its form in a report. `probed_at` is in Unix seconds."""
    return host_report.Served(
        ok=shown.ok,
        why=printable(why),
        serial="" if shown.foreign else shown.serial,
        at=_time(at),
        not_after=rfc3339(shown.not_after) if shown.not_after and not shown.foreign else "",
    )


def printable(text: str) -> str:
    """Replace unprintable characters, and truncate the text to the length that a report allows."""
    return "".join(character if character.isprintable() else "?" for character in text)[: host_report.LONGEST_WHY]


def _time(seconds: float) -> str:
    return rfc3339(datetime.fromtimestamp(seconds, UTC))
