"""Applies the renewability rule to this node's settings, and looks up the CNAME records that the rule needs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

import structlog
import trio

from acme_manager.common.config.model import Config
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, map_concurrently
from acme_manager.domain.alerts.runbook import NO_FILES, DefiningFiles
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.health.condition import BlockingSetting, SettingsBlocker
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.issuers.defining_files import find_order_files
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.renewability import RenewabilityRule, RenewalOutlook
from acme_manager.server.services.issuers.solvers import DnsChallengeMethods
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)

_RECHECK_INTERVAL_SECONDS = 600.0
_WORKING_DELEGATION_MAX_AGE_SECONDS = 86400.0
_LOOKUP_TIMEOUT_SECONDS = 15.0
_MAX_CONCURRENT_LOOKUPS = 4


class _Delegation(NamedTuple):
    targets: Sequence[str]
    checked_at: float  # monotonic


class _Result(NamedTuple):
    serial: str
    blocker: SettingsBlocker | None


class RenewabilityMonitor:
    """Finds the blockers of renewals, on every node. Only names outside the zones of DNS credentials cause lookups."""

    def __init__(
        self, settings: Settings, state: ClusterState, issuers: IssuerRegistry, dns: DnsSolverFactory, clock: Clock
    ) -> None:
        self.has_needed_dns_records: Callable[[Certificate], bool] = lambda _certificate: False
        self._settings = settings
        self._state = state
        self._issuers = issuers
        self._dns = dns
        self._clock = clock
        self._rule: RenewabilityRule | None = None
        self._delegations: dict[str, _Delegation] = {}  # by record name
        self._watched: dict[str, _Result] = {}  # results that can change while the settings don't
        self._pending_keys: set[str] = set()
        self._lookup_needed = WakeupEvent()
        self._listeners: list[Callable[[str], None]] = []

    @property
    def current_rule(self) -> RenewabilityRule:
        """The rule for the settings in use."""
        if self._rule is None or self._rule.config is not self._settings.config:
            self._rule = self._create_rule(self._settings.config, self._issuers, self._dns)
        return self._rule

    def build_rule(self, config: Config) -> RenewabilityRule:
        """Return the rule for a configuration in which issuers or DNS credentials are edited or deleted."""
        dns = self._dns.with_credentials(config.dns_credentials)
        issuers = self._issuers.with_settings(config.issuers, DnsChallengeMethods(dns, self._settings, self._clock))
        return self._create_rule(config, issuers, dns)

    def evaluate(self, certificate: Certificate) -> RenewalOutlook:
        """Return the outlook of a certificate's next renewal with the settings in use."""
        return self.current_rule.evaluate(certificate, self._state.get_renewal_issuer(certificate))

    def find_defining_files(self, certificate: Certificate | None) -> DefiningFiles:
        """Return the files that define the issuer and the DNS credentials of a certificate or a recorded request."""
        if certificate is None:
            return NO_FILES
        issuer_name = self._state.get_renewal_issuer(certificate)
        return find_order_files(self._settings.config, issuer_name, self.evaluate(certificate))

    def find_blocker(self, certificate: Certificate) -> SettingsBlocker | None:
        """Return what blocks a certificate's renewal. If DNS later changes the result, the listeners are called."""
        outlook = self.evaluate(certificate)
        blocker = outlook.blocker
        setting = blocker.setting if blocker else None
        key = certificate.key
        previous = self._watched.get(key)
        if outlook.uncovered_names or setting is BlockingSetting.DNS_CREDENTIALS:
            is_new = previous is None or previous.serial != certificate.serial
            self._watched[key] = _Result(certificate.serial, blocker)
            if any(is_new or name not in self._delegations for name in outlook.uncovered_names):
                self._pending_keys.add(key)
                self._lookup_needed.notify()
        else:
            self._watched.pop(key, None)
        if previous is not None and blocker != previous.blocker:
            for listener in self._listeners:
                listener(key)
        if setting is BlockingSetting.MISSING_ISSUER and certificate.renewer is not Renewer.SERVER:
            return None  # an ACME client, or a person, chooses an issuer each time
        return blocker

    @contextmanager
    def watch_changes(self, listener: Callable[[str], None]) -> Iterator[None]:
        """Call `listener` with the key of each certificate whose blocker may have changed, while the block runs."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    async def look_up_delegations(self, record_names: Iterable[str], max_age_seconds: float = 0.0) -> None:
        """Follow the CNAME records of these names. After a failed lookup, the earlier result stays."""
        for name in record_names:
            known = self._delegations.get(name)
            if known is not None and trio.current_time() - known.checked_at < max_age_seconds:
                continue
            targets = known.targets if known else ()
            with trio.move_on_after(_LOOKUP_TIMEOUT_SECONDS), suppress(DnsFailed):
                targets = await self._dns.follow_delegation(name)
            self._delegations[name] = _Delegation(targets, trio.current_time())

    async def run_forever(self) -> None:
        """Look up new names at once, and regularly recheck the results that depend on DNS or on providers' files."""
        recheck_at = trio.current_time() + _RECHECK_INTERVAL_SECONDS
        while True:
            with trio.move_on_at(recheck_at):
                await self._lookup_needed.wait()
            if trio.current_time() >= recheck_at:
                recheck_at = trio.current_time() + _RECHECK_INTERVAL_SECONDS
                self._rule = None
                self._pending_keys.update(self._watched)
                await self._forget_unused_delegations()
            keys = self._pending_keys
            self._pending_keys = set()
            await map_concurrently(self._recheck, keys, max_concurrency=_MAX_CONCURRENT_LOOKUPS)

    async def _recheck(self, key: str) -> None:
        await trio.lowlevel.checkpoint()
        certificate = self._state.certificates.get(key)
        if certificate is None:
            self._watched.pop(key, None)
            return
        try:
            outlook = self.evaluate(certificate)
            is_working = not (outlook.blocker or outlook.doubtful_names)
            await self.look_up_delegations(
                outlook.uncovered_names, _WORKING_DELEGATION_MAX_AGE_SECONDS if is_working else 0.0
            )
            self.find_blocker(self._state.certificates.get(key) or certificate)
        except Exception:  # noqa: BLE001 an unexpected record must not stop the node
            _log.exception(
                "internal error while checking a certificate's renewal. Please report this as a bug", key=key
            )

    async def _forget_unused_delegations(self) -> None:
        oldest = trio.current_time() - 2 * _WORKING_DELEGATION_MAX_AGE_SECONDS
        async for name in CooperativeIterator(list(self._delegations)):
            if self._delegations[name].checked_at < oldest:
                del self._delegations[name]

    def _get_record_targets(self, name: str) -> Sequence[str]:
        delegation = self._delegations.get(name)
        return delegation.targets if delegation else ()

    def _create_rule(self, config: Config, issuers: IssuerRegistry, dns: DnsSolverFactory) -> RenewabilityRule:
        return RenewabilityRule(
            config=config,
            issuers=issuers,
            dns=dns,
            get_record_targets=self._get_record_targets,
            has_needed_dns_records=self.has_needed_dns_records,
        )
