"""Verifies that names reach one host, and not only the HTTP-01 responder that all hosts share.

The host's relay answers a random token with an independent random value. Neither the responder nor a site that echoes
the request's path can produce that value. Runs on the leader, and stores nothing.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import attrs
import trio
from cachetools import TTLCache
from msgspec.structs import replace

from acme_manager.common.errors import (
    AccessDenied,
    Conflict,
    DnsFailed,
    InvalidRequest,
    NameNotAllowed,
    RateLimited,
)
from acme_manager.common.net.http01 import NAME_CHALLENGE_PREFIX
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.grants import matches_grant
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.throttle import PerSourceTokenBuckets
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import Identifier, IdentifierType, parse_identifier
from acme_manager.domain.hosts.sync import (
    MAX_NAMES_PER_VERIFICATION,
    GrantStatus,
    NameChallenge,
    NameResult,
    NameStatus,
    NameVerification,
    NameVerificationParams,
)
from acme_manager.server.dns.challenge import MAX_DNS_NAME_LENGTH
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.hosts.access.host_proof import HostProof
from acme_manager.server.services.hosts.access.name_grants import Coverage, NameGrants
from acme_manager.server.services.hosts.access.sync_permissions import SyncPermissions
from acme_manager.server.services.preflight.dns import is_private_address, resolve_addresses
from acme_manager.server.services.runtime.dependencies import NodeDeps

CHALLENGE_LIFETIME_SECONDS = 60.0
VERIFICATION_LIFETIME_SECONDS = 900.0
NAME_BURST_PER_TOKEN = 5000  # the largest sync has each of its MAX_SYNCED_NAMES verified twice
_NAMES_PER_SECOND_PER_TOKEN = 5
_NAME_BURST_PER_SERVER = 30_000
_NAMES_PER_SECOND_PER_SERVER = 50
_MAX_CACHE_ENTRIES = 100_000  # more than the rate limit lets through in a lifetime, so no host evicts another's entry
_MAX_ADDRESSES_PER_NAME = 8
_MAX_CONCURRENT_NAMES_PER_REQUEST = 32
_MAX_CONCURRENT_NAMES_PER_SERVER = 256
_TIMEOUT_SECONDS = 25.0  # for all names of a request
_RANDOM_BYTES = 32
_ALL_TOKENS = ""
_PROBES_OF_SHARED_NAME = 8  # at once, so that a load balancer shows a machine without the challenge route


@attrs.frozen(kw_only=True)
class _Permit:
    """The rights of a host that has the permission. `is_public_ca` is None if the issuer's CA does not respond."""

    acting_token: Token
    permission: SyncPermission
    is_public_ca: bool | None
    coverages: Mapping[str, Coverage]  # by normalized name

    @property
    def issuer(self) -> str:
        """The issuer of the host's orders."""
        return self.permission.issuer

    def applies_to(self, name: str) -> bool:
        """Return True if the permission could cover a name. For other names, the host is like any other host."""
        return not self.permission.only_grants or matches_grant(self.permission, name)


class NameVerifier:
    """Gives challenges to hosts, requests the challenges at the hosts' names, and remembers the results."""

    def __init__(
        self, deps: NodeDeps, permissions: SyncPermissions, grants: NameGrants, authorization: CertificateAuthorizer
    ) -> None:
        self._deps = deps
        self._permissions = permissions
        self._grants = grants
        self._authorization = authorization
        self._challenge_values = TTLCache[str, str](_MAX_CACHE_ENTRIES, CHALLENGE_LIFETIME_SECONDS, trio.current_time)
        self._token_ids_by_name = TTLCache[str, str](
            _MAX_CACHE_ENTRIES, VERIFICATION_LIFETIME_SECONDS, trio.current_time
        )
        self._token_buckets = PerSourceTokenBuckets(NAME_BURST_PER_TOKEN, 1 / _NAMES_PER_SECOND_PER_TOKEN)
        self._server_bucket = PerSourceTokenBuckets(_NAME_BURST_PER_SERVER, 1 / _NAMES_PER_SECOND_PER_SERVER)
        self._name_slots = trio.Semaphore(_MAX_CONCURRENT_NAMES_PER_SERVER)

    def create_challenge(self, host_token: Token) -> NameChallenge:
        """Return a challenge for one verification with this API token. Raises RateLimited."""
        self._count_names(host_token.id, 1)
        challenge = NameChallenge(
            token=NAME_CHALLENGE_PREFIX + secrets.token_urlsafe(_RANDOM_BYTES),
            value=secrets.token_urlsafe(_RANDOM_BYTES),
        )
        self._challenge_values[f"{host_token.id} {challenge.token}"] = challenge.value
        return challenge

    async def verify(self, host_token: Token, params: NameVerificationParams) -> NameVerification:
        """Return where each name leads. Raises InvalidRequest, RateLimited, and Conflict for an unknown challenge."""
        if len(params.names) > MAX_NAMES_PER_VERIFICATION:
            raise InvalidRequest(f"'names' can have at most {MAX_NAMES_PER_VERIFICATION} names", "names")
        if any(len(name) > MAX_DNS_NAME_LENGTH for name in params.names):
            raise InvalidRequest(f"each name in 'names' can have at most {MAX_DNS_NAME_LENGTH} characters", "names")
        self._count_names(host_token.id, max(len(set(params.names)), 1))
        proof = None
        if params.token:
            challenge = self._use_challenge(host_token.id, params.token)
            proof = HostProof(
                self._deps.context.probe_name_challenge,
                challenge,
                checks_https=params.check_https,
                only_presence=params.only_presence,
            )
        deadline = trio.current_time() + _TIMEOUT_SECONDS
        host_permit = await self._find_permit(host_token, params.names)
        permits = {
            name: host_permit if host_permit and host_permit.applies_to(_normalize_name(name)) else None
            for name in params.names
        }
        timeout_detail = f"the server could not check the name within {_TIMEOUT_SECONDS:g} s"
        results = {name: _build_unknown_result(permit, timeout_detail) for name, permit in permits.items()}

        async def check_name(name: str) -> None:
            async with self._name_slots:
                results[name] = await self._check_name(name, permits[name], proof)

        with trio.move_on_at(deadline):
            await map_concurrently(check_name, list(results), max_concurrency=_MAX_CONCURRENT_NAMES_PER_REQUEST)
        for name, result in results.items():
            if not (params.only_presence and result.status is NameStatus.REACHES_HOST):
                self._remember(host_token.id, name, result.status)
        return NameVerification(names={name: _add_grant(name, results[name], permits[name]) for name in results})

    def list_unverified(self, token_id: str, names: Iterable[str]) -> Sequence[str]:
        """Return the names that have not recently reached the host with this API token."""
        return [name for name in names if self._token_ids_by_name.get(_normalize_name(name)) != token_id]

    def _remember(self, token_id: str, name: str, status: NameStatus) -> None:
        """Record a result. A name belongs to the host that it has reached last."""
        key = _normalize_name(name)
        if status is NameStatus.REACHES_HOST:
            self._token_ids_by_name[key] = token_id
        elif status is not NameStatus.NOT_CHECKED and self._token_ids_by_name.get(key) == token_id:
            self._token_ids_by_name.pop(key, None)

    def _count_names(self, token_id: str, count: int) -> None:
        now = trio.current_time()
        wait_seconds = max(
            self._token_buckets.compute_wait_seconds(token_id, now, count),
            self._server_bucket.compute_wait_seconds(_ALL_TOKENS, now, count),
        )
        if wait_seconds:
            raise RateLimited(f"too many names were verified: try again in {math.ceil(wait_seconds)} s", wait_seconds)
        self._token_buckets.record_attempt(token_id, now, count)
        self._server_bucket.record_attempt(_ALL_TOKENS, now, count)

    def _use_challenge(self, token_id: str, challenge_token: str) -> NameChallenge:
        key = f"{token_id} {challenge_token}"
        value = self._challenge_values.get(key)
        if value is None:
            raise Conflict("the name challenge is unknown, used or expired: run the command again")
        self._challenge_values.pop(key, None)
        return NameChallenge(token=challenge_token, value=value)

    async def _find_permit(self, host_token: Token, names: Sequence[str]) -> _Permit | None:
        if host_token.sync_permission is None:
            return None
        try:
            acting_token = self._permissions.get_acting_token(host_token)
        except AccessDenied:  # the examination tells the host why
            return None
        return _Permit(
            acting_token=acting_token,
            permission=host_token.sync_permission,
            is_public_ca=await self._grants.is_public_issuer(host_token.sync_permission.issuer),
            coverages=await self._grants.decide(host_token, map(_normalize_name, names)),
        )

    async def _check_name(self, name: str, permit: _Permit | None, proof: HostProof | None) -> NameResult:
        try:
            identifier = parse_identifier(name, "names")
            if identifier.wildcard or identifier.type not in {IdentifierType.DNS, IdentifierType.IP}:
                return NameResult(status=NameStatus.NOT_CHECKED, detail="HTTP-01 can't validate this kind of name")
            if permit:
                self._authorize_name(permit, identifier)
            addresses = await resolve_addresses(self._deps.solvers.lookup, identifier)
        except NameNotAllowed as error:
            return NameResult(status=NameStatus.NOT_ALLOWED, detail=str(error))
        except InvalidRequest as error:
            return NameResult(status=NameStatus.NOT_CHECKED, detail=str(error))
        except DnsFailed as error:
            return _build_unknown_result(permit, f"the server's DNS lookup has failed: {error}")
        if not addresses:
            return NameResult(status=NameStatus.MISSING, detail="the name has neither an A nor an AAAA record")
        if permit is None:  # such a host may ask for any name, so it doesn't learn the addresses
            return NameResult(status=NameStatus.NOT_CHECKED, detail="this host has no permission to verify names")
        return await self._check_addresses(identifier.value, addresses, permit, proof)

    def _authorize_name(self, permit: _Permit, identifier: Identifier) -> None:
        """Raise NameNotAllowed unless the owner may have a name. Quotas and approvals are left to the order."""
        certificate = Certificate(owner=permit.acting_token.username, issuer=permit.issuer, domain=identifier.value)
        self._authorization.check_limits_of_new_issuer(permit.acting_token, certificate)

    async def _check_addresses(
        self, name: str, addresses: Sequence[str], permit: _Permit, proof: HostProof | None
    ) -> NameResult:
        private_addresses = list(filter(is_private_address, addresses))
        if private_addresses and permit.is_public_ca is None:
            detail = f"the issuer '{permit.issuer}' is unavailable, and may be unable to reach {private_addresses[0]}"
            return _build_unknown_result(permit, detail)
        if permit.is_public_ca:
            addresses = [address for address in addresses if address not in private_addresses]
        if not addresses:
            detail = (
                f"a public CA can't reach the name, which has only private addresses such as {private_addresses[0]}"
            )
            return NameResult(status=NameStatus.MISSING, detail=detail, is_internal=True)
        if len(addresses) > _MAX_ADDRESSES_PER_NAME:
            detail = f"the name has more than {_MAX_ADDRESSES_PER_NAME} addresses"
            return _build_unknown_result(permit, detail)
        if proof is None:
            return NameResult(status=NameStatus.NOT_CHECKED, detail=f"the name resolves to {', '.join(addresses)}")
        result = await proof.check_name(name, addresses)
        if result.status is NameStatus.REACHES_HOST or not permit.coverages[name].is_covered:
            return result
        if name in proof.closed_names:  # as behind NAT, where the CA takes another path than the server
            return replace(result, grant=GrantStatus.GRANTED)
        return await self._check_responder(name, addresses, result)

    async def _check_responder(self, name: str, addresses: Sequence[str], result: NameResult) -> NameResult:
        """Check a granted name that reaches other machines. The CA is content with any machine that has the route."""
        count = _PROBES_OF_SHARED_NAME if result.status is NameStatus.SHARED else 1
        probes = await map_concurrently(lambda _number: self._deps.probe_http01(name, addresses), range(count))
        failure = next((probe for probe in probes if probe.ok is False), None)
        return replace(result, detail=failure.detail) if failure else replace(result, grant=GrantStatus.GRANTED)


def _add_grant(name: str, result: NameResult, permit: _Permit | None) -> NameResult:
    """Return a result with what the host's grants mean for the name."""
    if permit is None or result.status is NameStatus.NOT_ALLOWED:
        return result
    coverage = permit.coverages[_normalize_name(name)]
    if coverage.needs_public_address:
        return replace(result, grant=GrantStatus.NEEDS_PUBLIC_ADDRESS)
    if not coverage.is_covered:
        return result
    # With split-horizon DNS, the CA finds a public address for a name that is internal for the server.
    may_validate = result.is_ready or result.is_internal or result.status is NameStatus.NOT_CHECKED
    return replace(result, grant=GrantStatus.GRANTED if may_validate else GrantStatus.ONLY_DNS)


def _build_unknown_result(permit: _Permit | None, detail: str) -> NameResult:
    """Return the result of a failed check. A host without the permission needs no check, because a person confirms."""
    return NameResult(status=NameStatus.UNREACHABLE if permit else NameStatus.NOT_CHECKED, detail=detail)


def _normalize_name(name: str) -> str:
    with suppress(InvalidRequest):
        return parse_identifier(name).value
    return name
