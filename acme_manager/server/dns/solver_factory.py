"""Holds the DNS settings and credentials of a node, and creates providers and solvers from them."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress

import attrs
import structlog
import trio
from cachetools import TTLCache
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.config.dns_provider_forms import FIXED_VARIABLES
from acme_manager.common.config.model import AUTO, Config, DnsConfig, DnsCredentials
from acme_manager.common.errors import (
    ConfigInvalid,
    DnsCredentialsReserved,
    DnsFailed,
    InputRejected,
    ValidationError,
)
from acme_manager.common.ports.clock import Clock
from acme_manager.domain.certificates.names import Identifier
from acme_manager.server.dns.challenge import (
    TxtRecord,
    build_txt_record_name,
    is_within_zone,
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
)
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.persist import DnsPersistSolver
from acme_manager.server.dns.plugin import PluginDnsProvider
from acme_manager.server.dns.propagation import (
    DnsPropagationChecker,
    RecordVisibility,
)
from acme_manager.server.dns.providers import (
    DnsProviderInfo,
    DnsProviderWithTiming,
)
from acme_manager.server.dns.record_state import SharedTxtRecordState
from acme_manager.server.dns.registry import BUILT_IN_REGISTRY, DnsProviderRegistry
from acme_manager.server.dns.solver import Dns01Solver
from acme_manager.server.dns.sources.base import get_http_plugin_variables
from acme_manager.server.dns.writer import (
    TxtRecordWriter,
)

_log = structlog.get_logger(__name__)

_FORMER_CREDENTIALS_TTL_SECONDS = 86400.0
_MAX_FORMER_CREDENTIAL_NAMES = 1024
_MAX_FORMER_VERSIONS_PER_NAME = 3
_DELEGATION_LOOKUP_TIMEOUT_SECONDS = 5.0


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
        self._former_credentials = TTLCache[str, Sequence[DnsCredentials]](
            _MAX_FORMER_CREDENTIAL_NAMES, _FORMER_CREDENTIALS_TTL_SECONDS, trio.current_time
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
                self._former_credentials[name] = versions[:_MAX_FORMER_VERSIONS_PER_NAME]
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
                "page (`acme-manager dns create NAME --provider PROVIDER --zone DOMAIN`), or choose another "
                "dns_challenge",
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
