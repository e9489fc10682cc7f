"""Observes all names of a web server before a change, after the change, and after a rollback."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
import trio

from acme_manager.agent.setup.transaction.addresses import find_local_host
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.transaction.losses import (
    VisitComparer,
    Visits,
    describe_lost_trust,
    describe_unrestored_visit,
)
from acme_manager.agent.setup.transaction.redirect_visits import RedirectFollower
from acme_manager.agent.setup.web_servers.routing import Address, NameOutcome
from acme_manager.common.errors import Conflict
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import ECDSA, RSA, LeafCertificate
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.tls_probe.visits import Visit, visit_plain_site, visit_tls_site
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.text.name_lists import format_truncated_name_list

RELOAD_TIMEOUT_SECONDS = 20.0  # until the old workers no longer accept connections
RETRY_DELAYS_SECONDS = (0.5, 1.0, 2.0, 4.0)  # a loss counts only if every retry shows it
_POLL_INTERVAL_SECONDS = 0.25
_ROUND_TIMEOUT_SECONDS = 60.0  # for one visit of every name
_VISITS_PER_ROUND_TIMEOUT = 400  # a larger change gets more time
_MAX_CONCURRENT_VISITS = 8
_MAX_POLLED_NAMES = 8
_REQUESTABLE_NAME = re.compile(r"(?:\*\.)?[\w.:-]*", re.ASCII)


@attrs.frozen(kw_only=True)
class ComparisonResult:
    """What a change has done, as messages for the user.

    `confirmed` has the places that serve a new certificate, each with its `Visit.browser_key_type`.
    """

    losses: Sequence[str] = ()
    differences: Sequence[str] = ()
    not_compared: Sequence[str] = ()
    confirmed: Mapping[NameOutcome, str] = attrs.field(factory=dict)

    def describe(self) -> Iterator[str]:
        """Yield what differs from the plan, and what is unknown."""
        if self.differences:
            yield "\n  - ".join(["\nOther differences after the change:", *self.differences])
        if self.not_compared:
            yield "\n  - ".join(["\nNot compared:", *self.not_compared])


def read_configured_leaves(outcomes: Iterable[NameOutcome]) -> Mapping[Path, LeafCertificate]:
    """Return the certificates in the readable files that names get before or after a change."""
    leaves = {}
    for path in {file.path for outcome in outcomes for file in (*outcome.before, *outcome.after)}:
        with suppress(OSError, *UNREADABLE_X509):
            leaves[path] = LeafCertificate.from_pem_chain(path.read_text(errors="replace"))
    return leaves


class SiteComparison:
    """Visits the names of a plan. Methods raise Interrupted.

    The names must get the certificates in `new_files` where the plan says so. With `accepts_rejection`, a
    certificate that clients reject is no loss.
    """

    def __init__(
        self,
        outcomes: Sequence[NameOutcome],
        listening: Collection[Address],
        trust: TrustStore,
        interruption: Interruption,
        *,
        new_files: Sequence[Path] = (),
        accepts_rejection: bool = False,
    ) -> None:
        # If time runs out, the names that change have been visited.
        self._outcomes = sorted(outcomes, key=lambda outcome: (outcome.before == outcome.after, not outcome.is_covered))
        self._round_seconds = _ROUND_TIMEOUT_SECONDS * max(1, len(outcomes) / _VISITS_PER_ROUND_TIMEOUT)
        configured = {outcome.address for outcome in outcomes}
        self._hosts = {address: find_local_host(address, configured, listening) for address in configured}
        self._leaves = read_configured_leaves(outcomes)
        self._installed = {file: self._leaves[file] for file in new_files if file in self._leaves}
        self._judge = CertificateJudge(trust, SystemClock().now(), self._installed.values())
        self._interruption = interruption
        self._accepts_rejection = accepts_rejection
        self._before: Visits = {}
        self._redirects = RedirectFollower(outcomes, listening, interruption)

    async def record_baseline(self) -> None:
        """Record what clients get before the change. Raises Conflict if a site would lose a trusted certificate."""
        reachable = [outcome for outcome in self._outcomes if self._hosts[outcome.address]]
        self._before = await self._visit(
            [outcome for outcome in reachable if _REQUESTABLE_NAME.fullmatch(outcome.name)]
        )
        await self._redirects.record_baseline()
        losses = _group_messages(
            (outcome, describe_lost_trust(self._judge.judge(old, outcome.name), self._judge.judge(new, outcome.name)))
            for outcome, visit in self._before.items()
            for new in self._list_required_leaves(outcome)
            for old in visit.leaves.values()
        )
        if losses:
            raise Conflict(
                "\n  - ".join(["the web server was not changed, because clients would get errors:", *losses])
            )

    async def compare(self) -> ComparisonResult:
        """Wait for the reload, and compare what clients get with the baseline."""
        await self._wait_for_reload()
        after = await self._visit(self._before)
        varying = set[NameOutcome]()  # redirects with a random part, such as a session ID
        losses = self._find_losses(after, varying)
        for delay in RETRY_DELAYS_SECONDS:
            if losses:
                await trio.sleep(delay)
                retried = await self._visit(losses)
                varying |= {outcome for outcome in retried if retried[outcome].location != after[outcome].location}
                after |= retried
                losses = self._find_losses(after, varying)
        if not (losses or self._accepts_rejection):
            losses = await self._redirects.find_losses(RETRY_DELAYS_SECONDS)
        comparer = VisitComparer(self._before, after, self._judge, self._leaves)
        installed_fingerprints = {leaf.fingerprint for leaf in self._installed.values()}
        return ComparisonResult(
            losses=_group_messages(losses.items()),
            differences=_group_messages(
                (outcome, text) for outcome in after for text in comparer.list_differences(outcome)
            ),
            not_compared=_group_messages((outcome, self._explain_gap(outcome, after)) for outcome in self._outcomes),
            confirmed={
                outcome: visit.browser_key_type
                for outcome, visit in after.items()
                if visit.fingerprints & installed_fingerprints
            },
        )

    async def find_unrestored_sites(self) -> Sequence[str]:
        """Wait until clients get the baseline again. Return the differences that remain."""
        deadline = trio.current_time() + RELOAD_TIMEOUT_SECONDS
        pending = dict.fromkeys(self._before, "the site was not checked in time")
        while pending and trio.current_time() < deadline:
            await trio.sleep(_POLL_INTERVAL_SECONDS)
            for outcome, visit in (await self._visit(pending)).items():
                pending[outcome] = describe_unrestored_visit(self._before[outcome], visit)
            pending = {outcome: difference for outcome, difference in pending.items() if difference}
        return _group_messages(pending.items())

    async def _wait_for_reload(self) -> None:
        """Wait until some names with a new certificate get only that one, also from a web server without workers."""
        changing = [outcome for outcome in self._before if self._expects_other_answer(outcome)][:_MAX_POLLED_NAMES]
        with trio.move_on_after(RELOAD_TIMEOUT_SECONDS):
            while changing:
                visits = await self._visit(changing)
                changing = [outcome for outcome, visit in visits.items() if not self._is_as_planned(outcome, visit)]
                if changing:
                    await trio.sleep(_POLL_INTERVAL_SECONDS)

    def _expects_other_answer(self, outcome: NameOutcome) -> bool:
        before = self._before[outcome]
        is_predictable = all(file.path in self._leaves for file in outcome.after) and (
            outcome.is_covered or outcome.was_covered
        )
        is_changing = bool(self._list_required_leaves(outcome)) or (
            outcome.before != outcome.after and bool(before.leaves)
        )
        return is_predictable and is_changing and not self._is_as_planned(outcome, before)

    def _is_as_planned(self, outcome: NameOutcome, visit: Visit) -> bool:
        if not outcome.after:
            return not visit.fingerprints & self._before[outcome].fingerprints
        return visit.fingerprints == {self._leaves[file.path].fingerprint for file in outcome.after}

    def _list_required_leaves(self, outcome: NameOutcome) -> Sequence[LeafCertificate]:
        """Return the new certificates that a name must get."""
        was_broken = bool(outcome.before) and not (self._before[outcome].leaves or outcome.gains_site)
        if was_broken:
            return []
        leaves = (self._installed[file.path] for file in outcome.after if file.path in self._installed)
        return [leaf for leaf in leaves if is_name_covered(leaf.names, outcome.name)]

    def _find_losses(self, after: Visits, varying: Collection[NameOutcome]) -> Mapping[NameOutcome, str]:
        comparer = VisitComparer(self._before, after, self._judge, self._leaves)
        # An undo changes certificates without installing any, and may bring earlier redirects back.
        is_undo = not self._installed and any(outcome.before != outcome.after for outcome in self._outcomes)
        losses = {}
        for outcome in after:
            loss = comparer.find_loss(outcome)
            if not (loss or self._accepts_rejection):
                loss = comparer.find_rejection(outcome)
            for leaf in self._list_required_leaves(outcome):
                loss = loss or comparer.find_serving_error(outcome, leaf)
            if not loss and self._installed:  # an undo may remove HTTPS together with the redirect
                loss = comparer.find_dropped_redirect(outcome)
            if not (loss or is_undo or outcome in varying):
                loss = comparer.find_unplanned_redirect(outcome)
            if loss:
                losses[outcome] = loss
        return losses

    def _explain_gap(self, outcome: NameOutcome, after: Visits) -> str:
        if not (outcome.has_own_site or outcome.is_covered):
            return ""
        if not self._hosts[outcome.address]:
            return f"this host can't connect to {outcome.address[0]}"
        if not _REQUESTABLE_NAME.fullmatch(outcome.name):
            return "a pattern can't be requested"
        if outcome not in after:
            return f"the sites took longer than {self._round_seconds:.0f} s to answer"
        if outcome.has_tls and not after[outcome].leaves:
            return "the site accepts no TLS 1.2 or 1.3 handshake"
        return "" if after[outcome].status or "*" in outcome.name else "the site sends no HTTP response"

    async def _visit(self, outcomes: Collection[NameOutcome]) -> dict[NameOutcome, Visit]:
        """Return the visits that have finished in time."""
        visits = {}

        async def visit(outcome: NameOutcome) -> None:
            self._interruption.check()
            target = ProbeTarget(
                host=self._hosts[outcome.address], port=outcome.address[1], proxy_protocol=outcome.proxy_protocol
            )
            if outcome.has_tls:
                pair = outcome.after if len(outcome.after) > 1 and outcome.is_covered else ()
                visits[outcome] = await visit_tls_site(
                    target, outcome.name, {file.algorithm for file in pair} & {RSA, ECDSA}
                )
            else:
                visits[outcome] = await visit_plain_site(target, outcome.name)

        with trio.move_on_after(self._round_seconds):
            await map_concurrently(visit, outcomes, max_concurrency=_MAX_CONCURRENT_VISITS)
        return {outcome: visits[outcome] for outcome in outcomes if outcome in visits}


def _group_messages(messages: Iterable[tuple[NameOutcome, str]]) -> Sequence[str]:
    """Return one line for each message and port, with the names concerned. Empty messages are dropped."""
    names_by_message = defaultdict(set)
    for outcome, message in messages:
        if message:
            port = outcome.address[1]
            names_by_message[f" on port {port}: {message}" if port else f": {message}"].add(
                outcome.name or "clients without SNI"
            )
    return [format_truncated_name_list(sorted(names)) + message for message, names in names_by_message.items()]
