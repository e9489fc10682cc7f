"""Checks the DNS records of an order before it is placed: with lookups, or with a test that writes a record."""

from __future__ import annotations

import secrets
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import datetime
from math import inf

import attrs
import trio
from cachetools import TTLCache
from dns.rdatatype import AAAA, A
from msgspec.structs import replace
from typing_extensions import override

from acme_manager.common.errors import DnsCredentialsMissing, DnsFailed, DnsTestPostponed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.names import (
    Identifier,
    find_unregistered_domain,
    guess_dns_zone,
    parse_identifier,
)
from acme_manager.domain.request_bodies import PreflightResult, merge_results_by_name
from acme_manager.server.dns.challenge import (
    DNS_01_TYPE,
    DNS_PERSIST_01_TYPE,
    TxtQueryResult,
    TxtRecord,
    build_txt_record_name,
    parse_txt_challenge_record,
)
from acme_manager.server.dns.credentials import DnsProviderBinding, describe_where_to_edit
from acme_manager.server.dns.foreign_values import (
    FOREIGN_VALUES_REMEDY,
    describe_foreign_values,
    fetch_endangered_values,
    has_foreign_values,
)
from acme_manager.server.dns.lookup import DnsLookup, format_unhosted_zone_advice, format_zone_mismatch_advice
from acme_manager.server.dns.persist import DnsPersistGrant, format_persist_zone_file_line, has_persist_record
from acme_manager.server.dns.propagation import RecordVisibility
from acme_manager.server.dns.providers import ZoneAwareDnsProvider
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.responses import NO_RESPONSE_YET
from acme_manager.server.dns.solver import Dns01Solver, DnsProgressObserver
from acme_manager.server.dns.solver_factory import DnsSolverFactory

_MAX_CONCURRENT_CHECKS = 16
_HOSTED_ZONE_TTL_SECONDS = 86400.0
_MAX_CACHED_HOSTED_ZONES = 100_000


class HostedZoneCache:
    """Lets many checks ask a DNS provider once a day about each zone, for each set of credentials."""

    def __init__(self) -> None:
        self._zones = TTLCache[str, str](_MAX_CACHED_HOSTED_ZONES, _HOSTED_ZONE_TTL_SECONDS, trio.current_time)
        self._failures: dict[str, DnsFailed] = {}
        self._locks = defaultdict[str, trio.Lock](trio.Lock)

    def forget_failures(self) -> None:
        """Have the next checks ask again where a provider has failed. Call this while no check runs."""
        self._failures.clear()
        self._locks.clear()

    async def find_hosted_zone(
        self, provider: ZoneAwareDnsProvider, binding: DnsProviderBinding, name: str, zone: str
    ) -> str:
        """Return the provider's zone for a name that public DNS has in `zone`. Raises DnsFailed."""
        key = f"{binding.provider} {binding.credentials} {zone}"
        async with self._locks[key]:
            if key in self._failures:
                raise self._failures[key]
            if self._zones.get(key) is not None:
                return zone
            try:
                hosted_zone = await provider.find_hosted_zone(name)
            except DnsFailed as error:
                self._failures[key] = error
                raise
            if hosted_zone == zone:  # another answer may hold only for this name
                self._zones[key] = zone
            return hosted_zone


async def check_dns01_prerequisites(
    factory: DnsSolverFactory,
    solver: Dns01Solver,
    identifiers: Collection[Identifier],
    account: str,
    hosted_zones: HostedZoneCache | None = None,
) -> list[PreflightResult]:
    """Find out where each name's record belongs, and whether the provider manages that zone."""
    zones = hosted_zones or HostedZoneCache()

    async def check_identifier(identifier: Identifier) -> list[tuple[str, PreflightResult]]:
        try:
            return [
                (identifier.base, finding)
                for finding in await _check_identifier_record_targets(factory, solver, identifier, account, zones)
            ]
        except DnsFailed as error:
            return [(identifier.base, PreflightResult(check=DNS_01_TYPE, ok=None, detail=str(error)))]

    bases = {identifier.base: identifier for identifier in identifiers}  # a wildcard uses the same record as its base
    results = await map_concurrently(check_identifier, list(bases.values()), max_concurrency=_MAX_CONCURRENT_CHECKS)
    return merge_results_by_name(finding for findings in results for finding in findings)


async def _check_identifier_record_targets(
    factory: DnsSolverFactory, solver: Dns01Solver, identifier: Identifier, account: str, zones: HostedZoneCache
) -> list[PreflightResult]:
    """Return the findings for the first target at which the record can be written, or else for the first target.

    Several providers may serve the target's zone, and each gets its own finding.
    """
    name = build_txt_record_name(identifier, account)
    targets = await solver.find_txt_record_targets(name)
    results = [await _check_providers_for_target(factory, solver, name, target, zones) for target in targets]
    chosen = next((findings for findings in results if findings[0].ok is not False), results[0])
    if targets[0] == name:
        return [*chosen, *await _check_wildcard_address_shadowing(factory, identifier.base)]
    return chosen


async def _check_wildcard_address_shadowing(factory: DnsSolverFactory, name: str) -> list[PreflightResult]:
    """Warn if a name gets its addresses from a wildcard, which the challenge record would disable.

    With a record below it, the name exists, and no wildcard applies to it any more (RFC 4592 section 2.2.2).
    """
    probe_names = (name, f"_.{name}", f"_.{name.partition('.')[2]}")
    for record_type in (A, AAAA):
        with suppress(DnsFailed):
            addresses, child_addresses, sibling_addresses = [
                set((await factory.lookup.fetch_records(probe_name, record_type)).data) for probe_name in probe_names
            ]
            if addresses and addresses == child_addresses == sibling_addresses:
                detail = (
                    "the name gets its address from a wildcard DNS record, which stops applying while the "
                    "_acme-challenge record exists"
                )
                remedy = (
                    f"copy the wildcard's DNS records to {name}; otherwise the name does not resolve during "
                    "validation (about a minute)"
                )
                return [PreflightResult(check=DNS_01_TYPE, ok=None, detail=detail, remedy=remedy)]
    return []


async def _check_providers_for_target(
    factory: DnsSolverFactory, solver: Dns01Solver, name: str, target: str, zones: HostedZoneCache
) -> list[PreflightResult]:
    try:
        bindings = solver.select_provider_bindings(target)
    except DnsCredentialsMissing as error:
        zone = guess_dns_zone(target)
        remedy = f"check the spelling, or add DNS credentials that cover {zone} (needs administrator rights)"
        return [
            PreflightResult(
                check=DNS_01_TYPE, ok=False, detail=str(error), remedy=remedy, zone_without_credentials=zone
            )
        ]
    findings = [
        await _check_provider_hosts_zone(factory, solver, binding, name, target, zones=zones) for binding in bindings
    ]
    if len(bindings) == 1:
        return findings
    return [
        replace(finding, detail=f"with the DNS credentials '{binding.credentials}', {finding.detail}")
        for binding, finding in zip(bindings, findings, strict=True)
    ]


def _make_unusable_provider_finding(
    factory: DnsSolverFactory, error: DnsFailed, credentials: str, record_name: str
) -> PreflightResult:
    if error.cause == "unavailable":
        remedy = "check the DNS provider's address, and that the server can reach the provider"
        return PreflightResult(check=DNS_01_TYPE, ok=None, detail=str(error), remedy=remedy)
    entry = factory.get_credentials(credentials)
    if entry is not None:
        remedy = (
            f"correct the DNS credentials '{credentials}' {describe_where_to_edit(entry)} (needs administrator rights)"
        )
    else:
        remedy = "correct the DNS provider's variables in the server's .env file (needs administrator rights)"
    domain = record_name.partition("_acme-challenge.")[2]
    return PreflightResult(
        check=DNS_01_TYPE,
        ok=False,
        detail=str(error),
        remedy=remedy,
        failed_credentials=credentials,
        rejected_domains=(domain,) if error.cause == "credentials" else (),
    )


async def _check_provider_hosts_zone(
    factory: DnsSolverFactory,
    solver: Dns01Solver,
    binding: DnsProviderBinding,
    name: str,
    target: str,
    *,
    zones: HostedZoneCache,
) -> PreflightResult:
    try:
        provider = await solver.get_provider_for_binding(binding, target)
    except DnsFailed as error:
        return _make_unusable_provider_finding(factory, error, binding.credentials, name)
    zone = await factory.lookup.find_zone(target)
    missing = find_unregistered_domain(target, zone)
    if missing:
        remedy = "check the spelling, and whether the domain has expired; a new domain may not have been published yet"
        return PreflightResult(
            check=DNS_01_TYPE, ok=False, detail=f"the domain {missing} does not exist in DNS", remedy=remedy
        )
    if has_foreign_values(await fetch_endangered_values(factory.lookup, provider, target)):
        detail = describe_foreign_values(target, binding.provider)
        return PreflightResult(check=DNS_01_TYPE, ok=False, detail=detail, remedy=FOREIGN_VALUES_REMEDY)
    cname_note = f"at {target} (CNAME), " if target != name else ""
    location = f"the _acme-challenge record belongs {cname_note}in zone {zone}"
    if not isinstance(provider, ZoneAwareDnsProvider):
        detail = f"{location}; the DNS provider's write access is not tested until the order is placed"
        return PreflightResult(check=DNS_01_TYPE, ok=None, detail=detail, has_passed_lookups=True)
    try:
        hosted_zone = await zones.find_hosted_zone(provider, binding, target, zone)
    except DnsFailed as error:
        if error.cause != "zone":
            return _make_unusable_provider_finding(factory, error, binding.credentials, name)
        remedy = format_unhosted_zone_advice(name, zone)
        return PreflightResult(check=DNS_01_TYPE, ok=False, detail=f"{location}, but {error}", remedy=remedy)
    if hosted_zone != zone:
        detail = f"{location}, but the DNS provider would write to its zone {hosted_zone}, which the CA may not see"
        return PreflightResult(
            check=DNS_01_TYPE, ok=None, detail=detail, remedy=format_zone_mismatch_advice(hosted_zone, zone)
        )
    return PreflightResult(
        check=DNS_01_TYPE, ok=True, detail=f"{location}, which the DNS provider hosts (write access was not tested)"
    )


async def check_dns_persist_records(
    lookup: DnsLookup, identifiers: Collection[Identifier], issuer: IssuerMetadata, now: datetime
) -> list[PreflightResult]:
    """Check that each name has the dns-persist-01 record for our account. A finding shows the record to create."""

    async def check_identifier(identifier: Identifier) -> tuple[str, PreflightResult]:
        grant = DnsPersistGrant(issuers=issuer.caa_identities, account=issuer.account, wildcard=identifier.wildcard)
        try:
            exists = await has_persist_record(lookup, identifier, grant, now)
        except DnsFailed as error:
            return str(identifier), PreflightResult(check=DNS_PERSIST_01_TYPE, ok=None, detail=str(error))
        if exists:
            return str(identifier), PreflightResult(
                check=DNS_PERSIST_01_TYPE, ok=True, detail="a TXT record authorizes the issuer's ACME account"
            )
        record = format_persist_zone_file_line(identifier, grant)
        return str(identifier), PreflightResult(
            check=DNS_PERSIST_01_TYPE,
            ok=False,
            detail="no TXT record authorizes the issuer's ACME account",
            remedy=f"create this DNS record: {record}",
            record=record,
        )

    return merge_results_by_name(
        await map_concurrently(check_identifier, identifiers, max_concurrency=_MAX_CONCURRENT_CHECKS)
    )


ProgressPrinter = Callable[[str], None]
_REMOVAL_CHECK_TIMEOUT_SECONDS = 10.0  # for a removed record to disappear
_POLL_INTERVAL_SECONDS = 0.5
_REMOVAL_TEXTS = {
    RecordVisibility.ABSENT: "removed",
    RecordVisibility.VISIBLE: (
        "removal not confirmed: a name server still shows the record, and may be slow to update. If the record "
        "remains, check that the credentials may delete records"
    ),
    RecordVisibility.UNKNOWN: "removal not confirmed: no name server gave a clear answer",
    RecordVisibility.NOT_CHECKED: "removal requested; the result is not checked for this zone or provider",
}
_RECORD_VISIBLE_TEXT = "shows the record"


@attrs.define(eq=False)
class _DnsTestProgressReporter(DnsProgressObserver):
    """Prints each step of a DNS test with the elapsed time, and each server's result whenever the result changes."""

    print_line: ProgressPrinter
    started_at: float = attrs.field(factory=trio.current_time)
    status_by_server: dict[DnsServer, str] = attrs.field(factory=dict)
    written_records: list[TxtRecord] = attrs.field(factory=list)
    has_propagated: bool = False
    has_removal_failed: bool = False

    def print_step(self, step: str) -> None:
        self.print_line(f"{trio.current_time() - self.started_at:7.2f} s  {step}")

    async def skip_validation_delay(self, seconds: float) -> None:
        self.print_step(
            f"an order would now wait {seconds:g} s for the record to reach all of the provider's locations"
        )

    def summarize_propagation(self) -> str:
        """Return the reason why an order would now ask the CA to validate."""
        if not self.status_by_server:
            return "propagation is not checked, as configured"
        if set(self.status_by_server.values()) == {_RECORD_VISIBLE_TEXT}:
            return "all queried servers show the record"
        return "an order would continue: some name servers gave no clear answer, but none reports the record as missing"

    @override
    def on_record_written(self, record: TxtRecord) -> None:
        self.written_records.append(record)
        credentials_note = f", using the credentials '{record.credentials}'" if record.credentials else ""
        self.print_step(f"written by {record.provider}{credentials_note}: {record.name} TXT {record.value}")

    @override
    def on_removal_failed(self, error: DnsFailed) -> None:
        self.has_removal_failed = True
        self.print_step(f"the DNS provider failed to remove the record: {error}")

    @override
    def on_server_queried(self, _name: str, server: DnsServer, result: TxtQueryResult) -> None:
        status = _RECORD_VISIBLE_TEXT if result.has_all_values else result.description
        if result is not NO_RESPONSE_YET and self.status_by_server.get(server) != status:
            self.status_by_server[server] = status
            self.print_step(f"{server} {status}")


async def run_txt_record_write_test(
    solvers: DnsSolverFactory,
    provider: str,
    domain: str,
    print_line: ProgressPrinter,
    owner: str = "",
    *,
    max_seconds: float = inf,
) -> None:
    """Write a record for a domain like an order would, wait for it, and remove it, whatever happens.

    `provider` is as in `dns_challenge`. Raises InvalidRequest, ConfigInvalid, DnsTestPostponed, and DnsFailed, whose
    cause is `propagation` if the record was written but did not become visible.
    """
    progress = _DnsTestProgressReporter(print_line)
    solver = solvers.create_solver(provider, owner)
    solver.observer = progress
    solver.wait_before_validation = progress.skip_validation_delay
    with trio.move_on_after(max_seconds):
        await _write_and_remove_test_record(solvers, solver, domain, progress)
        return
    if progress.has_propagated:
        progress.print_step("removal not confirmed before the end of the test")
    elif progress.written_records:
        raise DnsFailed(
            f"The test ended after {max_seconds:g} seconds. Orders wait for the provider's whole propagation timeout.",
            cause="propagation",
        )
    elif solver.queued_seconds > max_seconds / 2:
        raise DnsTestPostponed("the DNS test can't run while orders keep the DNS provider busy: repeat the test later")
    else:
        raise DnsFailed(
            f"The test timed out after {max_seconds:g} seconds, and the test record is being removed."
            " Check that this server can reach the DNS provider and the zone's name servers."
        )


async def _write_and_remove_test_record(
    solvers: DnsSolverFactory, solver: Dns01Solver, domain: str, progress: _DnsTestProgressReporter
) -> None:
    token = secrets.token_urlsafe(16)
    challenge = Challenge(parse_identifier(domain), "dns-01", token, f"{token}.{secrets.token_urlsafe(32)}")
    records = await solver.plan_records([challenge])
    name = records[0]["name"]
    zone = await solvers.lookup.find_zone(name)
    location = f" in the zone {zone}" if zone else ", but the domain does not exist in DNS"
    progress.print_step(f"the record for {domain} belongs at {name}{location}")
    async with solver.present(records):
        progress.has_propagated = True
        progress.print_step(progress.summarize_propagation())
    record = next(iter(progress.written_records), parse_txt_challenge_record(records[0]))  # perhaps at a fallback name
    visibility = await _wait_for_removal(solvers, record)
    if visibility is not RecordVisibility.NOT_CHECKED or not progress.has_removal_failed:
        progress.print_step(_REMOVAL_TEXTS[visibility])


async def _wait_for_removal(solvers: DnsSolverFactory, record: TxtRecord) -> RecordVisibility:
    """Wait briefly for a record to disappear from the name servers, and return the last result."""
    visibility = RecordVisibility.UNKNOWN
    deadline = trio.current_time() + _REMOVAL_CHECK_TIMEOUT_SECONDS
    # The check must not make the test time out.
    with trio.move_on_at(trio.current_effective_deadline() - _POLL_INTERVAL_SECONDS):
        visibility = await solvers.check_removal(record)
        while visibility is RecordVisibility.VISIBLE and trio.current_time() < deadline:
            await trio.sleep(_POLL_INTERVAL_SECONDS)
            visibility = await solvers.check_removal(record)
    return visibility
