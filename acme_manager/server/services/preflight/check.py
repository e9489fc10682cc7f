"""Runs the preflight checks of a certificate request, and returns all problems that are detectable before an order.

Nothing is written and nothing is ordered. The checks run in parallel, and no failure hides another check's result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.config.model import AUTO
from acme_manager.common.errors import AcmeManagerError, CertificateExists, DnsFailed, InputRejected, RateLimited
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator, map_concurrently, run_in_thread_if
from acme_manager.domain.access.origin import SSO_ACTOR_PREFIX
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.certificate import (
    INTERNAL_TOKEN_HASH,
    REQUEST_FIELDS,
    Certificate,
    CertificateId,
    CertificateParams,
)
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.domain.orders.validation_advice import CLOSED_PORT_FAULTS
from acme_manager.domain.request_bodies import PreflightResult, merge_results_by_name
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.dns.challenge import DNS_01_TYPE, DNS_PERSIST_01_TYPE, build_txt_record_name
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.preflight import HostedZoneCache
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.http01.reachability import ReachabilityCheck
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.shared_names import find_shared_names
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.hosts.name_lookup import AnsweringHost, HostNameLookup
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.preflight.dns import (
    check_caa_records,
    check_challenge_setup,
    check_dnssec,
    check_persistent_validation,
)
from acme_manager.server.services.preflight.enrolled_hosts import ProbeRecorder, add_host_advice
from acme_manager.server.services.preflight.request import (
    CHECK_TIMEOUT_SECONDS,
    IssuerMetadataCache,
    PreflightRequest,
    SharedAnswers,
    check_caller_authorized,
    check_csr_accepted_by_ca,
    check_domain_typos,
    check_issuer_available,
    check_name_and_labels,
    check_names_valid,
    check_profile,
    check_redundant_names,
    check_request_key,
    check_requested_lifetime,
    collect_validation_failures,
)
from acme_manager.server.services.preflight.validation import preparse_large_san_and_csr
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_MAX_INLINE_ZONES = 100  # with more zones, names are compared in a thread

NamedCheck = tuple[str, Callable[[], Awaitable[Sequence[PreflightResult]]]]
"""A check's name, and the function that runs the check."""


@attrs.frozen(kw_only=True)
class DnsFaults:
    """`blockers` make the CA refuse an order. `risks` don't stop the order, but may fail it or disrupt a site."""

    blockers: Sequence[PreflightResult] = ()
    risks: Sequence[PreflightResult] = ()


@attrs.frozen(kw_only=True, eq=False, repr=False)
class PreflightChecker:
    """Checks a certificate request without placing an order. Works on any node."""

    deps: NodeDeps
    dns: DnsSolverFactory
    limits: LimitServices
    revoked: RevokedSerials
    authorization: CertificateAuthorizer
    probe_http01: ReachabilityCheck
    host_names: HostNameLookup

    async def check_request(
        self, caller: Token, params: CertificateParams, edited: Certificate | None = None
    ) -> list[PreflightResult]:
        """Return the results of all checks of a request, in a fixed order. Errors are returned as results too.

        `edited` is the certificate that the request edits, if any.
        """
        requested_id = CertificateId(caller.username, params.issuer, params.domain, params.name)
        stored = self.deps.state.certificates.get(requested_id.key)
        too_large = collect_validation_failures("request", validate_field_sizes, params, stored)
        if too_large:
            return too_large
        await preparse_large_san_and_csr(params)
        request = PreflightRequest.from_params(caller, params)
        if edited is not None and edited.key_token:
            request = request.with_key_holder(edited.key_token)
        issuer = IssuerMetadataCache(self.deps.issuers, params.move_to or params.issuer, checks_account=True)
        probes = ProbeRecorder(self.probe_http01)
        results_by_check = await map_concurrently(
            partial(_run_check_with_timeout, self.deps.ring.name), self._list_async_checks(request, issuer, probes)
        )
        await self.deps.state.access_index.prepare_lookup(caller.read_access)
        zones = self._get_caller_domains(request.caller)
        results = [
            *check_names_valid(request),
            *await run_in_thread_if(len(zones) > _MAX_INLINE_ZONES, check_domain_typos, request, zones),
            *check_name_and_labels(request, is_new=self.deps.state.certificates.get(request.certificate.key) is None),
            *check_request_key(request, self.deps.settings.common, self.revoked),
            *check_caller_authorized(request, self.authorization),
            *(result for results in results_by_check for result in results),
        ]
        hosts = await self._find_answering_hosts(request, probes)
        return add_host_advice(results, hosts, probes.missing_routes, is_new=stored is None)

    async def check_enrolled_hosts(self, caller: Token, params: CertificateParams) -> list[PreflightResult]:
        """Return only the results about enrolled hosts. Port 80 is probed only if such a host answers for a name."""
        if not self.host_names.has_hosts:
            return []
        request = PreflightRequest.from_params(caller, params)
        resolver = ProbeRecorder(None)
        await self._run_order_checks(request, {"challenge"}, probe=resolver)
        hosts = await self._find_answering_hosts(request, resolver)
        if not hosts:
            return []
        probes = ProbeRecorder(self.probe_http01)
        await self._run_order_checks(request, {"challenge"}, probe=probes)
        return add_host_advice([], hosts, probes.missing_routes, is_new=True)

    async def _find_answering_hosts(
        self, request: PreflightRequest, probes: ProbeRecorder
    ) -> dict[str, list[AnsweringHost]]:
        if any(name.wildcard for name in request.names) or self._is_unauthorized(request):
            return {}  # a request with a wildcard is for more than one site
        names = request.names[:_MAX_CHECKED_NAMES]
        addresses = {str(name): probes.addresses.get(name.value, ()) for name in names}
        return await self.host_names.find_answering_hosts(addresses, request.caller.read_access)

    async def check_renewal(
        self, caller: Token | None, requested: Certificate, current: Certificate, shared: SharedAnswers
    ) -> list[PreflightResult]:
        """Return the results of the checks of a renewal, which needs no new permission for its names.

        Without a `caller`, only the CA's rate limits apply.
        """
        settings = {name: getattr(requested, name) for name in REQUEST_FIELDS}
        settings |= {"issuer": requested.next_issuer, "csr": requested.csr}
        params = CertificateParams(**settings)
        await preparse_large_san_and_csr(params)
        request = PreflightRequest.from_params(caller or build_administrator_token(current.owner), params)
        issuer = shared.issuers.setdefault(
            params.issuer, IssuerMetadataCache(self.deps.issuers, params.issuer, checks_account=shared.checks_accounts)
        )
        checks = [
            *self._list_order_checks(request, issuer, probe=self.probe_http01, hosted_zones=shared.hosted_zones),
            ("budget", partial(self._check_rate_limits, request, current, requested if caller else None)),
        ]
        results_by_check = await map_concurrently(partial(_run_check_with_timeout, self.deps.ring.name), checks)
        return [*check_names_valid(request), *(result for results in results_by_check for result in results)]

    async def find_dns_faults(self, caller: Token, params: CertificateParams) -> DnsFaults:
        """Return the DNS faults of a valid and authorized request.

        Port 80 is not probed, because the CA takes another network path.
        """
        request = PreflightRequest.from_params(caller, params).at_ordering_issuer()
        config = self.deps.settings.issuers.get(request.params.issuer)
        if config is None or self.deps.issuers.is_private_ca(request.params.issuer):
            return DnsFaults()
        checks = {"challenge", DNS_PERSIST_01_TYPE, "dnssec"}
        if not config.fallback:  # the CAA records may allow a fallback CA
            checks.add("caa")
        results = await self._run_order_checks(request, checks, probe=None)
        return DnsFaults(
            blockers=[result for result in results if result.ok is False],
            risks=[result for result in results if result.check == DNS_01_TYPE and result.ok is None and result.remedy],
        )

    async def find_names_elsewhere(self, caller: Token, params: CertificateParams) -> list[PreflightResult]:
        """Return the findings for the names of an authorized request whose HTTP-01 challenges go astray.

        The CA takes another network path, so a closed port counts only if another name reaches this server.
        """
        request = PreflightRequest.from_params(caller, params).at_ordering_issuer()
        if not self.deps.issuers.uses_builtin_http01(request.certificate):
            return []
        results = await self._run_order_checks(request, {"challenge"}, probe=self.probe_http01)
        has_network_path = any(result.reached_addresses for result in results)
        return [
            result
            for result in results
            if result.names and (result.ok is False or (has_network_path and result.runbook_key in CLOSED_PORT_FAULTS))
        ]

    async def prefers_dns_challenge(self, caller: Token, params: CertificateParams) -> bool:
        """Return True if DNS credentials can validate an authorized request whose HTTP challenge is unreachable."""
        request = PreflightRequest.from_params(caller, params)
        _, responder = self.deps.issuers.resolve_challenges(request.certificate)
        if not (responder and await self.dns.look_up_delegations(request.names, caller.username)):
            return False
        results = await self._run_order_checks(request, {"challenge"}, probe=self.probe_http01)
        # A check that passed or could not run has no remedy. The CA follows a redirect, unlike the probe.
        if not any(result.remedy and not result.has_external_redirect for result in results):
            return False
        faults = await self.find_dns_faults(caller, attrs.evolve(params, dns_challenge=AUTO))
        return not faults.blockers

    async def _run_order_checks(
        self, request: PreflightRequest, names: set[str], *, probe: ReachabilityCheck | None
    ) -> list[PreflightResult]:
        issuer = IssuerMetadataCache(self.deps.issuers, request.params.issuer)
        checks = [
            (name, check) for name, check in self._list_order_checks(request, issuer, probe=probe) if name in names
        ]
        results_by_check = await map_concurrently(partial(_run_check_with_timeout, self.deps.ring.name), checks)
        return [result for results in results_by_check for result in results]

    def _list_order_checks(
        self,
        request: PreflightRequest,
        issuer: IssuerMetadataCache,
        *,
        probe: ReachabilityCheck | None,
        hosted_zones: HostedZoneCache | None = None,
    ) -> list[NamedCheck]:
        """Return the checks of the CA and its validation. `probe` must be None for unauthorized names."""
        is_admin = request.caller.token_hash == INTERNAL_TOKEN_HASH
        return [
            ("issuer", partial(check_issuer_available, issuer, is_admin=is_admin)),
            ("names", partial(check_redundant_names, request, issuer)),
            ("profile", partial(check_profile, request, issuer, self.deps.settings)),
            ("key", partial(check_csr_accepted_by_ca, request, issuer)),
            ("lifetime", partial(check_requested_lifetime, request, issuer, self.deps.settings)),
            (
                "challenge",
                partial(
                    check_challenge_setup,
                    request.certificate,
                    request.names,
                    self.deps.issuers,
                    self.dns,
                    issuer,
                    probe,
                    hosted_zones=hosted_zones,
                ),
            ),
            (
                DNS_PERSIST_01_TYPE,
                partial(check_persistent_validation, request, issuer, self.deps.issuers, self.dns, self.deps.clock),
            ),
            ("name servers", partial(check_name_servers, request, self.dns.lookup)),
            ("dnssec", partial(check_dnssec, request, self.dns)),
            ("caa", partial(check_caa_records, request, issuer, self.deps.issuers, self.dns)),
        ]

    def _list_async_checks(
        self, request: PreflightRequest, issuer: IssuerMetadataCache, probe: ReachabilityCheck
    ) -> list[NamedCheck]:
        existing = self.deps.state.certificates.get(request.certificate.id.key)
        hidden = existing is not None and not request.caller.read_access.covers(existing)
        order = request.at_ordering_issuer()
        return [
            *self._list_order_checks(order, issuer, probe=None if self._is_unauthorized(request) else probe),
            ("budget", partial(self._check_rate_limits, order, None if hidden else existing, request.certificate)),
            ("certificate", partial(self._check_existing_certificate, request, existing)),
            ("operation", partial(self._check_no_operation_in_progress, request)),
            ("names", partial(self._check_names_shared_with_other_owners, request)),
        ]

    def _get_caller_domains(self, caller: Token) -> set[str]:
        """Return the domains that a caller has certificates or DNS credentials for."""
        config = self.deps.settings.config
        access = caller.read_access
        usable = [
            credential
            for credential in config.dns_credentials.values()
            if self.dns.can_owner_use_credentials(credential, caller.username)
        ]
        credential_zones = {zone for credential in usable for zone in credential.zones}
        return credential_zones | {
            certificate.domain for certificate in self.deps.state.access_index.find_accessible(access)
        }

    def _is_unauthorized(self, request: PreflightRequest) -> bool:
        return any(result.ok is False for result in check_caller_authorized(request, self.authorization))

    async def _check_names_shared_with_other_owners(self, request: PreflightRequest) -> Sequence[PreflightResult]:
        """Report the names that other owners have, but not which owners. An unauthorized caller learns nothing."""
        shared = await find_shared_names(
            self.deps.state, () if self._is_unauthorized(request) else [request.certificate]
        )
        if not shared:
            return []
        detail = (
            "another owner has a certificate for "
            f"{format_truncated_name_list(dict.fromkeys(entry.name for entry in shared))}"
        )
        remedy = (
            "coordinate with the other owner first, whose name administrators can see. That owner is notified when you "
            "submit this request"
        )
        return [PreflightResult(check="names", ok=None, detail=detail, remedy=remedy)]

    async def _check_rate_limits(
        self, request: PreflightRequest, existing: Certificate | None, counted: Certificate | None
    ) -> Sequence[PreflightResult]:
        """Check the CA's limits, and the caller's own limits for the certificate `counted`, if any."""
        issuer = request.params.issuer
        if issuer not in self.deps.settings.issuers:
            return [
                PreflightResult(
                    check="budget", ok=None, detail="rate limits were not checked, because the issuer does not exist"
                )
            ]
        if not request.names:
            return []  # the check of the names reports the problem
        order = self.deps.state.describe_order_for_rate_limits(issuer, request.names, existing, self.deps.clock.now())
        if counted is not None:
            self.limits.rate_limits.check(request.caller, counted)
        budgets = self.limits.budgets
        seconds, limit = budgets.enforced_delay(issuer, order)
        if seconds:
            detail = f"the rate limit has been reached: {limit}"
            remedy = f"wait until {budgets.format_wait_end(seconds)}, or use another issuer"
            if budgets.is_at_duplicate_limit(issuer, order):
                remedy = f"add another name to the certificate, import an existing certificate, {remedy}"
            return [PreflightResult(check="budget", ok=False, detail=detail, remedy=remedy)]
        seconds, limit = budgets.forecast_delay(issuer, order)
        if seconds:
            detail = f"the CA may refuse the order because of a rate limit: {limit}"
            remedy = f"if the CA refuses, wait until {budgets.format_wait_end(seconds)}, or use another issuer"
            return [PreflightResult(check="budget", ok=None, detail=detail, remedy=remedy)]
        return [PreflightResult(check="budget", ok=True, detail="the request is within the CA's known rate limits")]

    async def _check_existing_certificate(
        self, request: PreflightRequest, existing: Certificate | None
    ) -> Sequence[PreflightResult]:
        self.deps.state.require_loaded()
        if existing is None:
            return [
                PreflightResult(
                    check="certificate",
                    ok=True,
                    detail="this is a new certificate",
                )
            ]
        if not request.caller.read_access.covers(existing):
            return [PreflightResult(check="certificate", ok=False, detail=CertificateExists.HIDDEN)]
        detail = f"'{shorten_id(existing.key)}' already exists: a new request is refused, but an update is possible"
        update = PreflightResult(
            check="certificate",
            ok=True,
            detail=detail,
            remedy="update the existing certificate, or give the new certificate its own name",
        )
        tokens = CooperativeIterator(self.deps.state.token_index.list_tokens_of_owner(existing.owner))
        readers = [token async for token in tokens if Scope.READ in token.scope and token.read_access.covers(existing)]
        edited = msgspec.structs.replace(request.certificate, uid=existing.uid)  # a request has no UID
        left_out = [
            token.token_name or token.purpose or token.id
            async for token in CooperativeIterator(readers)
            if not token.read_access.covers(edited)
        ]
        if not left_out:
            return [update]
        detail = (
            f"{len(left_out)} of the {len(readers)} tokens that can read this certificate are not allowed all of its "
            "new names"
        )
        if request.caller.token_hash == INTERNAL_TOKEN_HASH or request.caller.id.startswith(SSO_ACTOR_PREFIX):
            detail += f": {format_truncated_name_list(sorted(left_out))}"  # an API token may not list other tokens
        remedy = (
            "first allow the new names in these tokens; otherwise hosts that use these tokens keep the old certificate"
        )
        return [update, PreflightResult(check="certificate", ok=None, detail=detail, remedy=remedy)]

    async def _check_no_operation_in_progress(self, request: PreflightRequest) -> Sequence[PreflightResult]:
        if not self.deps.ring.is_leader():
            detail = (
                "operations in progress were not checked: only the cluster leader "
                f"({self.deps.ring.get_leader_name() or 'currently none'}) tracks them"
            )
            return [PreflightResult(check="operation", ok=None, detail=detail)]
        if self.deps.jobs.is_running(request.certificate.id.key):
            detail = "another operation on the same certificate is in progress"
            return [
                PreflightResult(
                    check="operation",
                    ok=False,
                    detail=detail,
                    remedy="wait for that operation to finish, then try again",
                )
            ]
        return [
            PreflightResult(check="operation", ok=True, detail="no other operation on this certificate is in progress")
        ]


async def _run_check_with_timeout(node: str, named_check: NamedCheck) -> Sequence[PreflightResult]:
    """Run one check within its time limit, and turn a timeout or any error into a result."""
    check, function = named_check
    try:
        with trio.fail_after(CHECK_TIMEOUT_SECONDS):
            return await function()
    except trio.TooSlowError:
        return [
            PreflightResult(
                check=check,
                ok=None,
                detail=f"the check did not finish within {CHECK_TIMEOUT_SECONDS:g} s; run it again",
            )
        ]
    except (InputRejected, RateLimited) as error:
        return [PreflightResult(check=check, ok=False, detail=str(error))]
    except AcmeManagerError as error:
        return [PreflightResult(check=check, ok=None, detail=str(error))]
    except Exception:  # noqa: BLE001 a bug in one check must not hide what the others find
        _log.exception("preflight check failed unexpectedly. Please report this as a bug", check=check)
        return [
            PreflightResult(
                check=check,
                ok=None,
                detail=f"the check failed with an internal error; see the server log on node {node}",
            )
        ]


_MAX_CONCURRENT_LOOKUPS = 16
_MAX_CHECKED_NAMES = 100
_NAME_SERVER_REMEDY = (
    "repair this name server, or remove it from the NS records of the zone and its parent zone: CAs query all of them"
)


async def check_name_servers(request: PreflightRequest, lookup: DnsLookup) -> Sequence[PreflightResult]:
    """Return a warning for each name server that fails to answer for a name or its dns-01 record.

    These are not errors, because the remaining name servers are enough for a certificate.
    """

    async def check_servers_of_name(identifier: Identifier) -> list[tuple[str, PreflightResult]]:
        problems: dict[str, None] = {}
        with suppress(DnsFailed):  # other checks report problems with the zone
            if lookup.get_query_settings(identifier.base).ask_authoritative:
                for name in (identifier.base, *await lookup.find_txt_record_targets(build_txt_record_name(identifier))):
                    problems |= dict.fromkeys(await lookup.describe_lame_servers(name))
        return [
            (
                identifier.base,
                PreflightResult(
                    check="name servers", ok=None, detail=f"name server {problem}", remedy=_NAME_SERVER_REMEDY
                ),
            )
            for problem in problems
        ]

    names = {name.base: name for name in request.names[:_MAX_CHECKED_NAMES] if name.type is IdentifierType.DNS}
    results_by_name = await map_concurrently(
        check_servers_of_name, list(names.values()), max_concurrency=_MAX_CONCURRENT_LOOKUPS
    )
    return merge_results_by_name(result for results in results_by_name for result in results)
