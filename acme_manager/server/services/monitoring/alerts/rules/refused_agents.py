"""The rule for agents that are refused repeatedly, although no host's status says so."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import partial

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.status.refusal import find_refusal
from acme_manager.server.services.monitoring.alerts.node_state import NodeState

_ALERT_KEY = "refused agents"
_MAX_LISTED_ADDRESSES = 10
_REPEAT_INTERVAL = timedelta(weeks=1)


async def find_refused_agents(state: NodeState) -> Sequence[Problem]:
    """Return one warning for all refused agents, except for the agents whose hosts have an alert of their own."""
    agents = state.sources.context.refused_agents.list_agents()
    token_ids = {agent.token_id for agent in agents}
    hosts_by_token = defaultdict[str, list[str]](list)
    certificate_by_token = dict[str, str]()
    alerted_token_ids = set[str]()
    for token_id in token_ids:
        async for host in CooperativeIterator(state.sources.reports.list_reports_sent_with_token(token_id)):
            if token_id in host.former_senders:
                continue
            hosts_by_token[token_id].append(host.report.host)
            certificate_by_token[token_id] = _find_certificate_to_install(state, host)
            if find_refusal(host, state.cluster_state.tokens, state.now):
                alerted_token_ids.add(token_id)
    agents = [agent for agent in agents if agent.token_id not in alerted_token_ids]
    if not agents:
        return ()
    hosts_by_address = defaultdict[str, set[str]](set)
    for agent in agents:
        hosts_by_address[agent.address].update(hosts_by_token[agent.token_id])
    addresses = [
        f"{address} (names the token of {format_truncated_name_list(sorted(hosts))})" if hosts else address
        for address, hosts in list(hosts_by_address.items())[:_MAX_LISTED_ADDRESSES]
    ]
    reason = f"The requests come from {', '.join(addresses)}"
    if len(hosts_by_address) > len(addresses):
        reason += ", and from further addresses"
    certificate_key = certificate_by_token.get(agents[0].token_id, "") if len(agents) == 1 else ""
    since = from_unix_milliseconds(agents[0].first_at)
    return [
        Problem(
            key=_ALERT_KEY,
            code=_ALERT_KEY,
            reason=reason,
            case="known host" if certificate_key else "",
            arguments={"CERTIFICATE": certificate_key},
            since=since,
            fix=Fix("hosts"),
            describe=partial(_describe, state.now),
        )
    ]


def _find_certificate_to_install(state: NodeState, host: HostReport) -> str:
    """Return the key of the first reported certificate that the server still has.

    The result is empty if there is no such certificate, or if the host needs new certificates for its own keys.
    """
    keys = (installed.build_certificate_key(host.owner) for installed in host.report.certificates)
    certificates = list(filter(None, map(state.cluster_state.certificates.get, keys)))
    if not certificates or any(certificate.key_token for certificate in certificates):
        return ""
    return certificates[0].key


def _describe(now: datetime, problems: Sequence[Problem], reader: Reader) -> AlertText:
    """Repeat the notification regularly, because no predicted outage causes reminders."""
    since = problems[0].since or now
    repeats = (now - since) // _REPEAT_INTERVAL
    repeated_at = since + repeats * _REPEAT_INTERVAL if repeats > 0 else None
    return replace(describe_from_runbook(problems, reader), repeated_at=repeated_at)
