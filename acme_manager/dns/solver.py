"""The whole of dns-01: finds where records go, writes them, waits until they are visible, and removes them."""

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


REMOVAL_SECONDS = 60.0  # for all records of an order: plugins can take long, and change one record at a time
CLEANUP_SECONDS = 10.0  # the same once it is cancelled, for example because the process stops
_EXPLANATION_SECONDS = 5.0  # to find out more about a failure


class DnsObserver:
    """Notified about the progress of an order's records. Its methods must neither block nor raise; these do nothing."""

    def written(self, record: TxtRecord) -> None:
        """A record has been written."""

    def seen(self, name: str, server: Server, answer: ServerAnswer) -> None:
        """A server has been queried."""


class DnsSolvers:
    """Creates a solver for each order.

    There is one per process: its solvers share what is known about zones, and which records are in use. `registry`,
    `environ` and `credentials` are those of the configuration.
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
        self.leads = leads  # whether orders are still this node's business
        self.twins = twins
        self._environ, self._registry, self._credentials = environ, registry, credentials or {}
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
        """Create it for a configuration."""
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
        before = self._trouble(old)
        complaints = [one for one in self._trouble(new) if one not in before]
        if complaints:
            raise ConfigInvalid("config", complaints)

        def step() -> None:
            self._environ, self._registry = new.environ, self._registry.at(new)
            self._credentials = new.dns_credentials
            if new.dns != old.dns:
                self._look_by(new.dns)

        yield step

    def _trouble(self, config: Config) -> list[Complaint]:
        found: dict[Complaint, None] = {}
        registry = self._registry.at(config)
        for use in uses_of(config):
            section, name, _ = use.path
            try:
                registry.check(use.provider, use.environ, self.lookup)
            except ConfigInvalid as error:
                if section == "issuer":
                    found.update(dict.fromkeys(error.complaints))
                elif use.complete:
                    found.update({Complaint(f"{section}.{name}.env", str(one)): None for one in error.complaints})
            except Rejected as error:
                found[Complaint(".".join(use.path), str(error))] = None
        return list(found)

    def check(self, use: Use) -> PatientProvider:
        """Set up a provider to see whether it can be. Raises what `solver` raises."""
        provider = self._registry.check(use.provider, use.environ, self.lookup)
        self.metrics.begin(use.provider)
        return provider

    async def remove(self, record: TxtRecord) -> None:
        """Try once to remove a record, whichever order wrote it, unless another one needs it. Raises DnsFailed."""
        writer = RecordWriter(
            self.records, self.metrics, self.chosen_provider, lambda name: self.choose(record.provider, name, "")[0], {}
        )
        await writer.remove(record, patience=0.0)

    async def is_gone(self, record: TxtRecord) -> bool:
        """Return whether the servers of its zone deny a record, whatever its provider says about it."""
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
            raise self._registry.missing(name)  # owners don't learn which ones others have
        ready = {}
        if name != AUTO and not has_sets(self._credentials, name):
            ready[Choice(name)] = self.provider(name)
        return DnsSolver(self, name, owner, ready)

    def persistent(self, clock: Clock) -> PersistSolver:
        """Return the solver for dns-persist-01."""
        return PersistSolver(lambda: self.lookup, clock)

    def providers(self) -> Iterator[ProviderInfo]:
        """See Registry."""
        return self._registry.providers()

    def choose(self, wanted: str, name: str, owner: str) -> Sequence[Choice]:
        """Choose what writes the record of `name`, where its CNAME records end. Raises DnsFailed."""
        return choose(self._credentials, wanted, name, owner, self.twins)

    def allows(self, credentials: DnsCredentials, owner: str) -> bool:
        """Return whether a set may be used for an owner's certificates."""
        return allowed(credentials, owner, self.twins)

    def provider(self, name: str) -> PatientProvider:
        """Set up a provider with the variables of the environment. Raises what `solver` raises."""
        return self._registry.provider(name, self._environ, self.lookup)

    async def chosen_provider(self, choice: Choice) -> PatientProvider:
        """Set up the chosen provider with its variables. Raises what `solver` raises, and DnsFailed."""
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
    """The Solver port for dns-01."""

    def __init__(self, shared: DnsSolvers, name: str, owner: str, ready: Mapping[Choice, PatientProvider]) -> None:
        self._shared, self._name, self._owner = shared, name, owner
        self._writer = RecordWriter(
            shared.records, shared.metrics, shared.chosen_provider, lambda name: self.choices(name)[0], ready
        )
        self.observer = DnsObserver()
        self.type = CHALLENGE_TYPE  # or its variant for several accounts

    def check_open(self) -> None:
        """Raise DnsFailed if the provider has said that it takes no changes for longer than an order can wait.

        With credentials that depend on the zone, this is known only once an order has been placed.
        """
        patience = trio.current_time() + LONGEST_ORDER / 2
        for one, pace in self._shared.records.paces.items():
            if self._name == (one.credentials or one.provider) and (closed := pace.closed(patience)):
                raise closed

    async def plan(self, challenges: Sequence[Challenge]) -> Sequence[Trace]:
        """Follow CNAME records to where the TXT records belong. Raises DnsFailed.

        The first traces are one for each challenge. The others are for further providers of the same zones.
        """

        async def one(challenge: Challenge) -> list[Trace]:
            name, *others = await self.places(challenge_name(challenge))
            try:
                choices = self.choices(name)
            except DnsFailed:  # no credentials are for its zone
                if not others:
                    raise
                name = others.pop()
                choices = self.choices(name)
            return [
                TxtRecord(
                    choice.provider,
                    name,
                    challenge_value(challenge),
                    credentials=choice.credentials,
                    elsewhere="".join(others) if choice == choices[0] else "",
                    domain=challenge.identifier.base,
                    key_authorization=challenge.key_authorization,
                ).trace()
                for choice in choices
            ]

        planned = await together(one, challenges)
        return [*(traces[0] for traces in planned), *(trace for traces in planned for trace in traces[1:])]

    @asynccontextmanager
    async def presented(self, traces: Sequence[Trace]) -> AsyncIterator[Sequence[Trace]]:
        """Write all records at once, wait until they are visible, and always remove them when the block ends.

        If the provider keeps fewer values of a name, yields the traces of those that have to wait for another turn.

        What a further provider of a zone refuses is no error yet: DNS shows whether its servers matter. Nor is it one
        if a provider says that it has the record already. Raises DnsFailed on entry. The removal takes at most
        REMOVAL_SECONDS, and CLEANUP_SECONDS once it is cancelled.
        """
        records = list(dict.fromkeys(map(record_of, traces)))
        needed = set({(one.name, one.value): one for one in reversed(records)}.values())
        begun: dict[TxtRecord, None] = {}
        refused: dict[str, None] = {}

        async def put(record: TxtRecord) -> TxtRecord | None:
            try:
                written = await self._writer.put(record, begun)
            except DnsFailed as error:
                there = not error.cause and is_there(str(error))  # as an earlier process left it
                if record in needed and not there:
                    raise
                skipped = "an additional DNS provider did not write the TXT record; continuing without it"
                event = "TXT record exists already; using the existing record" if there else skipped
                _log.warning(event, name=record.name, reason=str(error))
                refused[str(error)] = None
                return record if there else None
            self.observer.written(written)
            return written

        async with AsyncExitStack() as lasting:
            lasting.enter_context(self._shared.lookup.streams.lasting())
            writers: dict[Choice, TxtRecord] = {}
            for one in records:
                writers.setdefault(choice_of(one), one)
            for record in writers.values():  # nothing is written unless every secret that it needs can be read
                try:
                    provider = await self._writer.provider_of(record)
                except DnsFailed:
                    if record in needed:
                        raise
                    continue  # `put` tells why
                if isinstance(provider, PluginProvider):
                    await lasting.enter_async_context(provider.lasting())
                    if provider.keeps:
                        self._shared.records.turns.keeps.setdefault(choice_of(record), provider.keeps)
            turn = await lasting.enter_async_context(self._shared.records.turns.taken(records))
            try:
                async with self._naming_missing_domains(turn):
                    written = await together(put, turn, at_once=AT_ONCE)
                    there = [one for one in written if one is not None]
                    visibility = await self._visible(there, refused)
                await self._shared.records.turns.visible(there, visibility)
                shown = {
                    one.place
                    for one, at in zip(turn, written, strict=True)
                    if at and at.place not in visibility.replaced
                }
                yield [one for one in traces if record_of(one).place not in shown]
            finally:
                await self._withdraw(list(begun))  # noqa: ASYNC102 it shields itself

    async def remove(self, traces: Sequence[Trace]) -> None:
        """Remove what an earlier process left behind, except records in use here. Tries all, then raises DnsFailed."""
        failures = await self._writer.remove_all(list(dict.fromkeys(map(record_of, traces))))
        if failures:
            first, said = failures[0], "; ".join(dict.fromkeys(map(str, failures)))
            raise DnsFailed(said, server=first.server, cause=first.cause)

    async def _visible(self, records: Sequence[TxtRecord], refused: Collection[str]) -> Visibility:
        awaited: dict[str, Awaited] = {}
        for record in records:
            timing = (await self._writer.provider_of(record)).timing
            before = awaited.get(record.name, Awaited((), timing))
            slower = max(before.timing, timing, key=lambda one: one.timeout)
            awaited[record.name] = Awaited({*before.values, record.value}, slower)
        began, outcome = trio.current_time(), "failed"
        try:
            visibility = await self._shared.propagation.wait(awaited, self.observer.seen)
            outcome = "ok"
            return visibility
        except DnsFailed as error:
            failure = error
        finally:
            seconds = trio.current_time() - began
            self._shared.metrics.propagation_seconds.labels(self._name, outcome).observe(seconds)
        told = "; ".join([str(failure), *refused, *await self._other_views(records)])
        raise DnsFailed(told, server=failure.server, cause=failure.cause) from failure

    @asynccontextmanager
    async def _naming_missing_domains(self, records: Sequence[TxtRecord]) -> AsyncIterator[None]:
        """Have errors in the block say if the domain of a record does not exist: each provider has other words."""
        failure = None
        try:
            yield
        except DnsFailed as error:
            failure = error
        if failure is None:
            return
        with trio.move_on_after(_EXPLANATION_SECONDS), suppress(DnsFailed):
            for record in records:
                if missing := missing_domain(record.name, await self._shared.lookup.zone_of(record.name)):
                    told = f"the domain {missing} does not exist in DNS, or has expired: {failure}"
                    failure = DnsFailed(told, server=failure.server, cause="zone")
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
        """Return what is known about records in other zones than those in which this host finds their names."""
        found: dict[str, None] = {}
        with trio.move_on_after(_EXPLANATION_SECONDS):
            for record in records:
                with suppress(DnsFailed):
                    provider = await self._writer.provider_of(record)
                    if not isinstance(provider, KnowsItsZones):
                        continue
                    own, zone = await provider.own_zone(record.name), await self._shared.lookup.zone_of(record.name)
                    if own != zone:
                        found[f"the DNS provider wrote the record to its zone {own}: {remedy_for_views(own, zone)}"] = (
                            None
                        )
        return list(found)

    async def _withdraw(self, records: Sequence[TxtRecord]) -> None:
        for record in records:
            self._shared.records.holds.drop(record)
        if not self._shared.leads():
            return  # the new leader has the order, and may need these very records
        async with background() as nursery:
            with trio.move_on_after(REMOVAL_SECONDS, shield=True) as removal:
                nursery.start_soon(_hurry, removal)  # noqa: ASYNC111 an ended scope can still be given a deadline
                await self._writer.remove_all(records)

    async def places(self, name: str) -> Sequence[str]:
        """Return where a TXT record for `name` belongs, as Lookup does, which may ask our own name server."""
        primary: Primary | None = None
        if not self._shared.lookup.rules(name).ask_authoritative:
            with suppress(DnsFailed):
                provider = await self.provider_of(self.choices(name)[0], name)
                primary = provider.alias if isinstance(provider, Rfc2136) else None
        return await self._shared.lookup.places(name, primary)

    def choices(self, name: str) -> Sequence[Choice]:
        """Return what would write the record of `name`, where its CNAME records end. Raises DnsFailed."""
        return self._shared.choose(self._name, name, self._owner)

    async def provider_of(self, choice: Choice, name: str) -> PatientProvider:
        """Return the provider of such a choice. Raises DnsFailed."""
        return await self._writer.provider_of(TxtRecord(choice.provider, name, "", credentials=choice.credentials))


async def _hurry(removal: trio.CancelScope) -> None:
    """Wait to be cancelled, and then leave the removal little time."""
    try:
        await trio.sleep_forever()
    finally:
        removal.deadline = min(removal.deadline, trio.current_time() + CLEANUP_SECONDS)
