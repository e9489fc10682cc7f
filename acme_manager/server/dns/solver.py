"""Solves dns-01 challenges: locates the TXT records, writes them, waits for propagation, and removes them."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import attrs
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.config.dns_provider_forms import FIXED_VARIABLES
from acme_manager.common.config.model import AUTO, Config, DnsConfig, DnsCredentials
from acme_manager.common.errors import (
    ConfigInvalid,
    DnsCredentialsReserved,
    DnsFailed,
    DomainValidationFailed,
    InputRejected,
    ValidationError,
)
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.cache import ExpiringCache
from acme_manager.common.util.concurrency import map_concurrently, run_in_background
from acme_manager.domain.certificates.names import Identifier, find_unregistered_domain
from acme_manager.server.dns.challenge import (
    DNS_01_TYPE,
    TxtQueryResult,
    TxtRecord,
    build_txt_record_name,
    compute_challenge_txt_value,
    get_challenge_record_name,
    is_within_zone,
    parse_txt_challenge_record,
)
from acme_manager.server.dns.credentials import (
    ConfusableOwnerFinder,
    DnsCredentialsReader,
    DnsProviderBinding,
    DnsProviderReference,
    can_owner_use_credentials,
    find_no_confusable_owners,
    has_credential_sets,
    iter_provider_references,
    select_provider_bindings,
)
from acme_manager.server.dns.lookup import (
    DnsLookup,
    PrimaryCnameQuery,
    format_unhosted_zone_advice,
    format_zone_mismatch_advice,
)
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.persist import DnsPersistSolver
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.propagation import (
    DnsPropagationChecker,
    ExpectedTxtRecord,
    PropagationResult,
    RecordVisibility,
)
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderWithTiming,
    ZoneAwareDnsProvider,
    is_record_exists_error,
)
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.record_state import SharedTxtRecordState, get_provider_binding
from acme_manager.server.dns.registry import BUILT_IN_REGISTRY, DnsProviderRegistry
from acme_manager.server.dns.rfc2136 import Rfc2136DnsProvider
from acme_manager.server.dns.sources.base import get_http_plugin_variables
from acme_manager.server.dns.validation_delay import is_missing_record_problem
from acme_manager.server.dns.writer import (
    DEFAULT_ORDER_TIMEOUT_SECONDS,
    MAX_CONCURRENT_CHANGES_PER_ORDER,
    TxtRecordWriter,
)

_log = structlog.get_logger(__name__)


REMOVAL_TIMEOUT_SECONDS = 60.0  # for all records of an order: plugins can be slow, and change one at a time
CANCELLED_REMOVAL_TIMEOUT_SECONDS = 10.0  # once the order is cancelled, for example at shutdown
_FORMER_CREDENTIALS_TTL_SECONDS = 86400.0
_MAX_FORMER_CREDENTIAL_NAMES = 1024
_MAX_FORMER_VERSIONS_PER_NAME = 3
_DELEGATION_LOOKUP_TIMEOUT_SECONDS = 5.0
_DIAGNOSIS_TIMEOUT_SECONDS = 5.0  # for the lookups that explain a failure


class DnsProgressObserver:
    """Receives the progress of an order's records. Methods must neither block nor raise; the defaults do nothing."""

    def on_write_delayed(self, record: TxtRecord, error: DnsFailed) -> None:
        """Handle a temporary failure to write a record. The write will be retried."""

    def on_write_ended(self, record: TxtRecord) -> None:
        """Handle the end of all attempts to write a record, whatever the result."""

    def on_record_written(self, record: TxtRecord) -> None:
        """Handle a record that has been written."""

    def on_removal_failed(self, error: DnsFailed) -> None:
        """Handle a provider's failure to remove a record."""

    def on_server_queried(self, name: str, server: DnsServer, result: TxtQueryResult) -> None:
        """Handle the result of a query to a server."""


class DnsSolverFactory:
    """Creates a solver for each order.

    There is one factory per process. Its solvers share the cache of zones, and the state of the records in use.
    `registry`, `environ` and `credentials` come from the configuration.
    """

    def __init__(
        self,
        config: DnsConfig,
        environ: Mapping[str, str],
        metrics: DnsMetrics,
        registry: DnsProviderRegistry = BUILT_IN_REGISTRY,
        credentials: Mapping[str, DnsCredentials] | None = None,
        *,
        secrets: DnsCredentialsReader | None = None,
        is_leader: Callable[[], bool] = lambda: True,
        find_confusable_owners: ConfusableOwnerFinder = find_no_confusable_owners,
    ) -> None:
        self.metrics = metrics
        self.record_state = SharedTxtRecordState()
        self.secrets = secrets or DnsCredentialsReader()
        self.is_leader = is_leader  # whether this node is still responsible for orders
        self.find_confusable_owners = find_confusable_owners
        self._environ = environ
        self._registry = registry
        self._credentials = credentials or {}
        self._delegations: dict[str, str] = {}  # by domain: the target of its challenge in a zone of credentials
        self._former_credentials = ExpiringCache[Sequence[DnsCredentials]](
            _FORMER_CREDENTIALS_TTL_SECONDS, _MAX_FORMER_CREDENTIAL_NAMES
        )
        self._apply_lookup_config(config)

    @classmethod
    def from_config(
        cls,
        config: Config,
        metrics: CollectorRegistry,
        providers: DnsProviderRegistry,
        *,
        secrets: DnsCredentialsReader | None = None,
        is_leader: Callable[[], bool] = lambda: True,
        find_confusable_owners: ConfusableOwnerFinder = find_no_confusable_owners,
    ) -> DnsSolverFactory:
        """Create a factory for a configuration."""
        registry = providers.with_config(config)
        return cls(
            config.dns,
            config.environ,
            DnsMetrics(metrics),
            registry,
            config.dns_credentials,
            secrets=secrets,
            is_leader=is_leader,
            find_confusable_owners=find_confusable_owners,
        )

    def _apply_lookup_config(self, config: DnsConfig) -> None:
        self.lookup = DnsLookup(config)
        self.propagation = DnsPropagationChecker(self.lookup)

    @asynccontextmanager
    async def prepare_reconfiguration(self, old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        """Check the providers that issuers use; yield the step that switches to the settings in `new`.

        Records that are in use are not affected. Raises ConfigInvalid for a provider that would stop working.
        """
        previous_errors = self._validate_configured_providers(old)
        new_errors = [error for error in self._validate_configured_providers(new) if error not in previous_errors]
        if new_errors:
            raise ConfigInvalid("config", new_errors)

        def apply_new_config() -> None:
            self._environ = new.environ
            self._registry = self._registry.with_config(new)
            self.apply_credentials(new)
            if new.dns != old.dns:
                self._apply_lookup_config(new.dns)

        yield apply_new_config

    def apply_credentials(self, config: Config) -> None:
        """Use the DNS credentials of this configuration from now on.

        Deleted and replaced credentials stay in memory for a day, only to remove the records that they have written.
        """
        for name, credentials in self._credentials.items():
            if config.dns_credentials.get(name) != credentials:
                versions = [credentials, *(self._former_credentials.get(name) or ())]
                self._former_credentials.put(name, versions[:_MAX_FORMER_VERSIONS_PER_NAME])
        self._credentials = config.dns_credentials

    def get_credentials(self, name: str) -> DnsCredentials | None:
        """Return the current DNS credentials with this name, if any."""
        return self._credentials.get(name)

    def with_credentials(self, credentials: Mapping[str, DnsCredentials]) -> DnsSolverFactory:
        """Return a factory with other credentials, to preview or test a change. The records in use stay shared."""
        factory = copy.copy(self)
        factory._credentials = credentials  # noqa: SLF001 a copy of this object
        return factory

    def _validate_configured_providers(self, config: Config) -> list[ValidationError]:
        errors: dict[ValidationError, None] = {}
        registry = self._registry.with_config(config)
        for reference in iter_provider_references(config):
            section, name, _ = reference.path
            try:
                registry.validate_provider(reference.provider, reference.environ, self.lookup)
            except ConfigInvalid as error:
                if section == "issuer":
                    errors.update(dict.fromkeys(error.validation_errors))
                elif reference.has_all_variables:
                    errors.update(
                        {
                            ValidationError(f"{section}.{name}.env", str(detail)): None
                            for detail in error.validation_errors
                        }
                    )
            except InputRejected as error:
                errors[ValidationError(".".join(reference.path), str(error))] = None
        return list(errors)

    def validate_provider(self, reference: DnsProviderReference) -> DnsProviderWithTiming:
        """Set up a provider to validate its settings. Raises the same errors as `create_solver`."""
        provider = self._registry.validate_provider(reference.provider, reference.environ, self.lookup)
        self.metrics.initialize_provider_counters(reference.provider)
        return provider

    async def remove_record(self, record: TxtRecord) -> None:
        """Try once to remove a record of any order, unless an order in progress needs it.

        Any recent version of the credentials may have written the record, and a version for another account may report
        success without removing anything. So each version is tried. Raises DnsFailed if all versions fail.
        """
        former_versions = self._former_credentials.get(record.credentials) or ()
        factories = [
            self.with_credentials({**self._credentials, credentials.name: credentials})
            for credentials in former_versions
            if credentials.provider == record.provider
        ]
        if not factories or self.get_credentials(record.credentials) is not None:
            factories.insert(0, self)
        failures = []
        for factory in factories:
            try:
                await factory._remove_with_current_credentials(record)  # noqa: SLF001 a copy of this object
            except DnsFailed as error:
                failures.append(error)
        if len(failures) == len(factories):
            raise failures[0]

    async def _remove_with_current_credentials(self, record: TxtRecord) -> None:
        writer = TxtRecordWriter(
            self.record_state,
            self.metrics,
            self.create_provider_for_binding,
            lambda name: self.select_provider_bindings(record.provider, name, "")[0],
            {},
            get_credentials=self.get_credentials,
            lookup=self.lookup,
        )
        await writer.remove_record(record, retry_timeout=0.0)

    async def check_removal(self, record: TxtRecord) -> RecordVisibility:
        """Return what the name servers show of a removed record; NOT_CHECKED if the record is expected to remain."""
        if self.record_state.is_overwritten_later(record):
            return RecordVisibility.NOT_CHECKED
        visibility = await self.propagation.check_visibility(record)
        return RecordVisibility.NOT_CHECKED if record in self.record_state.ref_counts else visibility

    def create_solver(self, name: str, owner: str = "") -> Dns01Solver:
        """Create a solver for an owner's certificate.

        `name` is one that `dns_challenge` accepts: a set of credentials, a provider, or `auto`. Providers are set up
        each time, so that a changed secret applies immediately. Raises InvalidRequest for a name that does not exist or
        that the owner may not use, and ConfigInvalid if the provider's variables are wrong.
        """
        if name in self._credentials and not self.can_owner_use_credentials(self._credentials[name], owner):
            _log.info("the DNS credentials are restricted to other owners", credentials=name, owner=owner)
            raise DnsCredentialsReserved(name, owner)
        providers = {}
        if name != AUTO and not has_credential_sets(self._credentials, name):
            providers[DnsProviderBinding(name)] = self.create_provider_from_environment(name)
        return Dns01Solver(self, name, owner, providers)

    def create_persist_solver(self, clock: Clock) -> DnsPersistSolver:
        """Return the solver for dns-persist-01."""
        return DnsPersistSolver(lambda: self.lookup, clock)

    def list_providers(self) -> Iterator[DnsProviderInfo]:
        """Return all providers of the registry."""
        return self._registry.list_providers()

    def select_provider_bindings(self, dns_challenge: str, name: str, owner: str) -> Sequence[DnsProviderBinding]:
        """Select the providers that write the record at `name`, the end of a CNAME chain. Raises DnsFailed."""
        return select_provider_bindings(self._credentials, dns_challenge, name, owner, self.find_confusable_owners)

    def has_credentials_for(self, name: str, owner: str) -> bool:
        """Return whether a name is in a zone of credentials that an owner may use."""
        return any(
            any(is_within_zone(name, zone) for zone in credentials.zones)
            and self.can_owner_use_credentials(credentials, owner)
            for credentials in self._credentials.values()
        )

    def can_validate(self, domain: str, owner: str) -> bool:
        """Return whether an owner has credentials for a domain, or for the known target of its CNAME delegation."""
        target = self._delegations.get(domain.removeprefix("*."))
        return self.has_credentials_for(domain, owner) or (
            target is not None and self.has_credentials_for(target, owner)
        )

    async def look_up_delegations(self, identifiers: Sequence[Identifier], owner: str) -> bool:
        """Return whether `can_validate` holds for all names, after following the CNAME records that matter.

        After a failed lookup, the earlier result stays.
        """
        if not any(
            credentials.zones and self.can_owner_use_credentials(credentials, owner)
            for credentials in self._credentials.values()
        ):
            return False
        for identifier in identifiers:
            if not self.has_credentials_for(identifier.value, owner):
                with trio.move_on_after(_DELEGATION_LOOKUP_TIMEOUT_SECONDS), suppress(DnsFailed):
                    await self.follow_delegation(build_txt_record_name(identifier))
            if not self.can_validate(identifier.value, owner):
                return False
        return True

    async def follow_delegation(self, record_name: str) -> Sequence[str]:
        """Return where a dns-01 record belongs, and remember the result for `can_validate`. Raises DnsFailed."""
        targets = await self.lookup.find_txt_record_targets(record_name)
        target = targets[0]  # the record's own name if only a wildcard CNAME matches, which delegates nothing
        domain = record_name.partition(".")[2]
        if any(
            is_within_zone(target, zone) for credentials in self._credentials.values() for zone in credentials.zones
        ):
            self._delegations[domain] = target
        else:
            self._delegations.pop(domain, None)
        return targets

    def can_owner_use_credentials(self, credentials: DnsCredentials, owner: str) -> bool:
        """Return whether a set of credentials may be used for an owner's certificates."""
        return can_owner_use_credentials(credentials, owner, self.find_confusable_owners)

    def create_provider_from_environment(self, name: str) -> DnsProviderWithTiming:
        """Set up a provider with the variables of the environment. Raises the same errors as `create_solver`."""
        return self._registry.create_provider(name, self._environ, self.lookup)

    async def create_provider_for_binding(self, binding: DnsProviderBinding) -> DnsProviderWithTiming:
        """Set up a provider with the variables of its credentials. Raises DnsFailed and `create_solver`'s errors."""
        if not binding.credentials:
            return self.create_provider_from_environment(binding.provider)
        credentials = self._credentials.get(binding.credentials)
        if credentials is None:
            raise DnsFailed(
                f"the DNS credentials '{binding.credentials}' no longer exist; add them again on the DNS providers "
                "page, or choose another dns_challenge",
                cause="credentials",
            )
        variables = await self.secrets.read_variables(credentials)
        try:
            provider = self._registry.create_provider(binding.provider, variables, self.lookup)
        except ConfigInvalid as error:
            raise ConfigInvalid(f"DNS credentials '{credentials.name}'", error.validation_errors) from error
        if not isinstance(provider, PluginDnsProvider):
            return provider
        if credentials.is_stored:  # these can't have proxy and CA variables of their own
            fixed_variables = FIXED_VARIABLES.get(binding.provider, {})
            variables = {**get_http_plugin_variables(self._environ), **variables, **fixed_variables}
        return replace(provider, plugin=attrs.evolve(provider.plugin, env={**provider.plugin.env, **variables}))


class Dns01Solver:
    """The ChallengeSolver for dns-01."""

    def __init__(
        self,
        factory: DnsSolverFactory,
        name: str,
        owner: str,
        providers: Mapping[DnsProviderBinding, DnsProviderWithTiming],
    ) -> None:
        self._factory = factory
        self._record_state = factory.record_state
        self._value_slots = factory.record_state.value_slots
        self._dns_challenge = name
        self._owner = owner
        self._writer = TxtRecordWriter(
            factory.record_state,
            factory.metrics,
            factory.create_provider_for_binding,
            lambda name: self.select_provider_bindings(name)[0],
            providers,
            get_credentials=factory.get_credentials,
            lookup=factory.lookup,
        )
        self.observer = DnsProgressObserver()
        # Called with a record's error, or with None once the record is in DNS.
        self.on_record_result: Callable[[TxtRecord, DnsFailed | None], None] = lambda _record, _error: None
        # Called with the seconds for which visible records must spread before the CA may validate.
        self.wait_before_validation: Callable[[float], Awaitable[None]] = trio.sleep
        self.waits_only_after_miss = False
        self.queued_seconds = 0.0  # spent waiting for other orders
        self.type = DNS_01_TYPE  # or its variant for several accounts

    def raise_if_provider_rate_limited(self) -> None:
        """Raise DnsFailed if the provider has announced that it accepts no changes for longer than an order can wait.

        With credentials that depend on the zone, this is known only once an order has been placed.
        """
        deadline = trio.current_time() + DEFAULT_ORDER_TIMEOUT_SECONDS / 2
        for binding, rate_limiter in self._record_state.rate_limiters.items():
            if self._dns_challenge != (binding.credentials or binding.provider):
                continue
            blocked_error = rate_limiter.get_error_if_blocked_until(deadline)
            if blocked_error:
                raise blocked_error

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        """Follow CNAME records to where the TXT records belong. Raises DnsFailed.

        The result starts with one record for each challenge. The rest are for additional providers of the same zones.
        """

        async def plan_challenge(challenge: Challenge) -> list[ChallengeRecord]:
            name, *fallback_names = await self.find_txt_record_targets(get_challenge_record_name(challenge))
            try:
                bindings = self.select_provider_bindings(name)
            except DnsFailed:  # no credentials match the name's zone
                if not fallback_names:
                    raise
                name = fallback_names.pop()
                bindings = self.select_provider_bindings(name)
            return [
                TxtRecord(
                    binding.provider,
                    name,
                    compute_challenge_txt_value(challenge),
                    credentials=binding.credentials,
                    elsewhere="".join(fallback_names) if binding == bindings[0] else "",
                    domain=challenge.identifier.base,
                    key_authorization=challenge.key_authorization,
                ).to_challenge_record()
                for binding in bindings
            ]

        planned = await map_concurrently(plan_challenge, challenges)
        first_records = [records[0] for records in planned]
        additional_records = [record for records in planned for record in records[1:]]
        return [*first_records, *additional_records]

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        """Write all records concurrently, wait for propagation, and always remove them when the block ends.

        Yields the records that must wait for another batch, because the provider stores too few values per name, or
        needs too many processes.

        A failure at an additional provider of a zone is not yet an error: the propagation check shows whether its
        servers matter. A provider's report that the record already exists is no error either. Raises DnsFailed on
        entry. The removal takes at most REMOVAL_TIMEOUT_SECONDS, or CANCELLED_REMOVAL_TIMEOUT_SECONDS after a
        cancellation.
        """
        txt_records = list(dict.fromkeys(map(parse_txt_challenge_record, records)))
        # The first record of each name and value is required. The others are for additional providers.
        required = set({(record.name, record.value): record for record in reversed(txt_records)}.values())
        attempted: dict[TxtRecord, None] = {}
        write_errors: dict[str, None] = {}

        async def write_record(record: TxtRecord) -> TxtRecord | None:
            try:
                written = await self._writer.write_record(
                    record, attempted, partial(self.observer.on_write_delayed, record)
                )
            except DnsFailed as error:
                already_exists = await self._exists_despite_error(record, error)  # noqa: ASYNC120 a cancellation wins
                self.on_record_result(record, None if already_exists else error)
                if record in required and not already_exists:
                    raise
                skipped_event = "an additional DNS provider did not write the TXT record; continuing without it"
                event = "TXT record exists already; using the existing record" if already_exists else skipped_event
                _log.warning(event, name=record.name, reason=str(error))
                write_errors[str(error)] = None
                return record if already_exists else None
            finally:
                self.observer.on_write_ended(record)
            self.observer.on_record_written(written)
            return written

        async with AsyncExitStack() as stack:
            stack.enter_context(self._factory.lookup.tcp_pool.keep_alive())
            batch = await self._reserve_batch(txt_records, required, stack)
            visible: Sequence[TxtRecord] = ()
            delay = 0.0
            try:
                async with self._add_zone_diagnosis_to_errors(batch):
                    written = await map_concurrently(
                        write_record, batch, max_concurrency=MAX_CONCURRENT_CHANGES_PER_ORDER
                    )
                    present = [record for record in written if record is not None]
                    propagation = await self._wait_for_propagation(present, write_errors)
                visible = present if propagation.was_seen else ()
                delay = self._record_state.validation_delays.get_seconds(
                    present, self._factory.lookup, only_after_miss=self.waits_only_after_miss
                )
                if delay:
                    await self.wait_before_validation(delay)
                await self._value_slots.learn_limits_and_wait_for_cache_expiry(present, propagation)
                propagated = {
                    record.place
                    for record, written_record in zip(batch, written, strict=True)
                    if written_record and written_record.place not in propagation.replaced
                }
                yield [stored for stored in records if parse_txt_challenge_record(stored).place not in propagated]
            except DomainValidationFailed as error:
                if visible and is_missing_record_problem(error.problem):
                    raise self._record_state.validation_delays.record_miss(
                        visible, self._factory.lookup, error, delay
                    ) from error
                raise
            finally:
                await self._release_and_remove_records(list(attempted))  # noqa: ASYNC102 the removal shields itself

    async def _reserve_batch(
        self, records: Sequence[TxtRecord], required: Collection[TxtRecord], stack: AsyncExitStack
    ) -> list[TxtRecord]:
        """Set up the providers, wait for this order's turn, and return the records that fit. Raises DnsFailed."""
        record_by_binding: dict[DnsProviderBinding, TxtRecord] = {}
        for record in records:
            record_by_binding.setdefault(get_provider_binding(record), record)
        plugins: dict[DnsProviderBinding, PluginDnsProvider] = {}
        # Nothing is written unless every secret that it needs can be read.
        for binding, record in record_by_binding.items():
            try:
                provider = await self._writer.get_provider_for_record(record)
            except DnsFailed as error:
                self.on_record_result(record, error)
                if record in required:
                    raise
                continue  # the attempt to write the record logs the reason
            if isinstance(provider, PluginDnsProvider):
                plugins[binding] = provider
                if provider.max_values_per_name:
                    self._value_slots.max_values_by_provider.setdefault(binding, provider.max_values_per_name)
        exclusive_bindings = {binding for binding, plugin in plugins.items() if plugin.removes_all_values}
        session_bindings = {binding for binding, plugin in plugins.items() if plugin.sessions}
        queued_at = trio.current_time()
        try:
            batch = await stack.enter_async_context(self._value_slots.reserve_slots(records, exclusive_bindings))
            batch = await stack.enter_async_context(
                self._record_state.session_slots.reserve_slots(batch, session_bindings)
            )
        finally:
            self.queued_seconds += trio.current_time() - queued_at
        for plugin in plugins.values():  # last, so that the processes end before their slots are free
            await stack.enter_async_context(plugin.open_session_scope())
        return batch

    async def _exists_despite_error(self, record: TxtRecord, error: DnsFailed) -> bool:
        """Return whether an earlier process has left a record, or a library has failed only after writing it."""
        if error.cause:
            return False
        if is_record_exists_error(str(error)):
            return True
        return await self._factory.propagation.check_visibility(record) is RecordVisibility.VISIBLE

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Remove an earlier process's records, except those in use here. Tries all, and then raises DnsFailed."""
        failures = await self._writer.remove_records(list(dict.fromkeys(map(parse_txt_challenge_record, records))))
        if failures:
            first = failures[0]
            message = "; ".join(dict.fromkeys(map(str, failures)))
            raise DnsFailed(message, server=first.server, cause=first.cause)

    async def _wait_for_propagation(
        self, records: Sequence[TxtRecord], write_errors: Collection[str]
    ) -> PropagationResult:
        expected: dict[str, ExpectedTxtRecord] = {}
        for record in records:
            timing = (await self._writer.get_provider_for_record(record)).timing
            previous = expected.get(record.name, ExpectedTxtRecord((), timing))
            slower = max(previous.timing, timing, key=lambda candidate: candidate.timeout)
            expected[record.name] = ExpectedTxtRecord({*previous.values, record.value}, slower)
        start_time = trio.current_time()
        outcome = "failed"
        try:
            result = await self._factory.propagation.wait_for_propagation(expected, self.observer.on_server_queried)
            outcome = "ok"
            for record in records:
                self.on_record_result(record, None)
            return result
        except DnsFailed as error:
            failure = error
        finally:
            seconds = trio.current_time() - start_time
            self._factory.metrics.propagation_seconds.labels(self._dns_challenge, outcome).observe(seconds)
        message = "; ".join([str(failure), *write_errors, *await self._describe_zone_mismatches(records)])
        raise DnsFailed(message, server=failure.server, cause=failure.cause) from failure

    @asynccontextmanager
    async def _add_zone_diagnosis_to_errors(self, records: Sequence[TxtRecord]) -> AsyncIterator[None]:
        """Extend errors in the block if a record's domain does not exist, or its zone is not hosted by the provider.

        Each provider reports these cases in different words.
        """
        failure = None
        try:
            yield
        except DnsFailed as error:
            failure = error
        if failure is None:
            return
        with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS), suppress(DnsFailed):
            for record in records:
                zone = await self._factory.lookup.find_zone(record.name)
                missing = find_unregistered_domain(record.name, zone)
                if missing:
                    message = f"the domain {missing} does not exist in DNS, or has expired: {failure}"
                    failure = DnsFailed(message, server=failure.server, cause="zone")
                    break
                if failure.cause == "zone" and await self._is_zone_unhosted(record):
                    remedy = format_unhosted_zone_advice(record.name, await self._factory.lookup.find_zone(record.name))
                    failure = DnsFailed(f"{failure}; {remedy}", server=failure.server, cause="zone")
                    break
        raise failure

    async def _is_zone_unhosted(self, record: TxtRecord) -> bool:
        """Return True if the record's provider reports that it has no zone for the record."""
        provider = await self._writer.get_provider_for_record(record)
        if not isinstance(provider, ZoneAwareDnsProvider):
            return False
        try:
            await provider.find_hosted_zone(record.name)
        except DnsFailed as error:
            return error.cause == "zone"
        return False

    async def _describe_zone_mismatches(self, records: Sequence[TxtRecord]) -> list[str]:
        """Describe the records that a provider wrote to another zone than the one in which this host finds the name."""
        messages: dict[str, None] = {}
        with trio.move_on_after(_DIAGNOSIS_TIMEOUT_SECONDS):
            for record in records:
                with suppress(DnsFailed):
                    provider = await self._writer.get_provider_for_record(record)
                    if not isinstance(provider, ZoneAwareDnsProvider):
                        continue
                    hosted_zone = await provider.find_hosted_zone(record.name)
                    zone = await self._factory.lookup.find_zone(record.name)
                    if hosted_zone != zone:
                        message = (
                            f"the DNS provider wrote the record to its zone {hosted_zone}: "
                            f"{format_zone_mismatch_advice(hosted_zone, zone)}"
                        )
                        messages[message] = None
        return list(messages)

    async def _release_and_remove_records(self, records: Sequence[TxtRecord]) -> None:
        for record in records:
            self._record_state.ref_counts.remove_reference(record)
        if not self._factory.is_leader():
            return  # the new leader has taken over the order, and may need the same records
        async with run_in_background() as nursery:
            with trio.move_on_after(REMOVAL_TIMEOUT_SECONDS, shield=True) as removal_scope:
                nursery.start_soon(_shorten_deadline_when_cancelled, removal_scope)  # noqa: ASYNC111 an ended scope can still be given a deadline
                for failure in await self._writer.remove_records(records):
                    self.observer.on_removal_failed(failure)

    async def find_txt_record_targets(self, name: str) -> Sequence[str]:
        """Return where a TXT record for `name` belongs. The lookup may query the provider's primary name server."""
        query_primary: PrimaryCnameQuery | None = None
        if not self._factory.lookup.get_query_settings(name).ask_authoritative:
            with suppress(DnsFailed):
                provider = await self.get_provider_for_binding(self.select_provider_bindings(name)[0], name)
                query_primary = provider.query_cname if isinstance(provider, Rfc2136DnsProvider) else None
        return await self._factory.lookup.find_txt_record_targets(name, query_primary)

    def select_provider_bindings(self, name: str) -> Sequence[DnsProviderBinding]:
        """Return the providers that would write the record at `name`, the end of a CNAME chain. Raises DnsFailed."""
        return self._factory.select_provider_bindings(self._dns_challenge, name, self._owner)

    async def get_provider_for_binding(self, binding: DnsProviderBinding, name: str) -> DnsProviderWithTiming:
        """Return the provider of a binding, set up for the record at `name`. Raises DnsFailed."""
        return await self._writer.get_provider_for_record(
            TxtRecord(binding.provider, name, "", credentials=binding.credentials)
        )


async def _shorten_deadline_when_cancelled(removal_scope: trio.CancelScope) -> None:
    """Wait to be cancelled, and then shorten the deadline of the removal."""
    try:
        await trio.sleep_forever()
    finally:
        removal_scope.deadline = min(removal_scope.deadline, trio.current_time() + CANCELLED_REMOVAL_TIMEOUT_SECONDS)
