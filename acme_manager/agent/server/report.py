"""The report to the server about this host: installed certificates, and which of them services show."""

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
from acme_manager.domain import host_report as told
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.clock_skew import waits
from acme_manager.domain.discovery import AGENT
from acme_manager.domain.times import rfc3339
from acme_manager.errors import AcmeManagerError

_log = structlog.get_logger(__name__)

_DAY = 86400.0
_AGAIN = 3600.0  # seconds: for the server, hosts that have not reported for a week are silent
_FOREIGN = re.compile(r"[^A-Za-z0-9._:-]")


def this_host() -> str:
    """Return this host's name, with only the characters that a report may contain."""
    return _FOREIGN.sub("-", socket.gethostname())[:253] or "localhost"


async def listed_elsewhere(manager: Manager, certificate: Certificate | KnownCertificate) -> Mapping[str, str]:
    """Return the other hosts that list a certificate, with the fingerprints of what they have installed."""
    return {host: seen for host, seen in (await manager.listed_on(certificate)).items() if host != this_host()}


def report_of(
    host: str, situation: Situation, looks: Mapping[str, ProbeResult], at: float, *, pull: bool = False
) -> told.Report:
    """Build a report from what a run has found on disk, and of services: `looks`, by identity, in Unix seconds `at`.

    If there are more certificates than the server accepts, the last ones by name are left out. In pull mode (`pull`),
    a host has what the server has, whatever its configuration lists.
    """
    found = [
        _installed(situation.subject(identity), looks.get(identity), at, pull=pull)
        for identity, disk in sorted(situation.disk.items())
        if disk.fingerprint
    ]
    return told.Report(host=host, version=__version__, certificates=tuple(found[: told.MOST_CERTIFICATES]))


class Reporter:
    """Sends a host's report when something has changed, otherwise once an hour."""

    def __init__(self) -> None:
        self.last: told.Report | None = None  # of this host
        self._sent = dict[str, tuple[told.Facts, float]]()  # by host, with when the next one is due
        self._found: tuple[Sequence[Mapping[str, str]], float] = (), 0.0  # likewise

    async def offer(self, manager: Manager, report: told.Report, now: float) -> None:
        """Send a report if it is due; `now` is in Unix seconds. Failures are only logged."""
        last, due = self._sent.get(report.host, (None, 0.0))
        if report.facts == last and waits(due, now, _AGAIN):
            return
        try:
            await manager.report(told.report_to_json(report))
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
        """Tell which certificates of others this host has, if that has changed, otherwise once a day."""
        last, due = self._found
        if found == last and waits(due, now, _DAY):
            return
        pause = _DAY
        try:
            await manager.tell_found({"by": AGENT.format(this_host()), "complete": True, "found": found})
        except AcmeManagerError as error:  # the server may be older
            _log.debug("discovered certificates could not be reported to the server", err=str(error))
            pause = _AGAIN
        self._found = found, now + pause


def _installed(one: Subject, look: ProbeResult | None, at: float, *, pull: bool) -> told.Installed:
    wanted, present, entry, seen = one.wanted, one.present, one.entry, one.disk.fingerprint
    named = next(
        (known for known in (wanted, present, entry) if known is not None),
        KnownCertificate(issuer="", domain="", name=one.identity),
    )
    return told.Installed(
        issuer=named.issuer,
        domain=named.domain,
        name=named.name,
        fingerprint=seen,
        serial=present.serial if present is not None and present.fingerprint == seen else "",
        installed_at=_time(entry.installed_at) if entry is not None and entry.installed_at else "",
        check=wanted.check.partition(" ")[0] if wanted is not None else "",
        served=None if look is None or look.unseen else served_as(look, look.why, at),
        unseen=printable(look.why) if look is not None and look.unseen else "",
        listed=wanted is not None and not pull,
        keep_key=wanted is not None and wanted.key_renewal is KeyRenewal.KEEP,
    )


def served_as(shown: ProbeResult, why: str, at: float) -> told.Served:
    """Return what a service has shown at a time (Unix seconds) as a report has it."""
    return told.Served(
        ok=shown.ok,
        why=printable(why),
        serial="" if shown.foreign else shown.serial,
        at=_time(at),
        not_after=rfc3339(shown.not_after) if shown.not_after and not shown.foreign else "",
    )


def printable(text: str) -> str:
    """Return a text as a report may have it."""
    return "".join(c if c.isprintable() else "?" for c in text)[: told.LONGEST_WHY]


def _time(seconds: float) -> str:
    return rfc3339(datetime.fromtimestamp(seconds, UTC))
