"""Orders the selected certificates of a migration, each in a job of its own, so that no failure holds back another."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    ApprovalPending,
    ApprovalRequired,
    ChallengeFailed,
    Conflict,
    InvalidRequest,
    IssuanceFailed,
    IssuerUnavailable,
    MissingScope,
    OutcomeUnknown,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.alerts.advice import format_advice
from acme_manager.domain.alerts.runbook import select_steps
from acme_manager.domain.audit.entries import AuditOrigin
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams, StoredCertificate
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import csrs_have_same_key, parse_csr
from acme_manager.domain.hosts.key_exchange import CsrRequest
from acme_manager.domain.hosts.migration import MigrationState, OrderState
from acme_manager.domain.orders.causes import REFUSED_KEY, classify_issuance_error
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.certificates.host_keys import HostKeyActions
from acme_manager.server.services.features.migrations.attempts import (
    finish_or_dismiss,
    require_names_present,
    require_no_dns_fault,
)
from acme_manager.server.services.features.migrations.changes import MigrationChangeFinder
from acme_manager.server.services.features.migrations.name_changes import NameChanges
from acme_manager.server.services.features.migrations.planner import MigrationPlanner
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.rights import MigrationRights, require_confirmer
from acme_manager.server.services.features.migrations.rolled_back import RolledBackCertificates
from acme_manager.server.services.features.migrations.store import MigrationStore
from acme_manager.server.services.features.migrations.sync_rules import SyncRules
from acme_manager.server.services.features.migrations.validation import clean_host_text
from acme_manager.server.services.orders.host_csrs import HostCsrExchange, validate_requested_csr
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.jobs import CertificateJobSpec, Job, JobRunner

_SelectionJob = Callable[[Migration, Selection, Job[None]], Awaitable[None]]

_MAX_WAIT_SECONDS = 5.0  # a leader that stops waits for its requests
_MISSING_ROUTE_CAUSES = frozenset(
    {
        Http01Fault.NO_ROUTE,
        Http01Fault.REDIRECTED,
        Http01Fault.ROUTE_FAILS,
        Http01Fault.HOST_LOST_ROUTE,
        Http01Fault.RELAY_DOWN,
    }
)
_OTHER_HOST_ADVICE = (
    "The CA's request has not reached this host's challenge route. Check that all A and AAAA records of the name lead "
    "to this host, and that any proxy in front of the host forwards `/.well-known/acme-challenge/`. If several web "
    "servers share the name, each needs the route: run an install command or `sync` on the other hosts first."
)
_MOVED_NAME_ADVICE = (
    "If a name has moved to another machine, run a new install command, and confirm its proposal with "
    "`acme-manager host confirm HOST --drop NAME`."
)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class MigrationOrders:
    """Orders with the rights of the confirming person, or of the host's permission. Runs on the leader."""

    store: MigrationStore
    rights: MigrationRights
    planner: MigrationPlanner
    changes: MigrationChangeFinder
    sync_rules: SyncRules
    name_changes: NameChanges
    rolled_back: RolledBackCertificates
    jobs: JobRunner
    certificates: CertificateService
    host_keys: HostKeyActions
    host_csrs: HostCsrExchange
    authorization: CertificateAuthorizer
    deletion: DeletionService
    preflight: PreflightChecker
    audit: AuditLog

    async def start(
        self, migration_id: str, keys: Collection[str], csrs: Mapping[str, str], *, probes_names: bool
    ) -> Migration:
        """Start the orders that neither run nor have succeeded. Raises AccessDenied, Conflict, InvalidRequest.

        `csrs` has the CSR of each selection with a host key. `MigrationOrderParams` describes `probes_names`.
        """
        await self.certificates.wait_until_all_current()
        async with self.store.lock(migration_id) as stored:
            migration = self._reset_lost_orders(stored)
            self.rights.get_caller(migration)
            migration = self.planner.replace_taken_ids(migration)
            started = [
                replace(selection, order=OrderState.ORDERING, error="", is_key_refused=False, outcome=None, detail="")
                for selection in map(migration.get_selection, dict.fromkeys(keys))
                if selection.order not in {OrderState.ORDERING, OrderState.ISSUED}
            ]
            migration = await self.store.save(migration.with_selections(started))
            self._start_jobs(migration, started, partial(self._order_and_save, csrs, probes_names=probes_names))
            return migration

    def start_undoing(self, migration: Migration, selections: Sequence[Selection]) -> None:
        """Start giving changed certificates their previous names. The selections are stored as `ordering`."""
        self._start_jobs(migration, selections, self._undo_and_save)

    def _start_jobs(self, migration: Migration, selections: Sequence[Selection], run: _SelectionJob) -> None:
        confirmer = migration.confirmer
        assert confirmer is not None
        with acting_for(AuditOrigin(actor=confirmer.actor, purpose=confirmer.actor_purpose)):
            for selection in selections:
                work = partial(run, migration, selection)
                self.jobs.start_or_join(_build_job_key(migration, selection), "migrate", work, quiet=True)

    async def wait_for_progress(self, migration_id: str, timeout_seconds: float) -> Migration:
        """Return a migration once it is decided and has no running order, or earlier. Raises NotFound."""
        await self.certificates.wait_until_all_current()
        deadline = trio.current_time() + min(timeout_seconds, _MAX_WAIT_SECONDS)
        while True:
            async with self.store.lock(migration_id) as stored:
                changed = self.store.changed
                request_stated = self.host_csrs.request_stated
                migration = self._reset_lost_orders(stored)
            running = [selection for selection in migration.selections if selection.order is OrderState.ORDERING]
            if trio.current_time() >= deadline or not (running or migration.state is MigrationState.PROPOSED):
                return migration
            if any(self.find_awaited_csr(migration, selection) for selection in running):
                return migration
            with trio.move_on_at(deadline):
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_cancel_when_set, request_stated, nursery.cancel_scope)
                    await changed.wait()
                    nursery.cancel_scope.cancel()
                for selection in running:
                    if not selection.changed_uid:  # the order of a change may need the host's answer
                        await self.jobs.wait_until_finished(_build_job_key(migration, selection))

    def find_awaited_csr(self, migration: Migration, selection: Selection) -> CsrRequest | None:
        """Return the CSR that the running order of a change waits for."""
        certificate = self.rights.find_issued(migration, selection) if selection.changed_uid else None
        request = self.host_csrs.find_request(certificate, migration.token_id) if certificate else None
        return request if request is not None and request.is_awaited else None

    def _reset_lost_orders(self, migration: Migration) -> Migration:
        """Let the host repeat the orders that a former leader has started, or whose certificates are gone."""
        return migration.with_selections(
            replace(selection, order=OrderState.NOT_ORDERED)
            for selection in migration.selections
            if self._is_lost(migration, selection)
        )

    def _is_lost(self, migration: Migration, selection: Selection) -> bool:
        if selection.order is OrderState.ORDERING:
            return not self.jobs.is_running(_build_job_key(migration, selection))
        return selection.order is OrderState.ISSUED and self.rights.find_certificate(migration, selection) is None

    def require_ended(self, migration: Migration, selection: Selection) -> None:
        """Raise Conflict while a selection's order is running."""
        if selection.order is OrderState.ORDERING and not self._is_lost(migration, selection):
            raise Conflict(f"the order for {selection.names[0]} is still running: wait for its result, and try again")

    async def _order_and_save(
        self,
        csrs: Mapping[str, str],
        migration: Migration,
        selection: Selection,
        _job: Job[None],
        *,
        probes_names: bool,
    ) -> None:
        try:
            result = await self._order(migration, selection, csrs.get(selection.key, ""), probes_names=probes_names)
        except OutcomeUnknown:  # the host repeats the order
            raise
        except AcmeManagerError as error:
            state = OrderState.AWAITING_APPROVAL if isinstance(error, ApprovalPending) else OrderState.FAILED
            result = replace(
                selection,
                order=state,
                error=_explain_failure(error, migration, selection),
                is_key_refused=selection.has_host_key and classify_issuance_error(error).name == REFUSED_KEY,
            )
            self._audit_failure(migration, result)
        async with self.store.lock(migration.id) as current:
            await self.store.save(current.with_selections([result]))

    async def _undo_and_save(self, migration: Migration, selection: Selection, _job: Job[None]) -> None:
        result = replace(selection, order=OrderState.NOT_ORDERED, has_changed_names=False)
        try:
            await self.name_changes.undo(migration, selection)
        except OutcomeUnknown:  # the host repeats the undo
            raise
        except AcmeManagerError as error:
            reason = _explain_failure(error, migration, selection)
            warning = f"the certificate keeps the names {format_truncated_name_list(selection.names)}: {reason}"
            result = replace(selection, order=OrderState.FAILED, error=warning)
            self._audit_failure(migration, result)
        async with self.store.lock(migration.id) as stored:
            current = stored.with_selections([result])
            await self.store.save(current.with_warning(result.error) if result.error else current)

    async def _order(self, migration: Migration, selection: Selection, csr: str, *, probes_names: bool) -> Selection:
        if selection.is_used_up:
            raise Conflict(
                f"the confirmation for {selection.names[0]} is used up, because the certificate was already deployed "
                f"or its deployment was undone: {migration.restart_advice}"
            )
        if selection.changed_uid:
            return await self.name_changes.apply(migration, selection, probes_names=probes_names)
        if selection.has_host_key:
            if not csr:
                raise InvalidRequest(f"the key of {selection.names[0]} stays on the host: send its CSR", "csrs")
            validate_requested_csr(migration.build_csr_request(selection), csr)
            if selection.confirmed_key not in {"", hash_public_key(parse_csr(csr).public_key_info)}:
                raise Conflict(
                    f"the CSR for {selection.names[0]} is not for the key whose TLSA record was confirmed: "
                    f"{migration.restart_advice}"
                )
        host_csr = csr if selection.has_host_key else ""
        certificate = await self._obtain_certificate(migration, selection, host_csr, probes_names=probes_names)
        return replace(selection, order=OrderState.ISSUED, issued_uid=certificate.ref.uid)

    async def _obtain_certificate(
        self, migration: Migration, selection: Selection, csr: str, *, probes_names: bool
    ) -> Certificate:
        obstacle = self.planner.describe_obstacle(migration, migration.get_proposed(selection.key))
        if obstacle:  # the issuer may have been edited
            raise Conflict(obstacle)
        if selection.reused_uid and selection.has_host_key:
            return await self._take_over(migration, selection, csr)
        if selection.reused_uid:
            certificate = self.rights.find_certificate(migration, selection)
            if certificate is None or not self.planner.is_usable(certificate):
                raise _build_changed_error(migration, selection)
            await self._authorize_order(migration, selection)
            self.rights.authorize_key(migration, certificate)
            return certificate
        planned = migration.build_planned_certificate(selection.names, selection.dns_challenge)
        missing_challenge = self.planner.explain_missing_dns_challenge(planned)
        if missing_challenge:
            await self._authorize_order(migration, selection)  # a missing grant is the first thing to fix
            raise InvalidRequest(missing_challenge)
        profile = await self.changes.choose_profile(migration.get_proposed(selection.key), migration.issuer)
        params = migration.build_request(selection)
        params = attrs.evolve(params, profile=profile or params.profile, csr=csr)
        # An order of a former leader, or of an identical selection, can finish at any time.
        if not self.rights.find_certificate(migration, selection):
            caller = await self._authorize_order(migration, selection)
            await self._check_request(caller, params, probes_names=probes_names)
        caller = await self._authorize_order(migration, selection)  # the DNS checks take a while
        if not self.rights.find_certificate(migration, selection):
            await self.rolled_back.restore(migration, selection, caller, params)
        if not self.rights.find_certificate(migration, selection):
            if selection.has_host_key:
                certificate_id = await self.host_keys.begin_request(caller, params, migration.key_token)
            else:
                certificate_id = await self.certificates.begin_request(caller, params)
            await finish_or_dismiss(self.jobs, self.deletion, certificate_id)
        return self._get_certificate(migration, selection)

    async def _take_over(self, migration: Migration, selection: Selection, csr: str) -> Certificate:
        """Reissue an existing certificate for the host's key, unless an earlier request has done that."""

        def build_work() -> CertificateJobSpec[StoredCertificate]:
            current = self._get_certificate(migration, selection)
            if not self.planner.can_take_over(migration, current):
                raise _build_changed_error(migration, selection)
            keeps_holder = self.planner.is_held_by_host(migration, current)
            return self.host_keys.build_key_move(
                self.rights.get_caller(migration),
                current.id,
                current.key_token if keeps_holder else migration.key_token,
                csr=csr,
                confirmed_key=selection.confirmed_key,
            )

        certificate = self._get_certificate(migration, selection)
        is_holder = certificate.key_token in {migration.key_token, migration.token_id}
        if not (is_holder and csrs_have_same_key(certificate.csr, csr)):
            await self._authorize_order(migration, selection)
            certificate_id = await self.certificates.validate_and_start(certificate.id, build_work)
            await finish_or_dismiss(self.jobs, self.deletion, certificate_id)
        return self._get_certificate(migration, selection)

    def _get_certificate(self, migration: Migration, selection: Selection) -> Certificate:
        certificate = self.rights.find_certificate(migration, selection)
        if certificate is None:
            raise _build_changed_error(migration, selection)
        return certificate

    async def _authorize_order(self, migration: Migration, selection: Selection) -> Token:
        """Return the rights with which a new certificate is ordered. Raises AccessDenied, Conflict."""
        if migration.uses_permission:
            host = self.rights.get_host(migration)
            await self.sync_rules.require_covered_order(host, selection.names, uses_dns=bool(selection.dns_challenge))
        return self.rights.get_caller(migration)

    async def _check_request(self, caller: Token, params: CertificateParams, *, probes_names: bool) -> None:
        """Raise the errors of a request that the server or the CA would refuse. Approvals are requested later."""
        if not Scope.CREATE.is_granted_by(caller.scope):
            raise MissingScope(Scope.CREATE)
        with suppress(ApprovalRequired):
            self.authorization.authorize_certificate(caller, self.certificates.validate_request_params(caller, params))
            await require_no_dns_fault(self.preflight, caller, params)
            if probes_names:
                await require_names_present(self.preflight, caller, params)

    def _audit_failure(self, migration: Migration, selection: Selection) -> None:
        confirmer = require_confirmer(migration)
        self.audit.record_action(
            actor=confirmer.actor,
            purpose=confirmer.actor_purpose,
            action="certificate.update" if selection.changed_uid else "certificate.request",
            owner=migration.owner,
            subject=selection.certificate_id,
            status=HTTPStatus.CONFLICT.value,
            error=selection.error,
            detail=f"for the {'migration' if migration.replaces_certificates else 'sites'} of {migration.host}",
        )


async def _cancel_when_set(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


def _build_job_key(migration: Migration, selection: Selection) -> str:
    return f"/migration/{migration.id}/{selection.key}"  # no certificate has an empty owner


def _build_changed_error(migration: Migration, selection: Selection) -> Conflict:
    return Conflict(
        f"the certificate '{shorten_id(selection.certificate_key)}' was changed or deleted after it was proposed: "
        f"{migration.restart_advice}"
    )


def _explain_failure(error: AcmeManagerError, migration: Migration, selection: Selection) -> str:
    """Return the reason and the fix. The message of a refused request has both."""
    if not isinstance(error, IssuanceFailed | ChallengeFailed | IssuerUnavailable):
        return clean_host_text(str(error))
    cause = classify_issuance_error(error)
    advice = format_advice(select_steps(cause.runbook_key or cause.name, is_admin=False))
    has_added_route = bool(selection.route_names or migration.sync)
    if has_added_route and cause.runbook_key in _MISSING_ROUTE_CAUSES:  # their advice is to run this command
        advice = _OTHER_HOST_ADVICE
    if len(selection.names) > 1 and not migration.sync and cause.runbook_key in set(Http01Fault):
        advice = f"{advice} {_MOVED_NAME_ADVICE}"
    return f"{clean_host_text(str(error)).rstrip('.')}. {advice}".strip()
