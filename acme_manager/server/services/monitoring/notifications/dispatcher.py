"""Sends notifications about alerts: from the leader, or without a leader from the first node that can.

The leader stores which notifications were sent (domain/notifications/state.py). Without a leader no node can write
to storage, so each node keeps its own state and publishes it: the nodes take turns, and a node that sees another's
notification stays silent. The next leader adopts that state, and reports that the cluster has recovered.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta, tzinfo

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.common.config.model import CRITICAL_ONLY, NotificationReceiver
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently
from acme_manager.domain.access.patterns import NamePatternMatcher
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import OwnerFilter
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.notifications.delivery import (
    apply_send_result,
    is_retry_delayed,
    iter_targets_in_backoff,
    mark_notification_delivered,
    mark_notifications_attempted,
    prune_lagging_targets,
)
from acme_manager.domain.notifications.digest import (
    build_digest_notification,
    find_due_digest_month,
    initialize_digest_month,
)
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.notifications.reminders import schedule_reminders
from acme_manager.domain.notifications.schedule import list_due_notifications
from acme_manager.domain.notifications.state import (
    DIGEST_KEY,
    NotificationState,
    filter_state_by_alert,
    reduce_state,
)
from acme_manager.domain.notifications.tracking import merge_states_from_other_nodes, track_active_alerts
from acme_manager.domain.renewal.calendar import RenewalCalendar, parse_renewal_calendar
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.stored import RecordTooLarge
from acme_manager.server.services.monitoring.alerts.alerts import AlertCollector
from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts
from acme_manager.server.services.monitoring.alerts.problem_list import ProblemList
from acme_manager.server.services.monitoring.alerts.rules.delivery_alerts import DELIVERY_ALERT_KEY
from acme_manager.server.services.monitoring.alerts.server_url import server_url
from acme_manager.server.services.monitoring.alerts.system import (
    NO_LEADER_ALERT_KEY,
    SystemAlertContext,
    get_no_leader_alert,
)
from acme_manager.server.services.monitoring.notifications.history import (
    SENT_NOTIFICATIONS,
    StatesByReceiver,
    decode_notification_states,
)
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from acme_manager.server.services.monitoring.notifications.silencer import Silencer
from acme_manager.server.services.renewal.plans import RenewalPlanner
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import NodeAttribute

_log = structlog.get_logger(__name__)

_LEADERLESS_STAGGER_SECONDS = 60.0  # how long each node waits for the node before it
_ADDRESS_REFRESH_INTERVAL_SECONDS = 600.0  # for receiver addresses that are stored as secrets
_MAX_DETAILED_HISTORY_BYTES = 500_000  # as a JSON string; a larger history is stored without the retry details
_AUDIT_LOG_RECEIVER = NotificationReceiver(name="", to="", after=60.0)  # configured receivers have names

TargetedMessage = tuple[str, Notification]
"""A target and its message. An empty target means all targets of the address that aren't tracked separately."""


@attrs.define(kw_only=True, eq=False, repr=False)
class NotificationDispatcher:
    """Sends the notifications that are due. Runs as a worker on every node."""

    alerts: AlertCollector
    context: SystemAlertContext
    plans: RenewalPlanner
    notifier: Notifier
    silencer: Silencer
    deps: NodeDeps
    record_in_audit_log: Callable[[Notification], None]  # receives the notifications for administrators
    _states: StatesByReceiver = attrs.field(factory=dict)
    _stored_states: StatesByReceiver = attrs.field(factory=dict)
    _loaded_in_term: int | None = None  # None if the states have to be read
    _history: Collection[StatesByReceiver] = attrs.field(init=False)
    _leaderless_states: StatesByReceiver = attrs.field(factory=dict)  # only about the no-leader alert
    _addresses_refreshed_at: float = -_ADDRESS_REFRESH_INTERVAL_SECONDS
    _refreshed_receivers: Sequence[NotificationReceiver] = ()
    _sent_attribute: NodeAttribute = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._sent_attribute = NodeAttribute(self.deps.ring, "told")
        self._history = self.deps.collections.open(SENT_NOTIFICATIONS)

    def is_delivery_failing(self, receiver_name: str) -> bool:
        """Return True if the last notification reached no recipient, or a failure of any leader awaits its retry."""
        awaits_retry = bool(self._states.get(receiver_name, NotificationState()).attempts)
        return awaits_retry or self._is_unreachable(receiver_name)

    def _is_unreachable(self, receiver_name: str) -> bool:
        last_attempt = self.notifier.get_last_attempt(receiver_name)
        return last_attempt is not None and bool(last_attempt.error)

    async def send_due_notifications(self) -> None:
        """Send the notifications that are due. Raises StorageUnavailable, StorageDenied."""
        has_all_receivers = await self.notifier.refresh_stored_receivers()
        receivers = self.notifier.receivers
        is_refresh_due = trio.current_time() - self._addresses_refreshed_at >= _ADDRESS_REFRESH_INTERVAL_SECONDS
        if is_refresh_due or receivers != self._refreshed_receivers:
            self._addresses_refreshed_at = trio.current_time()
            self._refreshed_receivers = receivers
            await self.notifier.refresh_receiver_addresses()
        await self.alerts.exchange_node_problems()
        if self.context.cluster.is_leader():
            if self.deps.state.loaded.is_set():
                await self._dispatch_as_leader(has_all_receivers=has_all_receivers)
        else:
            self._loaded_in_term = None
            await self._dispatch_as_follower()

    # --- as the leader -------------------------------------------------------------------------------------------

    async def _dispatch_as_leader(self, *, has_all_receivers: bool) -> None:
        term = self.context.cluster.leader_term()
        if self._loaded_in_term != term:
            self._stored_states = await self._history.reread("") or {}
            self._states = dict(self._stored_states)
            self._loaded_in_term = term
        self.notifier.forget_inactive_receivers(has_all_receivers=has_all_receivers)
        for name in self.notifier.paused_names:  # a resumed receiver starts like a new receiver, without a backlog
            self._states.pop(name, None)
        # A receiver that can't be read at the moment keeps its state, or it would get all notifications again.
        states = {} if has_all_receivers else dict(self._states)
        outgoing = dict[str, Sequence[TargetedMessage]]()
        # Listed before the alerts are computed, so that a check which ends in between can't resolve an alert.
        hidden_keys = await self.alerts.list_hidden_alert_keys()
        owners = NamePatternMatcher(pattern for receiver in self.notifier.receivers for pattern in receiver.owners)
        silence_owners = self.silencer.list_silenced_owners()
        problems = await self.alerts.list_all_problems(
            lambda owner: owner in silence_owners or owners.matches_name(owner)
        )
        hidden_keys.update(problems.unlisted_keys)

        def is_unobservable(key: str) -> bool:
            return key in hidden_keys or self.alerts.is_fault_on_host_unobservable(key)

        await self.silencer.end_exceeded_silences(problems)
        if problems.is_complete:
            tracked = self._states.get(_AUDIT_LOG_RECEIVER.name, NotificationState()).problems
            await self.silencer.end_resolved_silences(problems, tracked, is_unobservable, self.alerts.is_ordering)
        async for receiver in CooperativeIterator((_AUDIT_LOG_RECEIVER, *self.notifier.receivers)):
            name = receiver.name
            states[name], outgoing[name] = await self._plan_messages_for_receiver(
                problems, receiver, self._states.get(name), is_unobservable
            )
        await self._store_states(states)
        for _, message in outgoing[_AUDIT_LOG_RECEIVER.name]:
            self.record_in_audit_log(message)
            states[_AUDIT_LOG_RECEIVER.name] = mark_notification_delivered(
                states[_AUDIT_LOG_RECEIVER.name], message, self._unix_now()
            )
        await self._send_to_all_receivers(states, outgoing)
        # First, because if storage fails now, the nodes have to report the missing leader as a new alert.
        self._publish_leaderless_states(states)
        await self._store_states(states)

    async def _plan_messages_for_receiver(
        self,
        problems: ProblemList,
        receiver: NotificationReceiver,
        previous: NotificationState | None,
        is_unobservable: Callable[[str], bool],
    ) -> tuple[NotificationState, Sequence[TargetedMessage]]:
        address = await self.notifier.fingerprint_receiver_address(receiver, previous.address if previous else "")
        same_address = (other for other in self._states.values() if address and other.address == address)
        state = (previous or next(same_address, NotificationState())).for_address(address)
        current_time = self.context.clock.now()
        unix_now = self._unix_now()
        calendar = _quiet_hours_calendar(receiver)
        owner_filter = functools.cache(NamePatternMatcher(receiver.owners).matches_name) if receiver.owners else None
        incidents = self.notifier.is_incident_receiver(receiver)
        is_dismissed = self.alerts.is_alert_of_dismissed_host
        silences = () if receiver is _AUDIT_LOG_RECEIVER else self.silencer.list_silences_of_receiver(owner_filter)
        notified = await select_notified_alerts(
            problems, owner_filter, _list_sent_keys(state), silences, incidents=incidents
        )
        alerts = notified.alerts
        if owner_filter is None:
            state = merge_states_from_other_nodes(
                state, self._published_leaderless_states(receiver), unix_now, is_leader=True
            )
        if receiver.name in self.notifier.tested:  # a test has succeeded, so retry failed notifications now
            self.notifier.tested.discard(receiver.name)
            state = replace(state, attempts={})
        state = initialize_digest_month(state, current_time, calendar.zone)
        selected = _select_alerts_by_severity(alerts, receiver, state)
        hidden_keys = {
            key
            for key in state.problems
            if not problems.is_complete or is_unobservable(key) or key in notified.recovering_keys
        }
        state = prune_lagging_targets(
            track_active_alerts(state, selected, unix_now, receiver.after, hidden_keys, incidents=incidents)
        )
        if calendar.describe_restriction_at(current_time) is not None:
            return state, ()
        # A silenced alert stays tracked, so it is not reported as resolved.
        selected = {key: alert for key, alert in selected.items() if key not in notified.silenced_keys}
        if self._is_unreachable(receiver.name):  # news of its own failure would be outdated on arrival
            selected.pop(DELIVERY_ALERT_KEY, None)
        if receiver is not _AUDIT_LOG_RECEIVER:
            state = schedule_reminders(state, selected, notified.next_outages, unix_now)
        outgoing = list[TargetedMessage]()
        for target, target_state in {"": state, **state.lagging_targets}.items():
            messages = list_due_notifications(
                target_state,
                selected,
                unix_now,
                receiver.after,
                self._server_url(),
                is_dismissed,
                incidents=incidents,
                independent_keys=notified.independent_keys,
            )
            outgoing += ((target, message) for message in messages)
            month = (
                find_due_digest_month(target_state, current_time, calendar.zone)
                if receiver.digest and not incidents
                else ""
            )
            if month and not is_retry_delayed(target_state, DIGEST_KEY, unix_now):
                lines = await format_monthly_digest_lines(
                    self.deps.state, self.plans, current_time, owner_filter, month, calendar.zone, alerts
                )
                outgoing.append((target, build_digest_notification(month, lines, receiver.name)))
        return mark_notifications_attempted(
            state, (message for target, message in outgoing if not target), unix_now
        ), outgoing

    async def _store_states(self, states: StatesByReceiver) -> None:
        """Write the notification states to storage, if they have changed."""
        self._states = dict(states)
        cluster = self.context.cluster
        to_store = dict(states)
        size = len(msgspec.json.encode(msgspec.json.encode(states).decode()))
        if size > _MAX_DETAILED_HISTORY_BYTES:
            to_store = {name: reduce_state(state) for name, state in states.items()}
        if to_store == self._stored_states:
            return
        term = self._loaded_in_term
        self._loaded_in_term = None  # if the write fails, the states must be read again
        if term != cluster.leader_term():  # another leader may have sent notifications since this run began
            raise cluster.explain_why_not_writable()
        try:
            await self._history.edit("", lambda _stored: to_store)
        except RecordTooLarge:
            _log.warning(
                "notification history is too large for storage, so the next leader may repeat notifications. Resolve "
                "alerts, or remove receivers"
            )
        self._stored_states = to_store
        self._loaded_in_term = term

    # --- without a leader ----------------------------------------------------------------------------------------

    async def _dispatch_as_follower(self) -> None:
        """Notify receivers that the cluster has no leader, unless another node does."""
        alert = get_no_leader_alert(self.context)
        if alert is None and not self._leaderless_states:
            return
        alerts = {} if alert is None else {alert.key: alert}
        delay = self._leaderless_notification_delay() if alert else 0.0
        unix_now = self._unix_now()
        states = dict[str, NotificationState]()
        outgoing = dict[str, Sequence[TargetedMessage]]()
        for receiver in self.notifier.receivers:
            name = receiver.name
            if receiver.owners:
                continue
            state = merge_states_from_other_nodes(
                self._leaderless_states.get(name, NotificationState()),
                self._published_leaderless_states(receiver, alive_only=True),
                unix_now,
                is_leader=False,
            )
            state = prune_lagging_targets(track_active_alerts(state, alerts, unix_now, receiver.after))
            messages = [
                (target, message)
                for target, target_state in {"": state, **state.lagging_targets}.items()
                for message in list_due_notifications(
                    target_state, alerts, unix_now, receiver.after + delay, self._server_url()
                )
            ]
            if alert is None:  # the leader reports the recovery
                for _, message in messages:
                    state = mark_notification_delivered(state, message, unix_now)
            elif _quiet_hours_calendar(receiver).describe_restriction_at(self.context.clock.now()) is None:
                outgoing[name] = [(target, message) for target, message in messages if not message.over]
            states[name] = state
        await self._send_to_all_receivers(states, outgoing)
        self._publish_leaderless_states(states)

    def _publish_leaderless_states(self, states: StatesByReceiver) -> None:
        """Keep each receiver's state of the no-leader alert, and publish the states with a sent notification."""
        self._leaderless_states = {
            name: filter_state_by_alert(state, NO_LEADER_ALERT_KEY)
            for name, state in states.items()
            if NO_LEADER_ALERT_KEY in state.problems
        }
        notified = {
            name: reduce_state(state)
            for name, state in self._leaderless_states.items()
            if state.problems[NO_LEADER_ALERT_KEY].delivered
        }
        if notified or self._sent_attribute.value_of_node(self.context.cluster.name) is not None:
            self._sent_attribute.publish(msgspec.json.encode(notified))

    def _leaderless_notification_delay(self) -> float:
        """Return how many seconds this node lets other nodes go first before it reports a missing leader."""
        names = sorted(
            member["name"] for member in self.context.cluster.describe_members() if member.get("state") == "ACTIVE"
        )
        own_name = self.context.cluster.name
        return _LEADERLESS_STAGGER_SECONDS * (names.index(own_name) if own_name in names else len(names))

    # --- both ----------------------------------------------------------------------------------------------------

    async def _send_to_all_receivers(
        self, states: StatesByReceiver, outgoing: Mapping[str, Sequence[TargetedMessage]]
    ) -> None:
        """Send messages to all receivers concurrently, and record the outcomes in their states."""

        async def send_to_receiver(receiver: NotificationReceiver) -> None:
            unreachable = set[str]()  # targets that get no further message in this run
            for target, message in outgoing.get(receiver.name, ()):
                if receiver.name in self.notifier.paused_names:  # paused during this run
                    return
                if unreachable & {"", target}:
                    continue
                state = states[receiver.name]
                excluded = () if target else [*iter_targets_in_backoff(state, self._unix_now())]
                outcome = await self.notifier.send(receiver, message, only_target=target, excluded_targets=excluded)
                states[receiver.name] = apply_send_result(state, target, message, outcome, self._unix_now())
                if not outcome.reached and not outcome.refused:
                    unreachable.add(target)

        await map_concurrently(send_to_receiver, self.notifier.receivers, max_concurrency=4)

    def _server_url(self) -> str:
        return server_url(self.context.settings, self.context.cluster)

    def _unix_now(self) -> float:
        return self.context.clock.now().timestamp()

    def _published_leaderless_states(
        self, receiver: NotificationReceiver, *, alive_only: bool = False
    ) -> Iterator[NotificationState]:
        """Yield the states that nodes published for a receiver while the cluster had no leader."""
        for value in self._sent_attribute.values_by_node(alive_only=alive_only).values():
            if (state := decode_notification_states(value).get(receiver.name)) is not None:
                yield state


def _select_alerts_by_severity(
    alerts: Mapping[str, Alert], receiver: NotificationReceiver, state: NotificationState
) -> Mapping[str, Alert]:
    """Return the alerts that are severe enough for a receiver. An alert that was sent stays until it is resolved."""
    if receiver.min_severity != CRITICAL_ONLY:
        return alerts
    sent_keys = _list_sent_keys(state)
    return {key: alert for key, alert in alerts.items() if alert.severity is Severity.BAD or key in sent_keys}


def _list_sent_keys(state: NotificationState) -> set[str]:
    """Return the keys of the alerts that were sent, and not resolved yet."""
    return {key for key, tracked in state.problems.items() if tracked.tried and not tracked.over}


def _quiet_hours_calendar(receiver: NotificationReceiver) -> RenewalCalendar:
    return parse_renewal_calendar((), receiver.quiet_hours, receiver.timezone)


_MAX_NAMES_PER_DIGEST_LIST = 50
_DIGEST_LOOKAHEAD = timedelta(days=31)


async def format_monthly_digest_lines(
    state: ClusterState,
    plans: RenewalPlanner,
    now: datetime,
    owner_filter: OwnerFilter | None,
    month: str,
    zone: tzinfo,
    alerts: Mapping[str, Alert],
) -> Sequence[str]:
    """Return the text of a receiver's digest, line by line."""
    total = 0
    renewed = list[tuple[datetime, str]]()
    upcoming = list[tuple[datetime, str]]()
    async for certificate in state.certificates.iter_records_cooperatively():
        validity = get_validity_period(certificate)
        if validity is None or not (owner_filter is None or owner_filter(certificate.owner)):
            continue
        total += 1
        start = validity.start.astimezone(zone)
        if f"{start:%Y-%m}" == month:
            renewed.append((start, format_certificate_title(certificate)))
        plan = plans.plan_renewal(certificate, now)
        if plan is not None and plan.due < now + _DIGEST_LOOKAHEAD:
            upcoming.append((plan.due.astimezone(zone), format_certificate_title(certificate)))
    return [
        f"Certificates: {total:,}",
        "",
        *_format_digest_list("Issued or renewed", renewed),
        "",
        *_format_digest_list("Automatic renewals in the next 31 days", upcoming),
        "",
        f"Active alerts: {len(alerts) or 'none'}",
        *(f"- {alert.title}" for alert in alerts.values()),
    ]


def _format_digest_list(title: str, dated_names: Sequence[tuple[datetime, str]]) -> Iterator[str]:
    yield f"{title}: {len(dated_names):,}" if dated_names else f"{title}: none"
    yield from (f"- {name}, {at:%-d %b}" for at, name in sorted(dated_names)[:_MAX_NAMES_PER_DIGEST_LIST])
    if len(dated_names) > _MAX_NAMES_PER_DIGEST_LIST:
        yield f"- and {len(dated_names) - _MAX_NAMES_PER_DIGEST_LIST:,} more"
