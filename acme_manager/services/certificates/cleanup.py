"""Storage cleanup: the leader's periodic pass over all secrets, and its preview.

domain/cleanup.py decides which action applies to each version.
"""

from __future__ import annotations

import re
from collections import Counter as Tally
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime, timedelta
from functools import partial
from typing import Any

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Counter

from acme_manager.config.model import Flags
from acme_manager.domain.certificate import CertificateId, StoredCertificate, foreign_fields, stored_from_json
from acme_manager.domain.cleanup import CleanupAction, CleanupRules, Content, Decision, Version, judge, kept_by_clients
from acme_manager.domain.keys import describe
from acme_manager.domain.times import milliseconds, parse_time
from acme_manager.errors import (
    AcmeManagerError,
    IssuerRateLimited,
    IssuerUnavailable,
    NoQuorum,
    NotLeader,
    OperationInProgress,
    StorageDenied,
)
from acme_manager.observability.metrics import from_zero
from acme_manager.ports.clock import Clock
from acme_manager.ports.storage import Storage, VersionInfo
from acme_manager.services.revocation.revocation import Revoker
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.jobs import Job
from acme_manager.storage import keys
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

# RFC 5280 section 5.3.1
_SUPERSEDED = 4
_CESSATION_OF_OPERATION = 5
_FAILED = "failed"
_SAID = 10  # failures per run that are logged individually
_SETTLE = 60.0  # a new leader has more urgent work to do first
_ROUND = "cleanup"  # when the latest run started, on whichever node, in Unix milliseconds


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Cleanup:
    """Revokes and removes old certificate versions and deleted tokens. See docs/operations/data-retention.md."""

    base: Base
    survey: StorageSurvey
    revoker: Revoker
    actions: Counter

    @staticmethod
    def counter(registry: CollectorRegistry) -> Counter:
        """Create the metric for `action_counter`."""
        help_text = (
            "Cleanup actions on old certificate versions and tokens: completed (revoke, destroy, purge), unchanged "
            "(keep, skip) or failed"
        )
        actions = Counter("acme_manager_cleanup_actions", help_text, ["action"], registry=registry)
        return from_zero(actions, [*CleanupAction, _FAILED])

    @property
    def enabled(self) -> bool:
        """Whether periodic cleanup is enabled. The preview is always available."""
        return self.base.context.flags.cleanup

    async def __call__(self, _term: int) -> None:
        """As the leader, clean up at intervals, which a change of leader does not shorten. Never returns."""
        await trio.sleep(self.wait())
        await self.base.duties.leading.worker(self.base.context.flags.cleanup_interval, _ROUND, self.run_once)()

    def wait(self) -> float:
        """Return how many seconds a new leader waits before its first run."""
        interval = self.base.context.flags.cleanup_interval
        now = milliseconds(self.survey.clock.now())
        last_run_ms = int(self.base.ring.get(_ROUND) or 0)
        remaining_seconds = last_run_ms / 1000 + interval - now / 1000 if last_run_ms else 0.0
        return min(max(remaining_seconds, _SETTLE), interval)  # even if clocks are wrong

    async def run_once(self) -> None:
        """Run one cleanup pass, judged at a time that has certainly passed.

        A failure with one secret does not affect the others. Raises NotLeader and NoQuorum if this node loses the
        leadership, StorageUnavailable and StorageDenied if storage can't be listed.
        """
        started_at = trio.current_time()
        clock = self.survey.clock
        run = _Round(self)
        self.base.ring.put(_ROUND, str(milliseconds(clock.now())).encode())
        secret_keys = await self.survey.look(run.settle, at=clock.passed())
        counts = {name: run.tally[name] for name in (*CleanupAction, _FAILED)}
        _log.info(
            "cleanup done", secrets=len(secret_keys), **counts, seconds=round(trio.current_time() - started_at, 3)
        )


@attrs.define(eq=False, repr=False)
class _Round:
    """One cleanup pass and its results so far."""

    cleanup: Cleanup
    tally: Tally[str] = attrs.field(factory=Tally)
    silent: set[str] = attrs.field(factory=set)  # not contacted again in this run
    denied: bool = False  # if Vault denies one removal, it would deny them all

    async def settle(self, secret: Secret, decisions: list[Decision]) -> None:
        """Carry out the decisions about one secret."""
        for decision in decisions:
            if decision.action in {CleanupAction.KEEP, CleanupAction.SKIP}:
                self._count(decision.action)
                _log.debug(
                    "cleanup left a secret version unchanged",
                    key=secret.key,
                    version=decision.version,
                    reason=decision.reason,
                )
        revocations = [decision for decision in decisions if decision.action is CleanupAction.REVOKE]
        removals = [
            decision for decision in decisions if decision.action in {CleanupAction.DESTROY, CleanupAction.PURGE}
        ]
        if secret.id is not None and self.cleanup.base.jobs.busy(secret.id.key):
            self._count(CleanupAction.SKIP, len(revocations) + len(removals))
            return
        for decision in revocations:
            await self._attempt(secret, decision, partial(self._revoke, secret, decision))
        if removals and self.denied:
            self._count(CleanupAction.SKIP, len(removals))
        elif removals:
            await self._attempt(secret, removals[0], partial(self._remove, secret, removals))

    async def _attempt(self, secret: Secret, decision: Decision, work: Callable[[], Awaitable[None]]) -> None:
        """Run a cleanup action, and count and log its failure."""
        try:
            await work()
        except (NotLeader, NoQuorum):
            raise
        except OperationInProgress:
            self._count(CleanupAction.SKIP)
        except (AcmeManagerError, ValueError) as error:
            self._count(_FAILED)
            self.denied = self.denied or isinstance(error, StorageDenied)
            if self.tally[_FAILED] <= _SAID:
                log_fields = {"key": secret.key, "version": decision.version, "error": str(error)}
                _log.warning(
                    "cleanup of a secret failed; the next run tries again. If this recurs, fix the cause shown in the "
                    "error field",
                    action=decision.action.value,
                    **log_fields,
                )

    async def _revoke(self, secret: Secret, decision: Decision) -> None:
        stored = await self.cleanup.survey.content(secret, decision.version)
        if stored is None:
            return  # deleted a moment ago
        cert_info = describe(stored.cert)
        if cert_info.serial != decision.serial:
            return  # replaced a moment ago
        if cert_info.not_after <= self.cleanup.survey.clock.now():
            return  # CAs don't revoke expired certificates
        issuer = stored.certificate.actual_issuer
        if issuer in self.silent:
            self._count(CleanupAction.SKIP)
            return
        try:
            # If even the current version is revoked, it has no successor.
            reason = _CESSATION_OF_OPERATION if decision.version == secret.newest else _SUPERSEDED
            await self.cleanup.revoker.revoke(stored, reason)
        except (IssuerUnavailable, IssuerRateLimited):
            self.silent.add(issuer)
            raise
        self._done(secret, decision)

    async def _remove(self, secret: Secret, decisions: Sequence[Decision]) -> None:
        if secret.id is None:
            await self._purge_token(secret, decisions[0])
        else:  # as a job of that certificate, so that no order for it writes a version at the same time
            work = partial(self._remove_versions, secret, decisions)
            await self.cleanup.base.jobs.run(secret.id.key, "cleanup", work)

    async def _remove_versions(self, secret: Secret, decisions: Sequence[Decision], _job: Job[None]) -> None:
        storage = self.cleanup.base.storage
        state = self.cleanup.base.state
        history = await storage.versions(secret.key)
        newest = history[-1].version if history else 0
        if newest != secret.newest:
            return  # there is a newer version: the next run decides again
        await self.cleanup.base.ring.confirm()
        if decisions[0].action is CleanupAction.PURGE:
            await storage.purge(secret.key)
        else:
            await storage.destroy(secret.key, [decision.version for decision in decisions])
        if secret.id is not None and newest in {decision.version for decision in decisions} and not secret.moved:
            state.withdraw(secret.id.key)
        for decision in decisions:
            self._done(secret, decision)

    async def _purge_token(self, secret: Secret, decision: Decision) -> None:
        if not await self.cleanup.survey.is_gone(secret):
            return
        await self.cleanup.base.ring.confirm()
        await self.cleanup.base.storage.purge(secret.key)
        if self.cleanup.base.state.tokens.get(secret.token_id) is not None:
            self.cleanup.base.state.tokens.withdraw(secret.token_id)
        self._done(secret, decision)

    def _done(self, secret: Secret, decision: Decision) -> None:
        self._count(decision.action)
        log_fields = {"key": secret.key, "version": decision.version, "reason": decision.reason}
        _log.info(
            "storage cleanup processed a secret; the action field says what was done",
            action=decision.action.value,
            **log_fields,
        )

    def _count(self, what: str, number: int = 1) -> None:
        self.tally[what] += number
        self.cleanup.actions.labels(what).inc(number)


_AT_ONCE = 4  # each is read version by version
_TOKEN_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class Secret(msgspec.Struct, frozen=True, kw_only=True):
    """A secret that cleanup may process, and the certificate or token that it belongs to."""

    key: str
    id: CertificateId | None = None  # if it is a certificate's
    token_id: str = ""
    newest: int = 0  # the newest version when it was read

    @property
    def moved(self) -> bool:
        """Whether the secret is at the path where early Go versions stored a named certificate."""
        return self.id is not None and bool(self.id.name and self.id.domain)


def rules_of(flags: Flags, issuers: Iterable[str]) -> CleanupRules:
    """Return the rules that the `-cleanup.*` flags set."""
    return CleanupRules(
        window=timedelta(days=flags.cleanup_cert_expire_days),
        last_version=flags.cleanup_cert_revoke_last_version,
        issuers=frozenset(issuers),
    )


Found = Callable[[Secret, list[Decision]], Awaitable[None]]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StorageSurvey:
    """Computes the cleanup decisions for all secrets, a few at a time. Only the list of keys is held in memory."""

    storage: Storage
    clock: Clock
    rules: Callable[[], CleanupRules]
    revoked: Callable[[str, Sequence[str]], bool]  # RevokedSerials.has
    on_hosts: Callable[[CertificateId], AbstractSet[str]]  # Reports.in_use
    certificate_prefix: str
    token_prefix: str

    async def look(self, found: Found, *, at: datetime | None = None) -> AbstractSet[str]:
        """Call `on_decisions` for every secret that ACME Manager owns, and return the keys of all existing secrets.

        Decisions are made for the time `at`, by default now. An unreadable secret is skipped, with the reason. Raises
        StorageUnavailable and StorageDenied if storage can't be listed.
        """
        internal_prefix = keys.ours_prefix(self.certificate_prefix)
        certificate_keys = await self.storage.list(self.certificate_prefix, skip=internal_prefix)
        token_keys = await self.storage.list(self.token_prefix)
        all_keys = {*certificate_keys, *token_keys}

        async def scan_certificate(key: str) -> None:
            id = keys.certificate_id_from_key(self.certificate_prefix, key)
            id = id or keys.old_named_id_from_key(self.certificate_prefix, key)
            if id is None:
                return
            secret = Secret(key=key, id=id)
            try:
                secret, decisions = await self._certificate(secret, at or self.clock.now())
            except (AcmeManagerError, ValueError) as error:
                decisions = [Decision(CleanupAction.SKIP, 0, f"can't be read: {error}")]
            await found(secret, decisions)

        async def scan_token(key: str) -> None:
            _, token_id = keys.token_id_from_key(self.token_prefix, key) or ("", "")
            if not _TOKEN_ID.fullmatch(token_id):
                return
            secret = Secret(key=key, token_id=token_id)
            try:
                if await self.is_gone(secret):
                    action = CleanupAction.PURGE
                    reason = "deleted"
                else:
                    action = CleanupAction.KEEP
                    reason = "it is in use"
            except AcmeManagerError as error:
                action = CleanupAction.SKIP
                reason = f"can't be read: {error}"
            await found(secret, [Decision(action, 0, f"token: {reason}")])

        await together(scan_certificate, certificate_keys, at_once=_AT_ONCE)
        await together(scan_token, token_keys, at_once=_AT_ONCE)
        return all_keys

    async def is_gone(self, secret: Secret) -> bool:
        """Return whether a secret exists, but its newest version has been deleted or destroyed."""
        entry = await self.storage.get(secret.key)
        return entry.value is None and entry.version > 0

    async def content(self, secret: Secret, number: int) -> StoredCertificate | None:
        """Return a version with its PEM text, or None if it is unreadable. Raises ValueError, InvalidRequest."""
        value = (await self.storage.get(secret.key, number)).value
        return None if value is None else stored_from_json(value)

    async def _certificate(self, secret: Secret, at: datetime) -> tuple[Secret, list[Decision]]:
        infos = await self.storage.versions(secret.key)
        rules = self.rules()
        infos_to_read = _worth_reading(infos, rules)
        history = [await self._version(secret.key, info, read=info in infos_to_read) for info in infos]
        in_use = await self._in_use(secret.id, moved=secret.moved) if infos_to_read and secret.id else frozenset[str]()
        contents = [version.content for version in history if version.content is not None]
        served = {
            content.serial for content in contents if not in_use.isdisjoint((content.serial, content.fingerprint))
        }
        revoked = {content.serial for content in contents if self.revoked(content.serial, (content.issuer,))}
        decisions = judge(history, rules, at, revoked=revoked, served=served | (kept_by_clients(contents) - revoked))
        return replace(secret, newest=infos[-1].version if infos else 0), decisions

    async def _version(self, key: str, info: VersionInfo, *, read: bool) -> Version:
        version = Version(number=info.version, created=info.created, deleted=info.deleted, destroyed=info.destroyed)
        if not read:
            return version
        value = (await self.storage.get(key, info.version)).value
        if value is None:
            return replace(version, deleted=True)
        try:
            content = self._read(key, value)
        except Exception as error:  # noqa: BLE001 whatever the error, cleanup must not touch the version
            return replace(version, deleted=False, foreign=str(error) or type(error).__name__)
        return replace(version, deleted=False, content=content)

    def _read(self, key: str, value: Mapping[str, Any]) -> Content:
        """Decode a version. Raises ValueError or InvalidRequest, with the reason, if ACME Manager did not write it."""
        unknown_fields = foreign_fields(value)
        if unknown_fields:
            raise ValueError(f"has fields that ACME Manager does not write: {', '.join(unknown_fields)}")
        stored = stored_from_json(value)
        if not stored.cert:
            raise ValueError("has no certificate")
        certificate = stored.certificate
        expected_key = keys.certificate_key(self.certificate_prefix, certificate.id)
        if key != expected_key and keys.old_named_id_from_key(self.certificate_prefix, key) != certificate.id:
            raise ValueError(f"should be at {expected_key}")
        cert_info = describe(stored.cert)
        try:
            renewal = parse_time(certificate.renewal_date)
        except ValueError:
            renewal = None
        return Content(
            serial=cert_info.serial,
            fingerprint=certificate.fingerprint,
            issuer=certificate.actual_issuer,
            not_before=cert_info.not_before,
            not_after=cert_info.not_after,
            renewal=None if certificate.acme_account else renewal,  # its client decides when
            client=bool(certificate.acme_account),
            replaces=certificate.acme_replaces,
        )

    async def _in_use(self, id: CertificateId, *, moved: bool) -> AbstractSet[str]:
        """Return the serials and fingerprints that hosts use; for a legacy path, also the serial at the new path."""
        served = self.on_hosts(id)
        value = (await self.storage.get(keys.certificate_key(self.certificate_prefix, id))).value if moved else None
        return served if value is None else served | {describe(stored_from_json(value).cert).serial}


def _worth_reading(infos: Sequence[VersionInfo], rules: CleanupRules) -> list[VersionInfo]:
    """Return the versions that can be read; none if only the current one is left, as with most secrets.

    The newest is read even if it has a deletion time: with the engine's `delete_version_after`, that is in the future.
    """
    undestroyed = [info for info in infos if not info.destroyed]
    if not rules.last_version and [info for info in undestroyed if not info.deleted] == undestroyed == list(infos[-1:]):
        return []
    return [info for info in undestroyed if not info.deleted or info is infos[-1]]


class Line(msgspec.Struct, frozen=True, kw_only=True):
    """One action of the storage cleanup on a version of a secret, with the reason. Version 0 means the whole secret."""

    action: str
    secret: str
    version: int
    reason: str

    def __str__(self) -> str:
        version = f" version {self.version}" if self.version else ""
        return f"{self.action:8}{self.secret}{version}: {self.reason}"


@attrs.define(eq=False)
class CleanupReport:
    """Collects up to `limit` lines, and counts everything. Versions that are simply kept get no line."""

    limit: int
    lines: list[Line] = attrs.field(factory=list)
    totals: Tally[CleanupAction] = attrs.field(factory=lambda: Tally(dict.fromkeys(CleanupAction, 0)))

    @property
    def complete(self) -> bool:
        """Whether no line has been left out."""
        return len(self.lines) == self.totals.total() - self.totals[CleanupAction.KEEP]

    async def found(self, secret: Secret, decisions: list[Decision]) -> None:
        """Add the decisions that `CleanupScanner.scan_secrets` reports for a secret."""
        for decision in decisions:
            self.totals[decision.action] += 1
            if decision.action is not CleanupAction.KEEP and len(self.lines) < self.limit:
                self.lines.append(line_of(secret, decision))


def line_of(secret: Secret, decision: Decision) -> Line:
    """Return the report line for a decision about a secret."""
    return Line(action=decision.action.value, secret=secret.key, version=decision.version, reason=decision.reason)
