"""Solves dns-01 challenges: locates the TXT records, writes them, waits for propagation, and removes them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import attrs
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.config.model import AUTO, Config, DnsConfig, DnsCredentials
from acme_manager.dns.challenge import (
    CHALLENGE_TYPE,
    ServerAnswer,
    TxtRecord,
    challenge_name,
    challenge_value,
    record_of,
)
from acme_manager.dns.credentials import Choice, Secrets, Twins, Use, allowed, choose, has_sets, nobody, uses_of
from acme_manager.dns.lookup import Lookup, Primary, remedy_for_unhosted_zone, remedy_for_views
from acme_manager.dns.metrics import DnsMetrics
from acme_manager.dns.persist import PersistSolver
from acme_manager.dns.plugin import PluginProvider
from acme_manager.dns.propagation import Awaited, Propagation, Visibility
from acme_manager.dns.providers import KnowsItsZones, PatientProvider, ProviderInfo, is_there
from acme_manager.dns.query import Server
from acme_manager.dns.record_state import RecordState, choice_of
from acme_manager.dns.registry import BUILT_IN, Registry
from acme_manager.dns.rfc2136 import Rfc2136
from acme_manager.dns.writer import AT_ONCE, LONGEST_ORDER, RecordWriter
from acme_manager.domain.names import missing_domain
from acme_manager.errors import Complaint, ConfigInvalid, DnsFailed, Rejected
from acme_manager.ports.challenges import Challenge, Trace
from acme_manager.ports.clock import Clock
from acme_manager.util.concurrency import background, together

_log = structlog.get_logger(__name__)


REMOVAL_SECONDS = 60.0  # for all records of an order: plugins can be slow, and change one at a time
CLEANUP_SECONDS = 10.0  # once the order is cancelled, for example at shutdown
_EXPLANATION_SECONDS = 5.0  # for the lookups that explain a failure


class DnsObserver:
    """Receives the progress of an order's records. Methods must neither block nor raise; the defaults do nothing."""

    def written(self, record: TxtRecord) -> None:
        """Handle a record that has been written."""

    def seen(self, name: str, server: Server, answer: ServerAnswer) -> None:
        """Handle the result of a query to a server."""


class DnsSolvers:
    """Creates a solver for each order.

    There is one factory per process. Its solvers share the cache of zones, and the state of the records in use.
    `registry`, `environ` and `credentials` come from the configuration.
    """

    def __init__(
        self,
        config: DnsConfig,
        environ: Mapping[str, str],
        metrics: DnsMetrics,
        registry: Registry = BUILT_IN,
        credentials: Mapping[str, DnsCredentials] | None = None,
        *,
        secrets: Secrets | None = None,
        leads: Callable[[], bool] = lambda: True,
        twins: Twins = nobody,
    ) -> None:
        self.metrics = metrics
        self.records = RecordState()
        self.secrets = secrets or Secrets()
        self.leads = leads  # whether this node is still responsible for orders
        self.twins = twins
        self._environ = environ
        self._registry = registry
        self._credentials = credentials or {}
        self._look_by(config)

    @classmethod
    def of(
        cls,
        config: Config,
        metrics: CollectorRegistry,
        providers: Registry,
        *,
        secrets: Secrets | None = None,
        leads: Callable[[], bool] = lambda: True,
        twins: Twins = nobody,
    ) -> DnsSolvers:
        """Create a factory for a configuration."""
        registry = providers.at(config)
        return cls(
            config.dns,
            config.environ,
            DnsMetrics(metrics),
            registry,
            config.dns_credentials,
            secrets=secrets,
            leads=leads,
            twins=twins,
        )

    def _look_by(self, config: DnsConfig) -> None:
        self.lookup = Lookup(config)
        self.propagation = Propagation(self.lookup)

    @asynccontextmanager
    async def prepared(self, old: Config, new: Config) -> AsyncIterator[Callable[[], None]]:
        """Check the providers that issuers use; yield the step that switches to the settings in `new`.

        Records that are in use are not affected. Raises ConfigInvalid for a provider that would stop working.
        """
        previous_errors = self._trouble(old)
        new_errors = [error for error in self._trouble(new) if error not in previous_errors]
        if new_errors:
            raise ConfigInvalid("config", new_errors)

        def apply_new_config() -> None:
            self._environ = new.environ
            self._registry = self._registry.at(new)
            self._credentials = new.dns_credentials
            if new.dns != old.dns:
                self._look_by(new.dns)

        yield apply_new_config

    def _trouble(self, config: Config) -> list[Complaint]:
        errors: dict[Complaint, None] = {}
        registry = self._registry.at(config)
        for reference in uses_of(config):
            section, name, _ = reference.path
            try:
                registry.check(reference.provider, reference.environ, self.lookup)
            except ConfigInvalid as error:
                if section == "issuer":
                    errors.update(dict.fromkeys(error.complaints))
                elif reference.complete:
                    errors.update(
                        {Complaint(f"{section}.{name}.env", str(detail)): None for detail in error.complaints}
                    )
            except Rejected as error:
                errors[Complaint(".".join(reference.path), str(error))] = None
        return list(errors)

    def check(self, use: Use) -> PatientProvider:
        """Set up a provider to validate its settings. Raises the same errors as `create_solver`."""
        provider = self._registry.check(use.provider, use.environ, self.lookup)
        self.metrics.begin(use.provider)
        return provider

    async def remove(self, record: TxtRecord) -> None:
        """Try once to remove a record of any order, unless an order in progress needs it. Raises DnsFailed."""
        writer = RecordWriter(
            self.records, self.metrics, self.chosen_provider, lambda name: self.choose(record.provider, name, "")[0], {}
        )
        await writer.remove(record, patience=0.0)

    async def is_gone(self, record: TxtRecord) -> bool:
        """Return whether the authoritative servers confirm that a record is absent, whatever its provider reports."""
        with trio.move_on_after(_EXPLANATION_SECONDS), suppress(DnsFailed):
            return self.lookup.rules(record.name).ask_authoritative and await self.propagation.denied(record)
        return False

    def solver(self, name: str, owner: str = "") -> DnsSolver:
        """Create a solver for an owner's certificate.

        `name` is one that `dns_challenge` accepts: a set of credentials, a provider, or `auto`. Providers are set up
        each time, so that a changed secret applies immediately. Raises InvalidRequest for a name that does not exist or
        that the owner may not use, and ConfigInvalid if the provider's variables are wrong.
        """
        if name in self._credentials and not self.allows(self._credentials[name], owner):
            _log.info(
                "request rejected: the DNS credentials are restricted to other owners", credentials=name, owner=owner
            )
            raise self._registry.missing(name)  # don't reveal that other owners' credentials exist
        providers = {}
        if name != AUTO and not has_sets(self._credentials, name):
            providers[Choice(name)] = self.provider(name)
        return DnsSolver(self, name, owner, providers)

    def persistent(self, clock: Clock) -> PersistSolver:
        """Return the solver for dns-persist-01."""
        return PersistSolver(lambda: self.lookup, clock)

    def providers(self) -> Iterator[ProviderInfo]:
        """Return all providers of the registry."""
        return self._registry.providers()

    def choose(self, wanted: str, name: str, owner: str) -> Sequence[Choice]:
        """Select the providers that write the record at `name`, the end of a CNAME chain. Raises DnsFailed."""
        return choose(self._credentials, wanted, name, owner, self.twins)

    def allows(self, credentials: DnsCredentials, owner: str) -> bool:
        """Return whether a set of credentials may be used for an owner's certificates."""
        return allowed(credentials, owner, self.twins)

    def provider(self, name: str) -> PatientProvider:
        """Set up a provider with the variables of the environment. Raises the same errors as `create_solver`."""
        return self._registry.provider(name, self._environ, self.lookup)

    async def chosen_provider(self, choice: Choice) -> PatientProvider:
        """Set up a provider with the variables of its credentials. Raises DnsFailed and `create_solver`'s errors."""
        if not choice.credentials:
            return self.provider(choice.provider)
        credentials = self._credentials.get(choice.credentials)
        if credentials is None:
            raise DnsFailed(
                f"the DNS credentials '{choice.credentials}' no longer exist; restore them under dns_credentials in "
                "config.yml, or choose another dns_challenge",
                cause="credentials",
            )
        variables = await self.secrets.variables(credentials)
        try:
            provider = self._registry.provider(choice.provider, variables, self.lookup)
        except ConfigInvalid as error:
            raise ConfigInvalid(f"DNS credentials '{credentials.name}'", error.complaints) from error
        if not isinstance(provider, PluginProvider):
            return provider
        return replace(provider, plugin=attrs.evolve(provider.plugin, env={**provider.plugin.env, **variables}))


class DnsSolver:
    """The ChallengeSolver for dns-01."""

    def __init__(self, shared: DnsSolvers, name: str, owner: str, ready: Mapping[Choice, PatientProvider]) -> None:
        self._shared = shared
        self._name = name
        self._owner = owner
        self._writer = RecordWriter(
            shared.records, shared.metrics, shared.chosen_provider, lambda name: self.choices(name)[0], ready
        )
        self.observer = DnsObserver()
        self.type = CHALLENGE_TYPE  # or its variant for several accounts

    def check_open(self) -> None:
        """Raise DnsFailed if the provider has announced that it accepts no changes for longer than an order can wait.

        With credentials that depend on the zone, this is known only once an order has been placed.
        """
        deadline = trio.current_time() + LONGEST_ORDER / 2
        for binding, rate_limiter in self._shared.records.paces.items():
            if self._name != (binding.credentials or binding.provider):
                continue
            blocked_error = rate_limiter.closed(deadline)
            if blocked_error:
                raise blocked_error

    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Follow CNAME records to where the TXT records belong. Raises DnsFailed.

        The result starts with one record for each challenge. The rest are for additional providers of the same zones.
        """

        async def plan_challenge(challenge: Challenge) -> list[Trace]:
            name, *fallback_names = await self.places(challenge_name(challenge))
            try:
                bindings = self.choices(name)
            except DnsFailed:  # no credentials match the name's zone
                if not fallback_names:
                    raise
                name = fallback_names.pop()
                bindings = self.choices(name)
            return [
                TxtRecord(
                    binding.provider,
                    name,
                    challenge_value(challenge),
                    credentials=binding.credentials,
                    elsewhere="".join(fallback_names) if binding == bindings[0] else "",
                    domain=challenge.identifier.base,
                    key_authorization=challenge.key_authorization,
                ).trace()
                for binding in bindings
            ]

        planned = await together(plan_challenge, challenges)
        first_records = [records[0] for records in planned]
        additional_records = [record for records in planned for record in records[1:]]
        return [*first_records, *additional_records]

    @asynccontextmanager
    async def presented(self, traces: Sequence[Trace]) -> AsyncIterator[Sequence[Trace]]:
        """Write all records concurrently, wait for propagation, and always remove them when the block ends.

        If the provider stores too few values per name, yields the records that must wait for another batch.

        A failure at an additional provider of a zone is not yet an error: the propagation check shows whether its
        servers matter. A provider's report that the record already exists is no error either. Raises DnsFailed on
        entry. The removal takes at most REMOVAL_TIMEOUT_SECONDS, or CANCELLED_REMOVAL_TIMEOUT_SECONDS after a
        cancellation.
        """
        txt_records = list(dict.fromkeys(map(record_of, traces)))
        # The first record of each name and value is required. The others are for additional providers.
        required = set({(record.name, record.value): record for record in reversed(txt_records)}.values())
        attempted: dict[TxtRecord, None] = {}
        write_errors: dict[str, None] = {}

        async def write_record(record: TxtRecord) -> TxtRecord | None:
            try:
                written = await self._writer.put(record, attempted)
            except DnsFailed as error:
                already_exists = not error.cause and is_there(str(error))  # left by an earlier process
                if record in required and not already_exists:
                    raise
                skipped_event = "an additional DNS provider did not write the TXT record; continuing without it"
                event = "TXT record exists already; using the existing record" if already_exists else skipped_event
                _log.warning(event, name=record.name, reason=str(error))
                write_errors[str(error)] = None
                return record if already_exists else None
            self.observer.written(written)
            return written

        async with AsyncExitStack() as stack:
            stack.enter_context(self._shared.lookup.streams.lasting())
            record_by_binding: dict[Choice, TxtRecord] = {}
            for record in txt_records:
                record_by_binding.setdefault(choice_of(record), record)
            for (
                record
            ) in record_by_binding.values():  # nothing is written unless every secret that it needs can be read
                try:
                    provider = await self._writer.provider_of(record)
                except DnsFailed:
                    if record in required:
                        raise
                    continue  # `write_record` logs the reason
                if isinstance(provider, PluginProvider):
                    await stack.enter_async_context(provider.lasting())
                    if provider.keeps:
                        self._shared.records.turns.keeps.setdefault(choice_of(record), provider.keeps)
            batch = await stack.enter_async_context(self._shared.records.turns.taken(txt_records))
            try:
                async with self._naming_missing_domains(batch):
                    written = await together(write_record, batch, at_once=AT_ONCE)
                    present = [record for record in written if record is not None]
                    propagation = await self._visible(present, write_errors)
                await self._shared.records.turns.visible(present, propagation)
                propagated = {
                    record.place
                    for record, written_record in zip(batch, written, strict=True)
                    if written_record and written_record.place not in propagation.replaced
                }
                yield [stored for stored in traces if record_of(stored).place not in propagated]
            finally:
                await self._withdraw(list(attempted))  # noqa: ASYNC102 the removal shields itself

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Remove an earlier process's records, except those in use here. Tries all, and then raises DnsFailed."""
        failures = await self._writer.remove_all(list(dict.fromkeys(map(record_of, traces))))
        if failures:
            first = failures[0]
            message = "; ".join(dict.fromkeys(map(str, failures)))
            raise DnsFailed(message, server=first.server, cause=first.cause)

    async def _visible(self, records: Sequence[TxtRecord], refused: Collection[str]) -> Visibility:
        expected: dict[str, Awaited] = {}
        for record in records:
            timing = (await self._writer.provider_of(record)).timing
            previous = expected.get(record.name, Awaited((), timing))
            slower = max(previous.timing, timing, key=lambda candidate: candidate.timeout)
            expected[record.name] = Awaited({*previous.values, record.value}, slower)
        start_time = trio.current_time()
        outcome = "failed"
        try:
            result = await self._shared.propagation.wait(expected, self.observer.seen)
            outcome = "ok"
            return result
        except DnsFailed as error:
            failure = error
        finally:
            seconds = trio.current_time() - start_time
            self._shared.metrics.propagation_seconds.labels(self._name, outcome).observe(seconds)
        message = "; ".join([str(failure), *refused, *await self._other_views(records)])
        raise DnsFailed(message, server=failure.server, cause=failure.cause) from failure

    @asynccontextmanager
    async def _naming_missing_domains(self, records: Sequence[TxtRecord]) -> AsyncIterator[None]:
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
        with trio.move_on_after(_EXPLANATION_SECONDS), suppress(DnsFailed):
            for record in records:
                zone = await self._shared.lookup.zone_of(record.name)
                missing = missing_domain(record.name, zone)
                if missing:
                    message = f"the domain {missing} does not exist in DNS, or has expired: {failure}"
                    failure = DnsFailed(message, server=failure.server, cause="zone")
                    break
                if failure.cause == "zone" and await self._is_zone_unhosted(record):
                    remedy = remedy_for_unhosted_zone(record.name, await self._shared.lookup.zone_of(record.name))
                    failure = DnsFailed(f"{failure}; {remedy}", server=failure.server, cause="zone")
                    break
        raise failure

    async def _is_zone_unhosted(self, record: TxtRecord) -> bool:
        """Return True if the record's provider reports that it has no zone for the record."""
        provider = await self._writer.provider_of(record)
        if not isinstance(provider, KnowsItsZones):
            return False
        try:
            await provider.own_zone(record.name)
        except DnsFailed as error:
            return error.cause == "zone"
        return False

    async def _other_views(self, records: Sequence[TxtRecord]) -> list[str]:
        """Describe the records that a provider wrote to another zone than the one in which this host finds the name."""
        messages: dict[str, None] = {}
        with trio.move_on_after(_EXPLANATION_SECONDS):
            for record in records:
                with suppress(DnsFailed):
                    provider = await self._writer.provider_of(record)
                    if not isinstance(provider, KnowsItsZones):
                        continue
                    hosted_zone = await provider.own_zone(record.name)
                    zone = await self._shared.lookup.zone_of(record.name)
                    if hosted_zone != zone:
                        message = (
                            f"the DNS provider wrote the record to its zone {hosted_zone}: "
                            f"{remedy_for_views(hosted_zone, zone)}"
                        )
                        messages[message] = None
        return list(messages)

    async def _withdraw(self, records: Sequence[TxtRecord]) -> None:
        for record in records:
            self._shared.records.holds.drop(record)
        if not self._shared.leads():
            return  # the new leader has taken over the order, and may need the same records
        async with background() as nursery:
            with trio.move_on_after(REMOVAL_SECONDS, shield=True) as removal_scope:
                nursery.start_soon(_hurry, removal_scope)  # noqa: ASYNC111 an ended scope can still be given a deadline
                await self._writer.remove_all(records)

    async def places(self, name: str) -> Sequence[str]:
        """Return where a TXT record for `name` belongs. The lookup may query the provider's primary name server."""
        query_primary: Primary | None = None
        if not self._shared.lookup.rules(name).ask_authoritative:
            with suppress(DnsFailed):
                provider = await self.provider_of(self.choices(name)[0], name)
                query_primary = provider.alias if isinstance(provider, Rfc2136) else None
        return await self._shared.lookup.places(name, query_primary)

    def choices(self, name: str) -> Sequence[Choice]:
        """Return the providers that would write the record at `name`, the end of a CNAME chain. Raises DnsFailed."""
        return self._shared.choose(self._name, name, self._owner)

    async def provider_of(self, choice: Choice, name: str) -> PatientProvider:
        """Return the provider of a binding, set up for the record at `name`. Raises DnsFailed."""
        return await self._writer.provider_of(TxtRecord(choice.provider, name, "", credentials=choice.credentials))


async def _hurry(removal: trio.CancelScope) -> None:
    """Wait to be cancelled, and then shorten the deadline of the removal."""
    try:
        await trio.sleep_forever()
    finally:
        removal.deadline = min(removal.deadline, trio.current_time() + CLEANUP_SECONDS)
