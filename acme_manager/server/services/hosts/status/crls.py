"""Evaluates the expiry of the CRLs that hosts have reported."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime

import msgspec

from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.hosts.status.refusal import Refusal, is_refused_while_running


class HostCrl(msgspec.Struct, frozen=True, kw_only=True):
    """The most urgent CRL that a host has for an issuer. From `warning_at` on, it is `expiring`."""

    issuer: str
    expires_at: datetime
    warning_at: datetime
    expiring: bool
    expired: bool


def list_most_urgent_crls(host: HostReport, now: datetime, refusal: Refusal | None) -> list[HostCrl]:
    """Return the most urgent CRL of each issuer that a host has reported."""
    agent_stopped = has_agent_stopped_reporting(host, now)
    by_issuer = dict[str, HostCrl]()
    for crl in sorted(host.report.crls, key=lambda crl: crl.expires_at):
        if is_crl_state_unknown(host, crl, refusal):
            continue
        warning_at = crl.compute_warning_time(agent_stopped=agent_stopped)
        chosen = by_issuer.get(crl.issuer)
        if chosen is None or (not chosen.expiring and warning_at < chosen.warning_at):
            by_issuer[crl.issuer] = HostCrl(
                issuer=crl.issuer,
                expires_at=crl.expires_at,
                warning_at=warning_at,
                expiring=warning_at <= now,
                expired=crl.expires_at <= now,
            )
    return list(by_issuer.values())


def is_crl_state_unknown(host: HostReport, crl: InstalledCrl, refusal: Refusal | None) -> bool:
    """Return True if a refused agent has probably replaced the reported CRL: downloads of CRLs need no token."""
    return not crl.update_failed and (host.was_refused or is_refused_while_running(host, refusal))


def iter_crl_transition_times(host: HostReport) -> Iterator[float]:
    """Yield the Unix times at which a host's CRLs can become stuck, expiring or expired while its report stays."""
    for crl in host.report.crls:
        yield crl.compute_warning_time(agent_stopped=True).timestamp()
        yield crl.overdue_at.timestamp()
        yield crl.expires_at.timestamp()


def is_crl_update_stuck(host: HostReport, crl: InstalledCrl, now: datetime) -> bool:
    """Return True if nothing suggests that the host will replace the CRL before it expires."""
    return crl.update_failed or crl.overdue_at <= now or has_agent_stopped_reporting(host, now)


def has_agent_stopped_reporting(host: HostReport, now: datetime) -> bool:
    """Return True if the host's last report is so old that its CRLs are probably not updated anymore."""
    return host.at < to_unix_milliseconds(now - UNVERIFIED_AFTER)
