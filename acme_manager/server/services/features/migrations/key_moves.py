"""Decides whether a certificate's key can move between the server and a host, and starts the orders that move it."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, Conflict, Unavailable
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    StoredCertificate,
    is_server_certificate,
)
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import encode_public_key_info, load_der_csr, parse_csr
from acme_manager.domain.hosts.sharing import explain_unshareable
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.certificates.wiring import CertificateServices
from acme_manager.server.services.features.migrations.record import list_certificate_names
from acme_manager.server.services.features.migrations.sync_rules import SyncingHost, SyncRules
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec


class SkippedKeyMove(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate whose key stays where it is, and why."""

    id: str
    reason: str


class HostKeyMoves(msgspec.Struct, frozen=True, kw_only=True):
    """What becomes of the keys of a host's certificates. The lists have the IDs of certificates.

    - `ordered`: reissued with a key that the host generates. Each order waits for the next run of the host's agent.
    - `in_progress`: an earlier order still waits for the host, or for the CA.
    - `on_host`: the host already holds the key.
    """

    ordered: list[str] = []
    in_progress: list[str] = []
    on_host: list[str] = []
    skipped: list[SkippedKeyMove] = []


@attrs.frozen(kw_only=True, eq=False, repr=False)
class KeyMoves:
    """Plans work on every node, and orders only on the leader. The caller's scopes are checked earlier."""

    deps: NodeDeps
    certificates: CertificateServices
    orders: OrderServices
    budgets: CaRateLimitBudgets
    reports: HostReportRegistry
    token_users: TokenUsers
    sync_rules: SyncRules

    def plan_move_to_server(
        self, caller: Token, current: Certificate, confirmed_key: str
    ) -> CertificateJobSpec[StoredCertificate] | None:
        """Return the order for a key on the server; None if the key is there. Raises Conflict, and as an edit does."""
        if current.is_key_on_server:
            return None
        if not current.key_token:
            raise Conflict(f"no agent holds the key of {shorten_id(current.key)}: {explain_unshareable(current)}")
        return self.certificates.host_keys.build_key_move(caller, current.id, "", confirmed_key=confirmed_key)

    async def plan_move_to_host(
        self, caller: Token, current: Certificate, confirmed_key: str
    ) -> CertificateJobSpec[StoredCertificate] | None:
        """Return the order for a key on the certificate's only host; None if the key is there.

        For a key that is on a host, `confirmed_key` releases the order that waits for this confirmation.
        Raises Conflict, and as an edit does.
        """
        if not current.key_token:
            key_token = (await self._find_only_host(current)).token.id
        elif confirmed_key and confirmed_key != _hash_csr_key(parse_csr(current.csr).der):
            key_token = self._find_held_back_token(current, confirmed_key)
        else:
            return None
        return self.certificates.host_keys.build_key_move(caller, current.id, key_token, confirmed_key=confirmed_key)

    def _find_held_back_token(self, current: Certificate, confirmed_key: str) -> str:
        """Return the token of the host whose new key waits for a confirmation (orders/pinned_keys.py)."""
        record = self.orders.open_orders.get_record(current.id)
        if not (record and record.certificate.key_token and record.csr and _hash_csr_key(record.csr) == confirmed_key):
            raise Conflict(
                f"no order of {shorten_id(current.key)} waits for a confirmation of the key {confirmed_key}: take the "
                f"hash from the last attempt in `acme-manager certificate show {shlex.quote(current.key)}`"
            )
        return record.certificate.key_token

    async def _find_only_host(self, certificate: Certificate) -> SyncingHost:
        """Return the host that may hold a key that is now on the server. Raises Conflict."""
        if is_server_certificate(certificate):
            raise Conflict("the certificate belongs to this server, so its key stays on the server")
        if certificate.renewer is not Renewer.SERVER or not certificate.is_key_on_server:
            raise Conflict("the server doesn't order the certificate with a key of its own, so there is no key to move")
        holdings = self.reports.list_holdings(certificate)
        machines = {host.key: host for host, _ in holdings if not host.report.delivering_host}
        if not machines:
            raise Conflict(
                "no host reports the certificate: first install it with the command from "
                f"`acme-manager host add {shlex.quote(certificate.key)}`"
            )
        if len(machines) > 1:
            names = format_truncated_name_list(sorted(host.report.host for host in machines.values()))
            raise Conflict(f"several hosts install the certificate ({names}), and only one host can hold a key")
        (machine,) = machines.values()
        host = self._get_enrolled_host(machine)
        if not all(installed.only_installs for holder, installed in holdings if holder is machine):
            raise Conflict(
                f"the agent on {host.name} requests the certificate: replace its entry with an `install` entry"
            )
        if not (Scope.READ.is_granted_by(host.token.scope) and host.token.read_access.covers(certificate)):
            raise Conflict(f"the token of {host.name} may not read the certificate: run a new install command there")
        own_destinations = {
            holder.report.host
            for holder, _ in holdings
            if holder.report.delivering_host and list(holder.current_senders) == [host.token.id]
        }
        kept_names = list_certificate_names(certificate)
        holders = await self.sync_rules.list_other_holders(host, certificate, kept_names, only_with_key=True)
        others = [holder for holder in holders if holder not in own_destinations]
        if others:
            raise Conflict(
                f"the certificate is also used by {format_truncated_name_list(others)}, which need its key. If a "
                "download is no longer used, mark it with "
                f"`acme-manager certificate forget-copy {shlex.quote(certificate.key)} --place LOCATION`"
            )
        return host

    def _get_enrolled_host(self, machine: HostReport) -> SyncingHost:
        """Return a host with the token under which it would hold keys. Raises Conflict."""
        name = machine.report.host
        if machine.report.delivering_host:
            raise Conflict(f"{name} is a destination, and generates no keys: choose {machine.report.delivering_host}")
        tokens = [
            token for token in self.token_users.list_valid_tokens(machine) if token.id not in machine.former_senders
        ]
        if len(tokens) != 1 or not tokens[0].rules.is_enrolled:
            raise Conflict(
                f"{name} doesn't report with exactly one valid token from an install command: run a new install "
                "command (`acme-manager host add`) there, and revoke the tokens that the host no longer uses"
            )
        if not machine.report.holds_keys:
            raise Conflict(f"the agent on {name} can't hold keys: run `sudo acme-manager-client upgrade` there")
        return SyncingHost(name, tokens[0])

    def get_host(self, machine: HostReport) -> SyncingHost:
        """Return a host that can hold keys. Raises Conflict."""
        return self._get_enrolled_host(machine)

    async def plan_host(self, caller: Token, machine: HostReport) -> HostKeyMoves:
        """Return what `start_host` would do with the certificates that a host reports. Raises Conflict, Unavailable."""
        host = self.get_host(machine)
        keys = {installed.build_certificate_key(machine.owner) for installed in machine.report.certificates}
        plan = HostKeyMoves()
        in_progress = []
        candidates = []
        async for certificate in CooperativeIterator(filter(None, map(self.deps.state.certificates.get, sorted(keys)))):
            if certificate.key_token == host.token.id:
                plan.on_host.append(certificate.key)
            elif self._is_moving_to(host, certificate):
                in_progress.append(certificate)
            else:
                reason = await self._explain_skip(caller, certificate)
                if reason:
                    plan.skipped.append(SkippedKeyMove(id=certificate.key, reason=reason))
                else:
                    candidates.append(certificate)
        postponed = self._list_beyond_ca_limits(in_progress, candidates)
        postponed_keys = {skipped.id for skipped in postponed}
        return replace(
            plan,
            ordered=[certificate.key for certificate in candidates if certificate.key not in postponed_keys],
            in_progress=[certificate.key for certificate in in_progress],
            skipped=[*plan.skipped, *postponed],
        )

    def _is_moving_to(self, host: SyncingHost, certificate: Certificate) -> bool:
        record = self.orders.open_orders.get_record(certificate.id)
        if record and record.certificate.key_token == host.token.id and self.deps.jobs.is_running(certificate.key):
            return True
        return self.orders.host_csrs.find_request(certificate, host.token.id) is not None  # also known to followers

    async def _explain_skip(self, caller: Token, certificate: Certificate) -> str:
        """Return why a certificate is left out when all keys of its host move; empty if it is not."""
        command = f"`acme-manager certificate move-key {shlex.quote(certificate.key)} --to host`"
        try:
            work = await self.plan_move_to_host(caller, certificate, "")
            if work is None:
                return "another host holds the key"
            work.check_limits()
        except Unavailable:
            raise
        except AcmeManagerError as error:
            return str(error)
        if self.deps.settings.common.server_managed_keys and any(name.wildcard for name in certificate.identifiers):
            return f"hosts can share a wildcard only while its key is on the server. To move the key, run {command}"
        if self.orders.key_reuse.is_pinned(certificate):
            return f"the key is pinned: run {command}, which first shows the new TLSA record"
        if self.deps.jobs.is_running(certificate.key):
            return "another order or change is in progress: repeat the request afterwards"
        return ""

    def _list_beyond_ca_limits(
        self, in_progress: Sequence[Certificate], candidates: Sequence[Certificate]
    ) -> list[SkippedKeyMove]:
        """Return the candidates whose orders would have to wait for a CA's rate limits, like scheduled renewals."""
        state = self.deps.state
        now = self.deps.clock.now()
        started_keys = {certificate.key for certificate in in_progress}
        postponed = []
        with ExitStack() as reservations:  # without a checkpoint, so that no real order sees these reservations
            for certificate in (*in_progress, *candidates):
                issuer = state.get_renewal_issuer(certificate)
                order = state.describe_order_for_rate_limits(issuer, certificate.identifiers, certificate, now)
                seconds, limit = self.budgets.forecast_delay(issuer, replace(order, can_wait=True))
                if seconds and certificate.key not in started_keys:
                    end = self.budgets.format_wait_end(seconds)
                    reason = (
                        f"the order would exceed a rate limit of '{issuer}' ({limit}): repeat the request after {end}"
                    )
                    postponed.append(SkippedKeyMove(id=certificate.key, reason=reason))
                    continue
                reservation_key = f"planned move of {certificate.key}"
                self.budgets.reserve(reservation_key, issuer, order)
                reservations.callback(self.budgets.release, reservation_key)
        return postponed

    async def start_host(self, caller: Token, machine: HostReport) -> HostKeyMoves:
        """Start the orders of `plan_host`. They are stored, so the next leader resumes them. Raises as that method."""
        plan = await self.plan_host(caller, machine)
        key_token = self.get_host(machine).token.id
        ordered = []
        async for key in CooperativeIterator(plan.ordered):
            id = CertificateId.from_key(key)
            build_work = partial(self.certificates.host_keys.build_key_move, caller, id, key_token)
            try:
                await self.certificates.actions.validate_and_start(id, build_work)
            except Unavailable:
                raise
            except AcmeManagerError as error:
                plan.skipped.append(SkippedKeyMove(id=key, reason=str(error)))
            else:
                ordered.append(key)
        return replace(plan, ordered=ordered)


def _hash_csr_key(csr: bytes) -> str:
    return hash_public_key(encode_public_key_info(load_der_csr(csr)))
