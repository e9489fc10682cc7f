"""Decides what becomes of each task, from where its names point and from the server's examination. Does no I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.sync.model import SyncAction, SyncNotice, SyncOptions, SyncTask
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.hosts.sync import ExaminedCertificate, ExaminedRemoval, GrantStatus, NameResult, NameStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list

_NOT_CHECKED = NameResult(status=NameStatus.NOT_CHECKED)
_UNCERTAIN_STATUSES = (NameStatus.SHARED, NameStatus.UNREACHABLE)
_MOVED_SITE_ADVICE = (
    "If the site has moved, remove the site (in HAProxy, also its `crt` in `bind`). Then run this command again."
)
_PROXY_ADVICE = f"If a proxy or CDN is in front of this host, make it pass {ACME_CHALLENGE_PATH} on to the host."
_PRUNE_ADVICE = f"run `{SYNC_COMMAND}` on a terminal, or add --prune"
_DEPARTED_NAME_ADVICE = (
    f"If the CA rejects the name, the server renews the certificate without the name. {_PROXY_ADVICE} "
    f"To drop the name, remove the name from its site, and {_PRUNE_ADVICE}."
)
_ABSENT_ADVICE = (
    "Once the name points here, run this command again. To move the name from another enrolled host without a gap, "
    f"first run `{SYNC_COMMAND} --propose NAME`. Do the same for a private CA, "
    "or if the CA can validate the name anyway."
)
_GRANT_COMMAND = "`acme-manager host update HOST --grant-name NAME`"
_INTERNAL_ADVICE = (
    f"To get a certificate anyway, and publish the name in CT logs, run {_GRANT_COMMAND} on the server. "
    f"For a private CA, run `{SYNC_COMMAND} --propose NAME`."
)
_PARTNER_ADVICE = "Add the site to each machine that shares the name, run `sync` there, and run this command again."
_UNKNOWN_ADVICE = (
    "Fix that cause, and run this command again. If the CA can validate the name anyway, as behind NAT, run "
    f"{_GRANT_COMMAND} on the server, or `{SYNC_COMMAND} --propose NAME` here."
)


@attrs.frozen
class NameChecks:
    """The server's result for each name, and the names whose sites don't pass challenges to the relay yet."""

    results: Mapping[str, NameResult] = attrs.field(factory=dict)
    unrouted_names: Collection[str] = ()

    def merge(self, other: NameChecks) -> NameChecks:
        """Return these checks together with the checks of further names."""
        return NameChecks({**self.results, **other.results}, {*self.unrouted_names, *other.unrouted_names})

    def get_result(self, name: str) -> NameResult:
        """Return a name's result. Without a route, the server can't tell this host from another machine."""
        return _NOT_CHECKED if name in self.unrouted_names else self.results.get(name, _NOT_CHECKED)

    def select(self, names: Iterable[str], *statuses: NameStatus) -> Sequence[str]:
        """Return the names that have one of some statuses."""
        return [name for name in names if self.get_result(name).status in statuses]

    def select_unready(self, names: Iterable[str], *statuses: NameStatus) -> Sequence[str]:
        """Like `select`, but without the granted names, whose status does not keep them from an order."""
        return [name for name in self.select(names, *statuses) if not self.get_result(name).is_ready]

    def select_by_grant(self, names: Iterable[str], *grants: GrantStatus) -> Sequence[str]:
        """Return the names with one of some grant statuses, whether their sites have the route or not."""
        return [name for name in names if self.results.get(name, _NOT_CHECKED).grant in grants]

    def list_waiting_for_partner(self, names: Iterable[str]) -> Sequence[str]:
        """Return the granted names that reach this host, and also a machine that would fail the validation."""
        return self.select_by_grant(self.select(names, NameStatus.SHARED), GrantStatus.ONLY_DNS)

    def are_granted_or_verified(self, names: Sequence[str]) -> bool:
        """Return True if the host needs no confirmation to prove its claim to any of the names."""
        granted = self.select_by_grant(names, GrantStatus.GRANTED, GrantStatus.ONLY_DNS)
        return {*granted, *self.select(names, NameStatus.REACHES_HOST)}.issuperset(names)

    def list_departed(self, names: Iterable[str]) -> Sequence[str]:
        """Return the names that certainly don't point to this host, and that no grant lets the CA validate."""
        return self.select_unready(names, NameStatus.MISSING, NameStatus.ELSEWHERE)

    def is_waiting(self, task: SyncTask) -> bool:
        """Return True if DNS or the owner's limits keep the host's permission from covering any part of an order."""
        unready = [
            *self.list_departed(task.added_names),
            *self.list_waiting_for_partner(task.added_names),
            *self.select_unready(task.added_names, NameStatus.UNREACHABLE, NameStatus.NOT_ALLOWED),
        ]
        has_ready_change = task.dropped_names or len(unready) < len(task.added_names)
        return not has_ready_change or not set(self.list_departed(task.kept_names)).isdisjoint(task.required_names)

    def describe(self, name: str) -> str:
        """Return what the server has observed for a name."""
        result = self.get_result(name)
        return result.detail or result.status.replace("_", " ")

    def describe_all(self, names: Sequence[str]) -> str:
        """Return what the server has observed for some names, with each name only if the observations differ."""
        if len(set(map(self.describe, names))) == 1:
            return self.describe(names[0])
        return "; ".join(f"for {name}, {self.describe(name)}" for name in names)


class TaskReview:
    """Reduces one task to what can succeed, and collects a notice for each part that is left out.

    In a run of automatic sync, `is_proposed` says that an open proposal has the task's certificate.
    """

    def __init__(self, task: SyncTask, checks: NameChecks, options: SyncOptions, *, is_proposed: bool = False) -> None:
        self.task = task
        self.notices = list[SyncNotice]()
        self._checks = checks
        self._options = options
        self._is_proposed = is_proposed

    def remove_forbidden_names(self) -> None:
        """Leave out the added names that the host may not have now, so that they hold back no other name.

        These are the names that the owner may not have, and those that a granted zone covers only with an address.
        """
        for name in self._checks.select(self.task.added_names, NameStatus.NOT_ALLOWED):
            self._skip_added_names([name], f"gets no certificate: {self._checks.describe(name)}.")
        if not self._options.always_proposes:
            self._skip_unready(self._checks.select_by_grant(self.task.added_names, GrantStatus.NEEDS_PUBLIC_ADDRESS))

    @property
    def needs_examination(self) -> bool:
        """Whether the server's examination can change what the task does."""
        task = self.task
        has_unrouted_name = any(name in self._checks.unrouted_names for name in task.names)
        return task.needs_order or has_unrouted_name or bool(self._checks.list_departed(task.names))

    @property
    def is_waiting(self) -> bool:
        """Whether the task's names are not ready for an order."""
        return self._checks.is_waiting(self.task)

    @property
    def may_drop_names(self) -> bool:
        """Whether the task may drop a name, unless something else uses the certificate."""
        task = self.task
        if task.added_names and task.unlisted_names:
            return True
        return self._options.may_drop and bool(task.dropped_names or self._checks.list_departed(task.kept_names))

    def may_switch_to_http(self, examined: ExaminedCertificate) -> bool:
        """Return True if the host tries to prove the names of a certificate with DNS-01, instead of asking a person."""
        awaits_person = self._options.always_proposes or self._is_proposed
        return examined.may_switch_to_http and not (awaits_person or self._has_unprovable_kept_name())

    def switch_to_http(self, examined: ExaminedCertificate) -> ExaminedCertificate:
        """Remember why DNS-01 needs a person, and return the examination for HTTP-01."""
        note = "If all names reach this host, the certificate uses HTTP-01 instead of DNS-01 from now on."
        self.task = attrs.evolve(
            self.task, dns_confirmation_reason=examined.confirmation_reason, notes=[*self.task.notes, note]
        )
        return replace(examined, confirmation_reason="", needs_route=True)

    def keep_dns_if_unprovable(self) -> None:
        """Give up a switch to HTTP-01 if a name of the certificate does not reach this host through its new route."""
        reason = self.task.dns_confirmation_reason
        if reason and self._has_unprovable_kept_name():
            self.task = attrs.evolve(self.task, confirmation_reason=reason, needs_route=False, unrouted_names=())

    def _has_unprovable_kept_name(self) -> bool:
        statuses = (NameStatus.MISSING, NameStatus.ELSEWHERE, NameStatus.SHARED, NameStatus.UNREACHABLE)
        return bool(self._checks.select_unready(self.task.kept_names, *statuses))

    def apply_examination(self, examined: ExaminedCertificate) -> None:
        """Decide an order or an update, and who has to confirm it."""
        self.task = attrs.evolve(
            self.task,
            needs_route=examined.needs_route,
            missing_names=examined.missing_names,
            departed_names=examined.departed_names,
        )
        if examined.refusal and self.task.needs_order:
            self.cancel_order(f"stays as it is: {examined.refusal}")
            return
        if self.task.action is SyncAction.ORDER:
            self.task = attrs.evolve(
                self.task,
                has_host_key=examined.has_host_key,
                key_type=examined.key_type or self.task.key_type,
                notes=[*self.task.notes, *examined.warnings],
            )
        if (examined.existing_key or examined.sibling_key) and self.task.needs_order:
            has_claim = self._checks.are_granted_or_verified(self.task.names) or self._can_wait_for_proof(examined)
            is_takeover = bool(examined.existing_key and self.task.replaced_uid)
            if examined.confirmation_reason or self._options.always_proposes or is_takeover or not has_claim:
                self._propose_for_existing(examined)
                return
            if examined.existing_key:
                note = (
                    f"The server already has {examined.existing_key}. To get that certificate instead, add --propose."
                )
                self.task = attrs.evolve(self.task, notes=[*self.task.notes, note])
        self._hold_back_drops(examined.other_holders)
        if examined.needs_route:
            unrouted = [name for name in self.task.kept_names if name in self._checks.unrouted_names]
            self.task = attrs.evolve(self.task, unrouted_names=unrouted)
            self.remove_absent_names(examined.other_holders)
            self._announce_verification()
        self._report_retired_names()
        if self.task.needs_order:
            reason = examined.confirmation_reason or self.explain_unverified_names()
            reason = reason or self._explain_internal_names(examined)
            if self._options.always_proposes:
                reason = reason or "--propose has asked for a confirmation"
            self.task = attrs.evolve(self.task, confirmation_reason=reason)

    def _explain_internal_names(self, examined: ExaminedCertificate) -> str:
        """Return why automatic sync doesn't publish the name of an internal site; empty if the task adds none."""
        internal = {name for site in self.task.sites for name in site.internal_names}
        internal.difference_update(examined.permitted_internal_names)
        names = [name for name in self.task.added_names if name in internal]
        if not (names and self._options.is_automatic):
            return ""
        listed = format_truncated_name_list(names)
        return f"the site denies all public addresses, and a public CA would publish {listed} in CT logs"

    def _can_wait_for_proof(self, examined: ExaminedCertificate) -> bool:
        """Return True if the site gets its route, and its order once the names reach only this host.

        Only automatic sync notices that moment. An open proposal continues, because it moves a site without a gap.
        """
        return self._options.is_automatic and examined.needs_route and not self._is_proposed

    def _propose_for_existing(self, examined: ExaminedCertificate) -> None:
        """Ask a person for names that already have a certificate, wherever the names point."""
        if examined.sibling_key:
            holder = examined.sibling_host or "another host"
            reason = f"{holder} has a certificate for the same names, {examined.sibling_key}"
            self.task = attrs.evolve(self.task, confirmation_reason=reason, has_sibling=True)
        elif examined.has_host_key:
            reason = f"this host would take over {examined.existing_key}, whose key no other host can still use"
            self.task = attrs.evolve(self.task, confirmation_reason=reason, taken_over_id=examined.existing_key)
        else:
            reason = f"this host would get the existing certificate {examined.existing_key}, with its key"
            self.task = attrs.evolve(self.task, confirmation_reason=reason, reuses_certificate=True)

    def apply_removal(self, examined: ExaminedRemoval | None, readers: Sequence[str]) -> None:
        """Decide whether the host stops installing a certificate without sites. `readers` still use its files."""
        task = self.task
        message = ""
        if readers:
            message = f"has no site, but stays installed for {format_truncated_name_list(readers)}."
        elif not self._options.may_drop:
            message = f"has no site any more, but stays installed. To remove the certificate, {_PRUNE_ADVICE}."
        if message:
            self.notices.append(SyncNotice(subjects=[task.title], message=message))
            self.task = attrs.evolve(task, is_unused=False, dropped_names=(), unbound_names=())
        elif examined:
            self.task = attrs.evolve(task, notes=_describe_removal(examined), expects_deletion=not examined.keep_reason)

    def remove_absent_names(self, other_holders: Sequence[str] = ()) -> None:
        """Keep the names that don't point to this host out of the order, because one such name fails the order.

        A name that a site lists stays on the certificate, and the order waits: the name may point to a maintenance page
        for an hour, or a CDN may refuse the server's probe. After two days, the server lets the CA decide: it orders
        all names once, and again without the name if the CA rejects it. Later orders leave the name out from the start.
        """
        checks = self._checks
        if not self.task.needs_route:  # the CA sends no request to the names
            return
        if not self._options.always_proposes:
            self.remove_forbidden_names()
            self._skip_unready(self.task.added_names)
        self._drop_obstructing_names()
        departed = checks.list_departed(self.task.kept_names)
        if not departed or (self._options.always_proposes and self.task.needs_order):
            return
        if other_holders:  # the name points to one of them, or is their concern
            holders = format_truncated_name_list(other_holders)
            self._report_departed(departed, f"The name stays on the certificate, which {holders} also uses.")
        elif departed == self.task.names:
            self._report_departed(departed, f"{_PROXY_ADVICE} {_MOVED_SITE_ADVICE}")
            self._postpone_order(departed)
        elif self._options.may_drop and set(departed).issubset(self.task.unlisted_names):
            notes = [f"{name} no longer points to this host: {checks.describe(name)}." for name in departed]
            dropped = [*self.task.dropped_names, *departed]
            self.task = attrs.evolve(self.task, dropped_names=dropped, notes=[*self.task.notes, *notes])
        else:
            self._report_departed(departed, _DEPARTED_NAME_ADVICE)
            self._postpone_order(departed)

    def _drop_obstructing_names(self) -> None:
        """Drop the names without a site that would hold back an added name, even if the command drops nothing else.

        A default site may serve an unlisted name, so only a retired name is dropped on less than a certain result.
        """
        task = self.task
        checks = self._checks
        unlisted = [name for name in task.required_names if name in task.unlisted_names and task.added_names]
        retired = [name for name in unlisted if name in task.retired_names]
        names = [*checks.list_departed(unlisted), *checks.select_unready(retired, *_UNCERTAIN_STATUSES)]
        if not names:
            return
        notes = [
            f"{name} is dropped, because it has no site, and would fail the order: {checks.describe(name)}."
            for name in names
        ]
        self.task = attrs.evolve(
            task,
            dropped_names=[*task.dropped_names, *names],
            retired_names=[name for name in task.retired_names if name not in names],
            notes=[*task.notes, *notes],
        )

    def _skip_unready(self, names: Sequence[str]) -> None:
        """Leave out those of some added names that HTTP-01 can't validate now. Only a wait for DNS is no failure."""
        checks = self._checks
        departed = checks.list_departed(names)
        internal = [name for name in departed if checks.get_result(name).is_internal]
        absent = [name for name in departed if name not in internal]
        if absent:
            cause = f"does not point to this host: {checks.describe_all(absent)}."
            self._skip_added_names(absent, cause, _ABSENT_ADVICE, waits_for_dns=True)
        if internal:
            cause = f"gets no certificate: {checks.describe_all(internal)}."
            self._skip_added_names(internal, cause, _INTERNAL_ADVICE)
        shared = checks.list_waiting_for_partner(names)
        if shared:
            cause = f"also points to a machine without the route: {checks.describe_all(shared)}."
            self._skip_added_names(shared, cause, _PARTNER_ADVICE, waits_for_dns=True)
        unknown = checks.select_unready(names, NameStatus.UNREACHABLE)
        if unknown:
            cause = f"could not be verified: {checks.describe_all(unknown)}."
            self._skip_added_names(unknown, cause, _UNKNOWN_ADVICE)

    def explain_unverified_names(self) -> str:
        """Return why the host's permission does not cover names that the CA may be able to validate."""
        unverified = [
            *self._checks.select_unready(self.task.required_names, *_UNCERTAIN_STATUSES),
            *self._checks.list_departed(self.task.required_names),
        ]
        if not (unverified and self.task.needs_route):
            return ""
        return f"{unverified[0]} is not verified to reach only this host: {self._checks.describe(unverified[0])}"

    def _announce_verification(self) -> None:
        names = [name for name in self.task.added_names if name in self._checks.unrouted_names]
        if names and not self._options.always_proposes:
            note = f"Once the site has the route, the server verifies that these names point here: {', '.join(names)}."
            self.task = attrs.evolve(self.task, notes=[*self.task.notes, note])

    def _hold_back_drops(self, other_holders: Sequence[str]) -> None:
        task = self.task
        if other_holders:
            self.task = attrs.evolve(task, dropped_names=(), unlisted_names=())
            if task.dropped_names:
                message = f"stays on {task.title}, which {format_truncated_name_list(other_holders)} also uses."
                self.notices.append(SyncNotice(subjects=task.dropped_names, message=message))
        elif not self._options.may_drop:
            self.task = attrs.evolve(task, dropped_names=(), retired_names=task.dropped_names)

    def _report_retired_names(self) -> None:
        if self.task.retired_names:
            limit = ", unless the name would fail the order" if self.task.added_names and self.task.needs_route else ""
            message = f"has no site any more, but stays on {self.task.title}{limit}. To drop the name, {_PRUNE_ADVICE}."
            self.notices.append(SyncNotice(subjects=self.task.retired_names, message=message))

    def _postpone_order(self, departed_names: Sequence[str]) -> None:
        required_names = self.task.required_names
        blocking_name = next((name for name in departed_names if name in required_names), None)
        if blocking_name is None or not self.task.needs_order:
            return
        message = f"has to wait, because an order with {blocking_name} would fail."
        if self.task.added_names:
            message += " The wait ends once the server has seen that name point elsewhere for two days."
        self.cancel_order(message)

    def _report_departed(self, names: Sequence[str], advice: str) -> None:
        for name in names:
            message = f"does not point to this host: {self._checks.describe(name)}. {advice}"
            self.notices.append(SyncNotice(subjects=[name], message=message))

    def _skip_added_names(
        self, names: Sequence[str], cause: str, advice: str = "", *, waits_for_dns: bool = False
    ) -> None:
        notice = SyncNotice(
            subjects=names,
            message=f"{cause} {advice}".rstrip(),
            cause=cause,
            is_failure=not waits_for_dns,
            waits_for_dns=waits_for_dns,
        )
        self.notices.append(notice)
        self.task = attrs.evolve(self.task, added_names=[name for name in self.task.added_names if name not in names])

    def cancel_order(self, message: str) -> None:
        """Leave the names of the certificate as they are."""
        subjects = [*self.task.added_names, *self.task.dropped_names]
        self.notices.append(SyncNotice(subjects=subjects, message=message, is_failure=True))
        self.task = attrs.evolve(self.task, added_names=(), dropped_names=())


def _describe_removal(examined: ExaminedRemoval) -> Sequence[str]:
    key = examined.certificate_key
    if examined.revokes:
        return [f"The server deletes and revokes {key}, which can log in as a client. An undo can't bring it back."]
    if not examined.keep_reason:
        return [f"The server deletes {key}. The certificate can be restored, and is not revoked."]
    notes = [f"The server keeps the certificate, because {examined.keep_reason.rstrip('.')}."]
    if examined.is_abandoned:
        notes.append(f"Nothing else uses the certificate. To delete it, run `acme-manager certificate delete {key}`.")
    return notes
