"""Combines a new report with a host's previous report, to which other agents of the host may have contributed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import compress
from operator import attrgetter, not_

import attrs
from msgspec.structs import replace

from acme_manager.domain.hosts.automatic_sync import MAX_PENDING_NAMES
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.report_limits import MAX_CRLS
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import OFFLINE_AFTER, HostReport

REFRESH_INTERVAL_MS = 3600 * 1000  # an unchanged report is stored only if the last one is older
_MAX_SENDERS_PER_HOST = 100


def keep_sites_of_stopped_server(sent: HostReport, previous: HostReport | None) -> HostReport:
    """Return the report with the last known sites, which an agent can't read while their web server is stopped."""
    if previous is None or sent.report.sites is not None or not sent.report.has_silent_service:
        return sent
    report = attrs.evolve(sent.report, sites=previous.report.sites, omitted_sites=previous.report.omitted_sites)
    return replace(sent, report=report)


def track_automatic_additions(sent: HostReport, previous: HostReport | None) -> HostReport:
    """Return the report with the time since which automatic sync has been adding each name."""
    status = sent.report.automatic_sync
    if status is None:
        return sent
    earlier_times = previous.adding_since if previous else {}
    names = status.list_names_being_added(sent.report.sites or ())[:MAX_PENDING_NAMES]
    return replace(sent, adding_since={name: earlier_times.get(name, sent.at) for name in names})


def merge_report(
    sent: HostReport, previous: HostReport | None, sender: str, can_see: Callable[[InstalledCertificate], bool] | None
) -> HostReport | None:
    """Return a host's record after a report with the token `sender`; None if the previous record stays."""
    report = sent.report
    senders: tuple[str, ...] = (sender,) if sender else ()
    crl_senders = {crl.issuer: sender for crl in report.crls}
    if previous is None:
        return replace(sent, senders=senders, crl_senders=crl_senders)
    visible = [can_see is None or can_see(installed) for installed in previous.report.certificates]
    if visible and not (report.certificates or any(visible) or report.crls or sender in previous.crl_senders.values()):
        return None  # the host is another agent's
    new = _merge_hidden_certificates(sent, list(compress(previous.report.certificates, map(not_, visible))), previous)
    if can_see is not None:
        new = _merge_crls_of_other_agents(new, previous, sender)
    if new.earlier and new.machine is None and previous.machine and previous.machine.token_id != sender:
        new = replace(new, machine=previous.machine)  # another agent of the host has identified the machine
    oldest_report_time = previous.get_oldest_report_time(compress(previous.report.certificates, visible))
    oldest_report_time = min(oldest_report_time, previous.sender_times.get(sender, previous.at))
    senders = tuple(dict.fromkeys((*previous.senders, *senders)))[-_MAX_SENDERS_PER_HOST:]
    is_unchanged = (previous.report.comparison_key, previous.senders) == (new.report.comparison_key, senders)
    is_unchanged &= sender not in previous.former_senders and new.machine == previous.machine
    is_unchanged &= not (previous.was_refused or previous.sent_superseded_secret)
    is_agent_back = bool(previous.disconnected_at) and all(visible)
    if is_unchanged and not is_agent_back and abs(new.at - oldest_report_time) < REFRESH_INTERVAL_MS:
        return None
    new = replace(new, redeliver=previous.redeliver, setbacks=previous.setbacks)
    if not is_agent_back:  # an agent that is back may run from cron now
        new = replace(new, keeps_stream=previous.keeps_stream, disconnected_at=previous.disconnected_at)
    if _has_install_time_gone_backwards(previous.report, report):
        new = replace(new, setbacks=(*previous.setbacks[-1:], new.at))
    return replace(new, senders=senders, crl_senders={**new.crl_senders, **crl_senders})


def _merge_hidden_certificates(
    new: HostReport, hidden: Sequence[InstalledCertificate], previous: HostReport
) -> HostReport:
    """Return the new report plus the previously reported certificates that its sender can't see."""
    if not hidden:
        return new
    certificates = sorted(
        (*new.report.certificates, *hidden), key=lambda installed: installed.build_certificate_key(new.owner)
    )
    report = attrs.evolve(new.report, certificates=tuple(certificates))
    report = _merge_sites_of_hidden_certificates(report, hidden, previous.report)
    if new.machine is None and report.automatic_sync is None:  # only an enrolled agent can sync
        report = attrs.evolve(report, automatic_sync=previous.report.automatic_sync)
        new = replace(new, adding_since=previous.adding_since)
    return replace(
        new,
        report=report,
        earlier={
            installed.build_certificate_key(new.owner): previous.last_reported_at(installed) for installed in hidden
        },
    )


def _merge_sites_of_hidden_certificates(
    new: AgentHostReport, hidden: Sequence[InstalledCertificate], previous: AgentHostReport
) -> AgentHostReport:
    """Return the new report, in which the sites with another agent's certificate are as that agent has reported."""
    if new.sites is None:
        return attrs.evolve(new, sites=previous.sites, omitted_sites=previous.omitted_sites)
    hidden_ids = {installed.id_without_owner for installed in hidden}
    kept = [site for site in previous.sites or () if site.certificate in hidden_ids]
    kept_names = {(site.web_server, site.names) for site in kept}
    own = [
        site
        for site in new.sites
        if site.certificate not in hidden_ids and (site.web_server, site.names) not in kept_names
    ]
    merged = new.with_sites([*own, *kept])
    return attrs.evolve(merged, omitted_sites=merged.omitted_sites + new.omitted_sites)


def _merge_crls_of_other_agents(new: HostReport, previous: HostReport, sender: str) -> HostReport:
    """Return the report with the CRLs that other agents of the same host have reported.

    Such a CRL is forgotten a week after its expiry, because its agent may no longer exist.
    """
    reported = {crl.issuer for crl in new.report.crls}
    forget_before = from_unix_milliseconds(new.at) - OFFLINE_AFTER
    others = [
        crl
        for crl in previous.report.crls
        if crl.issuer not in reported
        and previous.crl_senders.get(crl.issuer, sender) != sender
        and crl.expires_at > forget_before
    ]
    crls = sorted([*new.report.crls, *others][:MAX_CRLS], key=attrgetter("issuer", "next_update"))
    crl_senders = {crl.issuer: previous.crl_senders[crl.issuer] for crl in others}
    return replace(new, report=attrs.evolve(new.report, crls=tuple(crls)), crl_senders=crl_senders)


def track_current_senders(new: HostReport, previous: HostReport, sender: str) -> HostReport:
    """Return the report with the tokens that the host still uses, after a report with the token `sender`.

    A new token replaces the earlier tokens, except those of other agents whose certificates or CRLs stay in the report.
    A replaced token that reports again belongs to another machine with this name, and counts until a week of silence.
    """
    sender_times = {sender: new.at}
    times_of_other_agents = set(new.earlier.values())
    silent_before = new.at - OFFLINE_AFTER // timedelta(milliseconds=1)
    for token_id in previous.current_senders:
        reported_at = previous.sender_times.get(token_id, new.oldest_report_time)
        is_other_agent = reported_at in times_of_other_agents or token_id in new.crl_senders.values()
        is_other_machine = sender in previous.senders and previous.sender_times.get(token_id, 0) > silent_before
        if is_other_agent or is_other_machine:
            sender_times.setdefault(token_id, reported_at)
    former_senders = {
        token_id: previous.former_senders.get(token_id, new.at)
        for token_id in new.senders
        if token_id not in sender_times
    }
    return replace(new, sender_times=sender_times, former_senders=former_senders)


def remove_sender(host: HostReport, token_id: str) -> HostReport:
    """Return the report without a token that has turned out to belong to another machine with the same name."""
    return replace(
        host,
        senders=tuple(sender for sender in host.senders if sender != token_id),
        sender_times={sender: at for sender, at in host.sender_times.items() if sender != token_id},
        former_senders={sender: at for sender, at in host.former_senders.items() if sender != token_id},
    )


def _has_install_time_gone_backwards(previous: AgentHostReport, new: AgentHostReport) -> bool:
    """Return whether a certificate's reported installation time is earlier than in the previous report."""
    previous_times = {
        (installed.build_certificate_key(""), installed.fingerprint): installed.installation_time
        for installed in previous.certificates
        if installed.installation_time
    }
    times = (
        (previous_times.get((installed.build_certificate_key(""), installed.fingerprint)), installed.installation_time)
        for installed in new.certificates
    )
    return any(new_time < previous_time for previous_time, new_time in times if previous_time and new_time)
