"""Storage cleanup: the leader's periodic pass over all secrets, and its preview.

domain/certificates/cleanup.py decides which action applies to each version.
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

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import (
    AcmeManagerError,
    IssuerRateLimited,
    IssuerUnavailable,
    NoQuorum,
    NotLeader,
    OperationInProgress,
    StorageDenied,
)
from acme_manager.common.observability.metrics import initialize_counter_labels
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.storage import SecretVersionInfo, Storage
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import (
    CertificateId,
    StoredCertificate,
    list_unknown_secret_fields,
    stored_certificate_from_json,
)
from acme_manager.domain.certificates.cleanup import (
    CleanupAction,
    CleanupDecision,
    CleanupRules,
    CleanupSecretVersion,
    VersionedCertificate,
    compute_earliest_destruction_time,
    decide_archive_cleanup,
    find_serials_used_by_acme_clients,
    plan_version_cleanup,
)
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.times import parse_go_time, to_unix_milliseconds
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store.archive import (
    DELETED_CERTIFICATES,
    ArchiveReader,
)
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.impact.model import VersionUsage
from acme_manager.server.services.revocation.copies import read_expiries_from_copies
from acme_manager.server.services.revocation.revoker import Revoker
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import Job

_log = structlog.get_logger(__name__)

# RFC 5280 section 5.3.1
_SUPERSEDED = 4
_CESSATION_OF_OPERATION = 5
_FAILED = "failed"
_MAX_LOGGED_FAILURES = 10  # failures per run that are logged individually
_MIN_INITIAL_DELAY_SECONDS = 60.0  # a new leader has more urgent work to do first
_LAST_RUN_KEY = "cleanup"  # when the latest run started, on whichever node, in Unix milliseconds


@attrs.frozen(kw_only=True, eq=False, repr=False)
class StorageCleanup:
    """Revokes and removes old certificate versions and deleted tokens. See docs/operations/hardening.md."""

    deps: NodeDeps
    scanner: CleanupScanner
    revoker: Revoker
    audit: AuditLog
    action_counter: Counter

    @staticmethod
    def create_action_counter(registry: CollectorRegistry) -> Counter:
        """Create the metric for `action_counter`."""
        help_text = (
            "Cleanup actions on old certificate versions and tokens: completed (revoke, destroy, purge), unchanged "
            "(keep, skip) or failed"
        )
        actions = Counter("acme_manager_cleanup_actions", help_text, ["action"], registry=registry)
        return initialize_counter_labels(actions, [*CleanupAction, _FAILED])

    @property
    def enabled(self) -> bool:
        """Whether periodic cleanup is enabled. The preview is always available."""
        return self.deps.context.flags.cleanup

    async def __call__(self, _term: int) -> None:
        """As the leader, clean up at intervals, which a change of leader does not shorten. Never returns."""
        await trio.sleep(self.initial_delay_seconds())
        await self.deps.tasks.on_leader.make_periodic_loop(
            self.deps.context.flags.cleanup_interval, _LAST_RUN_KEY, self.run_once
        )()

    def initial_delay_seconds(self) -> float:
        """Return how many seconds a new leader waits before its first run."""
        interval = self.deps.context.flags.cleanup_interval
        now = to_unix_milliseconds(self.deps.clock.now())
        last_run_ms = int(self.deps.ring.get(_LAST_RUN_KEY) or 0)
        remaining_seconds = last_run_ms / 1000 + interval - now / 1000 if last_run_ms else 0.0
        return min(max(remaining_seconds, _MIN_INITIAL_DELAY_SECONDS), interval)  # even if clocks are wrong

    async def preview(self, report: CleanupReport) -> None:
        """Add the decisions that a run would make now to a report. Changes nothing."""
        await self.scanner.scan_secrets(report.found)

    async def run_once(self) -> None:
        """Run one cleanup pass, judged at a time that has certainly passed.

        A failure with one secret does not affect the others. Raises NotLeader and NoQuorum if this node loses the
        leadership, StorageUnavailable and StorageDenied if storage can't be listed.
        """
        started_at = trio.current_time()
        clock = self.deps.clock
        run = _CleanupRun(self.deps, self.scanner, self.revoker, self.audit, self.action_counter)
        self.deps.ring.put(_LAST_RUN_KEY, str(to_unix_milliseconds(clock.now())).encode())
        secret_keys = await self.scanner.scan_secrets(run.apply_decisions, at=clock.certainly_passed_time())
        counts = {name: run.action_counts[name] for name in (*CleanupAction, _FAILED)}
        _log.info(
            "cleanup done", secrets=len(secret_keys), **counts, seconds=round(trio.current_time() - started_at, 3)
        )


@attrs.define(eq=False, repr=False)
class _CleanupRun:
    """One cleanup pass and its results so far."""

    deps: NodeDeps
    scanner: CleanupScanner
    revoker: Revoker
    audit: AuditLog
    action_counter: Counter
    action_counts: Tally[str] = attrs.field(factory=Tally)
    unavailable_issuers: set[str] = attrs.field(factory=set)  # not contacted again in this run
    removal_denied: bool = False  # if Vault denies one removal, it would deny them all

    async def apply_decisions(self, secret: ScannedSecret, decisions: list[CleanupDecision]) -> None:
        """Carry out the decisions about one secret."""
        for decision in decisions:
            if decision.action in {CleanupAction.KEEP, CleanupAction.SKIP}:
                self._count_action(decision.action)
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
        if secret.id is not None and self.deps.jobs.is_running(secret.id.key):
            self._count_action(CleanupAction.SKIP, len(revocations) + len(removals))
            return
        for decision in revocations:
            await self._try_action(secret, decision, partial(self._revoke_version, secret, decision))
        if removals and self.removal_denied:
            self._count_action(CleanupAction.SKIP, len(removals))
        elif removals:
            await self._try_action(secret, removals[0], partial(self._remove_from_storage, secret, removals))

    async def _try_action(
        self, secret: ScannedSecret, decision: CleanupDecision, action: Callable[[], Awaitable[None]]
    ) -> None:
        """Run a cleanup action, and count and log its failure."""
        try:
            await action()
        except (NotLeader, NoQuorum):
            raise
        except OperationInProgress:
            self._count_action(CleanupAction.SKIP)
        except (AcmeManagerError, ValueError) as error:
            self._count_action(_FAILED)
            self.removal_denied = self.removal_denied or isinstance(error, StorageDenied)
            if self.action_counts[_FAILED] <= _MAX_LOGGED_FAILURES:
                log_fields = {"key": secret.key, "version": decision.version, "error": str(error)}
                _log.warning(
                    "cleanup of a secret failed; the next run tries again. If this recurs, fix the cause shown in the "
                    "error field",
                    action=decision.action.value,
                    **log_fields,
                )

    async def _revoke_version(self, secret: ScannedSecret, decision: CleanupDecision) -> None:
        stored = await self.scanner.read_certificate_version(secret, decision.version)
        if stored is None:
            return  # deleted a moment ago
        cert_info = parse_leaf_certificate(stored.cert)
        if cert_info.serial != decision.serial:
            return  # replaced a moment ago
        if cert_info.not_after <= self.deps.clock.now():
            return  # CAs don't revoke expired certificates
        issuer = stored.certificate.actual_issuer
        if issuer in self.unavailable_issuers:
            self._count_action(CleanupAction.SKIP)
            return
        try:
            # If even the current version is revoked, it has no successor.
            reason = _CESSATION_OF_OPERATION if decision.version == secret.newest else _SUPERSEDED
            # A request that the key signs reports a key compromise, which only a person may do.
            await self.revoker.revoke(attrs.evolve(stored, private_key=""), reason)
        except (IssuerUnavailable, IssuerRateLimited):
            self.unavailable_issuers.add(issuer)
            raise
        self._record_completed(secret, decision)

    async def _remove_from_storage(self, secret: ScannedSecret, decisions: Sequence[CleanupDecision]) -> None:
        if secret.id is None:
            await self._purge_token(secret, decisions[0])
        else:  # as a job of that certificate, so that no order for it writes a version at the same time
            work = partial(self._remove_versions, secret, decisions)
            detail = "versions: " + " ".join(str(decision.version) for decision in decisions)
            with record_system_change(self.audit, "certificate.clean_up", secret.id, detail):
                await self.deps.jobs.run_or_join(secret.id.key, "cleanup", work)

    async def _remove_versions(
        self, secret: ScannedSecret, decisions: Sequence[CleanupDecision], _job: Job[None]
    ) -> None:
        storage = self.deps.storage
        state = self.deps.state
        history = await storage.list_versions(secret.key)
        newest = history[-1].version if history else 0
        if newest != secret.newest or (history and history[-1].deleted != secret.was_deleted):
            return  # there is a newer version, or the certificate was restored or deleted: the next run decides again
        await self.deps.ring.confirm_leadership()
        if decisions[0].action is CleanupAction.PURGE:
            await storage.purge(secret.key)
        else:
            await storage.destroy_versions(secret.key, [decision.version for decision in decisions])
        if (
            secret.id is not None
            and newest in {decision.version for decision in decisions}
            and not secret.is_at_legacy_path
        ):
            state.unpublish_certificate(secret.id.key)
        for decision in decisions:
            self._record_completed(secret, decision)

    async def _purge_token(self, secret: ScannedSecret, decision: CleanupDecision) -> None:
        if not await self.scanner.is_deleted(secret):
            return
        await self.deps.ring.confirm_leadership()
        await self.deps.storage.purge(secret.key)
        if self.deps.state.tokens.get(secret.token_id) is not None:
            self.deps.state.tokens.unpublish(secret.token_id)
        self._record_completed(secret, decision)

    def _record_completed(self, secret: ScannedSecret, decision: CleanupDecision) -> None:
        self._count_action(decision.action)
        log_fields = {"key": secret.key, "version": decision.version, "reason": decision.reason}
        _log.info(
            "storage cleanup processed a secret; the action field says what was done",
            action=decision.action.value,
            **log_fields,
        )

    def _count_action(self, action: str, count: int = 1) -> None:
        self.action_counts[action] += count
        self.action_counter.labels(action).inc(count)


_MAX_CONCURRENT_SECRETS = 4  # each is read version by version
_TOKEN_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


class ScannedSecret(msgspec.Struct, frozen=True, kw_only=True):
    """A secret that cleanup may process, and the certificate or token that it belongs to."""

    key: str
    id: CertificateId | None = None  # if it is a certificate's
    token_id: str = ""
    newest: int = 0  # the newest version when it was read
    was_deleted: bool = False  # whether that version was deleted then

    @property
    def is_at_legacy_path(self) -> bool:
        """Whether the secret is at the path where early Go versions stored a named certificate."""
        return self.id is not None and bool(self.id.name and self.id.domain)


def cleanup_rules_from_flags(flags: Flags, issuers: Iterable[str]) -> CleanupRules:
    """Return the rules that the `--cleanup.*` flags set."""
    return CleanupRules(
        window=timedelta(days=flags.cleanup_cert_expire_days),
        last_version=flags.cleanup_cert_revoke_last_version,
        issuers=frozenset(issuers),
    )


DecisionHandler = Callable[[ScannedSecret, list[CleanupDecision]], Awaitable[None]]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CleanupScanner:
    """Computes the cleanup decisions for all secrets, a few at a time. Only the list of keys is held in memory."""

    storage: Storage
    clock: Clock
    get_rules: Callable[[], CleanupRules]
    is_revoked: Callable[[str, Sequence[str]], bool]  # by serial number and issuers; offline commands have no index
    find_usage: Callable[[CertificateId], Awaitable[VersionUsage]]
    certificate_prefix: str
    token_prefix: str

    async def scan_secrets(self, on_decisions: DecisionHandler, *, at: datetime | None = None) -> AbstractSet[str]:
        """Call `on_decisions` for every secret that ACME Manager owns, and return the keys of all existing secrets.

        Decisions are made for the time `at`, by default now. An unreadable secret is skipped, with the reason. Raises
        StorageUnavailable and StorageDenied if storage can't be listed.
        """
        internal_prefix = keys.build_internal_records_prefix(self.certificate_prefix)
        certificate_keys = await self.storage.list(self.certificate_prefix, skip=internal_prefix)
        token_keys = await self.storage.list(self.token_prefix)
        all_keys = {*certificate_keys, *token_keys}
        restorable_serials = await self._scan_archive(on_decisions, at or self.clock.now())

        async def scan_certificate(key: str) -> None:
            id = keys.parse_certificate_path(self.certificate_prefix, key)
            id = id or keys.parse_legacy_named_certificate_path(self.certificate_prefix, key)
            if id is None:
                return
            secret = ScannedSecret(key=key, id=id)
            try:
                secret, decisions = await self._decide_certificate_cleanup(
                    secret, at or self.clock.now(), restorable_serials
                )
            except (AcmeManagerError, ValueError) as error:
                decisions = [CleanupDecision(CleanupAction.SKIP, 0, f"can't be read: {error}")]
            await on_decisions(secret, decisions)

        async def scan_token(key: str) -> None:
            _, token_id = keys.parse_token_path(self.token_prefix, key) or ("", "")
            if not _TOKEN_ID.fullmatch(token_id):
                return
            secret = ScannedSecret(key=key, token_id=token_id)
            try:
                if await self.is_deleted(secret):
                    action = CleanupAction.PURGE
                    reason = "deleted"
                else:
                    action = CleanupAction.KEEP
                    reason = "it is in use"
            except AcmeManagerError as error:
                action = CleanupAction.SKIP
                reason = f"can't be read: {error}"
            await on_decisions(secret, [CleanupDecision(action, 0, f"token: {reason}")])

        await map_concurrently(scan_certificate, certificate_keys, max_concurrency=_MAX_CONCURRENT_SECRETS)
        await map_concurrently(scan_token, token_keys, max_concurrency=_MAX_CONCURRENT_SECRETS)
        return all_keys

    async def _scan_archive(self, on_decisions: DecisionHandler, at: datetime) -> AbstractSet[str]:
        """Call `on_decisions` for each deleted certificate in the archive, and return their serial numbers."""
        archive = ArchiveReader(StoredCollection(DELETED_CERTIFICATES, self.storage, self.certificate_prefix))
        serials = set()
        for entry in await archive.list_entries(None):  # one at a time, because entries with one ID share their job
            archived = await archive.read(entry)
            if archived is None:
                continue
            certificate = archived.stored.certificate
            serials.add(certificate.serial_number)
            usage = await self.find_usage(certificate.id)
            is_deployed = not usage.identifiers.isdisjoint({*archived.serials, certificate.fingerprint})
            decision = decide_archive_cleanup(archived.retained_until, at, is_deployed=is_deployed)
            id = CertificateId.from_key(certificate.key)
            await on_decisions(ScannedSecret(key=entry.path, id=id, newest=1), [decision])  # written only once
        return serials

    async def is_deleted(self, secret: ScannedSecret) -> bool:
        """Return whether a secret exists, but its newest version has been deleted or destroyed."""
        entry = await self.storage.get(secret.key)
        return entry.value is None and entry.version > 0

    async def read_certificate_version(self, secret: ScannedSecret, version: int) -> StoredCertificate | None:
        """Return a version with its PEM text, or None if it is unreadable. Raises ValueError, InvalidRequest."""
        value = (await self.storage.get(secret.key, version)).value
        return None if value is None else stored_certificate_from_json(value)

    async def _decide_certificate_cleanup(
        self, secret: ScannedSecret, at: datetime, restorable_serials: AbstractSet[str]
    ) -> tuple[ScannedSecret, list[CleanupDecision]]:
        infos = await self.storage.list_versions(secret.key)
        rules = self.get_rules()
        infos_to_read = _select_versions_to_read(infos, rules)
        history = [await self._load_version(secret.key, info, read_content=info in infos_to_read) for info in infos]
        if secret.id is not None:
            history = await self._add_known_expiries(secret.id, history, at)
        usage = (
            await self._find_versions_in_use(secret.id, is_at_legacy_path=secret.is_at_legacy_path)
            if infos_to_read and secret.id
            else VersionUsage()
        )
        in_use = usage.identifiers
        contents = [version.content for version in history if version.content is not None]
        served = {
            content.serial for content in contents if not in_use.isdisjoint((content.serial, content.fingerprint))
        }
        # After a change of labels, an old version has the same certificate as the archive.
        served |= {content.serial for content in contents if content.serial in restorable_serials}
        revoked = {content.serial for content in contents if self.is_revoked(content.serial, (content.issuer,))}
        decisions = plan_version_cleanup(
            history,
            rules,
            at,
            revoked_serials=revoked,
            served_serials=served | (find_serials_used_by_acme_clients(contents) - revoked),
            is_deployed=bool(in_use) and not secret.is_at_legacy_path,
            missing_evidence=usage.missing_evidence,
        )
        if infos:
            secret = replace(secret, newest=infos[-1].version, was_deleted=infos[-1].deleted)
        return secret, decisions

    async def _add_known_expiries(
        self, id: CertificateId, history: Sequence[CleanupSecretVersion], at: datetime
    ) -> list[CleanupSecretVersion]:
        """Add the expiry dates from the copies, if a deleted version is old enough to be destroyed otherwise."""
        deleted = [version for version in history if version.deleted and not version.destroyed]
        if all(compute_earliest_destruction_time(version.created, None) > at for version in deleted):
            return list(history)
        expiries = await read_expiries_from_copies(self.storage, self.certificate_prefix, id)
        return [replace(version, known_expiry=expiries.get(version.number)) for version in history]

    async def _load_version(self, key: str, info: SecretVersionInfo, *, read_content: bool) -> CleanupSecretVersion:
        version = CleanupSecretVersion(
            number=info.version, created=info.created, deleted=info.deleted, destroyed=info.destroyed
        )
        if not read_content:
            return version
        value = (await self.storage.get(key, info.version)).value
        if value is None:
            return replace(version, deleted=True)
        try:
            content = self._decode_content(key, value)
        except Exception as error:  # noqa: BLE001 whatever the error, cleanup must not touch the version
            return replace(version, deleted=False, foreign_reason=str(error) or type(error).__name__)
        return replace(version, deleted=False, content=content)

    def _decode_content(self, key: str, value: Mapping[str, Any]) -> VersionedCertificate:
        """Decode a version. Raises ValueError or InvalidRequest, with the reason, if ACME Manager did not write it."""
        unknown_fields = list_unknown_secret_fields(value)
        if unknown_fields:
            raise ValueError(f"has fields that ACME Manager does not write: {', '.join(unknown_fields)}")
        stored = stored_certificate_from_json(value)
        if not stored.cert:
            raise ValueError("has no certificate")
        certificate = stored.certificate
        expected_key = keys.build_certificate_path(self.certificate_prefix, certificate.id)
        if (
            key != expected_key
            and keys.parse_legacy_named_certificate_path(self.certificate_prefix, key) != certificate.id
        ):
            raise ValueError(f"should be at {expected_key}")
        cert_info = parse_leaf_certificate(stored.cert)
        try:
            renewal = parse_go_time(certificate.renewal_date)
        except ValueError:
            renewal = None
        return VersionedCertificate(
            serial=cert_info.serial,
            fingerprint=certificate.fingerprint,
            issuer=certificate.actual_issuer,
            not_before=cert_info.not_before,
            not_after=cert_info.not_after,
            renewal=None if certificate.renewer is Renewer.CLIENT else renewal,  # its client decides when
            has_acme_client=certificate.renewer is Renewer.CLIENT,
            replaces=certificate.acme_replaces,
            renewal_paused=certificate.renewal_paused,
            keeps_key=certificate.reuse_key and bool(stored.private_key),
        )

    async def _find_versions_in_use(self, id: CertificateId, *, is_at_legacy_path: bool) -> VersionUsage:
        """Return the versions that have holders; for a legacy path, also the version at the new path."""
        usage = await self.find_usage(id)
        if not is_at_legacy_path:
            return usage
        value = (await self.storage.get(keys.build_certificate_path(self.certificate_prefix, id))).value
        if value is None:
            return usage
        serial = parse_leaf_certificate(stored_certificate_from_json(value).cert).serial
        return replace(usage, identifiers=usage.identifiers | {serial})


def _select_versions_to_read(infos: Sequence[SecretVersionInfo], rules: CleanupRules) -> list[SecretVersionInfo]:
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

    async def found(self, secret: ScannedSecret, decisions: list[CleanupDecision]) -> None:
        """Add the decisions that `CleanupScanner.scan_secrets` reports for a secret."""
        for decision in decisions:
            self.totals[decision.action] += 1
            if decision.action is not CleanupAction.KEEP and len(self.lines) < self.limit:
                self.lines.append(build_cleanup_line(secret, decision))


def build_cleanup_line(secret: ScannedSecret, decision: CleanupDecision) -> Line:
    """Return the report line for a decision about a secret."""
    return Line(action=decision.action.value, secret=secret.key, version=decision.version, reason=decision.reason)
