"""Selects the named set of DNS credentials (`dns_credentials`) that writes a record, and reads its variables."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import msgspec
import trio
from cachetools import TTLCache

from acme_manager.common.config.model import AUTO, Config, DnsCredentials, SecretSource
from acme_manager.common.errors import DnsCredentialsMissing, DnsFailed, Unavailable
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.files import read_single_value_file
from acme_manager.domain.access.patterns import list_unmatched_names
from acme_manager.domain.certificates.confusables import format_did_you_mean_domain
from acme_manager.server.dns.challenge import is_within_zone, split_challenge_type_and_provider

_SECRET_CACHE_TTL_SECONDS = 5.0  # one Vault read serves all records of concurrent orders
_MAX_CACHED_SECRETS = 256


class DnsProviderBinding(msgspec.Struct, frozen=True):
    """A provider and the name of its set of credentials. Without a name, the provider uses the environment."""

    provider: str
    credentials: str = ""


ConfusableOwnerFinder = Callable[[str], Iterable[str]]
"""Returns the other owners whose names could be confused with an owner's name."""


def find_no_confusable_owners(_owner: str) -> Iterable[str]:
    """Return no owners. This is the default ConfusableOwnerFinder."""
    return ()


def can_owner_use_credentials(
    credentials: DnsCredentials, owner: str, find_confusable_owners: ConfusableOwnerFinder = find_no_confusable_owners
) -> bool:
    """Return whether a set of credentials may be used for an owner's certificates.

    Case is ignored, but no owner gets the credentials of a confusable owner: if `eve` and `Eve` both exist, the pattern
    `eve` matches only the first.
    """
    if not credentials.owners or _matches_owner_case_sensitively(owner, credentials):
        return True
    return not list_unmatched_names([owner], credentials.owners) and not any(
        _matches_owner_case_sensitively(other, credentials) for other in find_confusable_owners(owner)
    )


def is_reserved_for_owner(credentials: DnsCredentials, owner: str) -> bool:
    """Return whether a set of credentials lists an owner by name, and not only through a wildcard."""
    return owner.lower() in map(str.lower, credentials.owners)


def _matches_owner_case_sensitively(owner: str, credentials: DnsCredentials) -> bool:
    return any(fnmatchcase(owner, pattern) for pattern in credentials.owners)


def select_provider_bindings(
    credential_sets: Mapping[str, DnsCredentials],
    dns_challenge: str,
    name: str,
    owner: str,
    find_confusable_owners: ConfusableOwnerFinder = find_no_confusable_owners,
) -> Sequence[DnsProviderBinding]:
    """Select the providers and credentials that write the record at `name`, the end of a CNAME chain.

    The result is the set that `dns_challenge` names, or the provider's set for the longest zone that contains the name.
    Of two sets for the same zone, a set for specific owners takes precedence. Otherwise both write, in alphabetical
    order: the zone may be served by two providers that share no data. If no set matches, a provider uses the
    environment.

    Raises DnsCredentialsMissing if a named set is not for the name's zone, or if `auto` finds no set.
    """
    named_set = credential_sets.get(dns_challenge)
    if named_set is not None:
        if named_set.zones and not any(is_within_zone(name, zone) for zone in named_set.zones):
            reason = describe_missing_credentials(credential_sets, dns_challenge, name, owner)
            raise DnsCredentialsMissing(
                f"{reason}; choose another dns_challenge, or edit their zones {describe_where_to_edit(named_set)}"
            )
        return [DnsProviderBinding(named_set.provider, dns_challenge)]
    ranks = {
        credentials.name: (-len(zone), not credentials.owners)
        for credentials in credential_sets.values()
        if dns_challenge in {AUTO, credentials.provider}
        and can_owner_use_credentials(credentials, owner, find_confusable_owners)
        for zone in sorted(credentials.zones, key=len)
        if is_within_zone(name, zone)
    }
    if ranks:
        best_rank = min(ranks.values())
        return [
            DnsProviderBinding(credential_sets[set_name].provider, set_name)
            for set_name, rank in sorted(ranks.items())
            if rank == best_rank
        ]
    if dns_challenge == AUTO:
        usable_zones = [
            zone
            for credentials in credential_sets.values()
            if can_owner_use_credentials(credentials, owner, find_confusable_owners)
            for zone in credentials.zones
        ]
        reason = describe_missing_credentials(credential_sets, dns_challenge, name, owner)
        message = (
            f"{reason}: add or edit credentials on the DNS providers page "
            "(`acme-manager dns create NAME --provider PROVIDER --zone DOMAIN`)"
        )
        domain = name.removeprefix("_acme-challenge.")  # suggest what to type, instead of the record's name
        raise DnsCredentialsMissing(message + format_did_you_mean_domain([domain], usable_zones))
    return [DnsProviderBinding(dns_challenge)]


def describe_where_to_edit(credentials: DnsCredentials) -> str:
    """Return the end of an instruction to change a set of credentials."""
    return "on the DNS providers page (`acme-manager dns update NAME`)" if credentials.is_stored else "in config.yml"


def describe_missing_credentials(
    credential_sets: Mapping[str, DnsCredentials], dns_challenge: str, name: str, owner: str
) -> str:
    """Return why no credentials were selected for the record at `name`. Other owners are not named."""
    if dns_challenge in credential_sets:
        zones = ", ".join(credential_sets[dns_challenge].zones)
        return f"DNS credentials '{dns_challenge}' are limited to {zones}, which does not include {name}"
    candidates = (entry for entry in credential_sets.values() if dns_challenge in {AUTO, entry.provider})
    if any(is_within_zone(name, zone) for entry in candidates for zone in entry.zones):
        return f"the DNS credentials for the zone of {name} are reserved for owners other than '{owner}'"
    return f"no DNS credentials are configured for the zone of {name}"


class DnsCredentialsReader:
    """Reads the variables of a set of credentials on every use, so that a changed secret applies without a restart.

    `storage` resolves `vault:` references, and is None if there is no connection to Vault.
    """

    def __init__(self, storage: Storage | None = None) -> None:
        self.storage = storage
        self._cache = TTLCache[str, Mapping[str, object]](
            _MAX_CACHED_SECRETS, _SECRET_CACHE_TTL_SECONDS, trio.current_time
        )

    async def read_variables(self, credentials: DnsCredentials) -> Mapping[str, str]:
        """Return all variables for the provider. Raises DnsFailed, which names the set, the variable and its source."""
        from_vault = {}
        if credentials.vault:
            error_prefix = f"DNS credentials '{credentials.name}': vault:{credentials.vault}"
            for name, value in (await self._read_vault_secret(credentials.vault, error_prefix)).items():
                from_vault[name] = _coerce_secret_to_string(value, f"{error_prefix}#{name}")
        from_references = {
            name: await self.read_secret_value(source, f"DNS credentials '{credentials.name}': {name} from {source}")
            for name, source in credentials.env_from.items()
        }
        return {**from_vault, **credentials.env, **from_references}

    async def read_secret_value(self, source: SecretSource, error_prefix: str) -> str:
        """Return a value from a file or from a field of a Vault secret. Raises DnsFailed."""
        if not source.field:
            return await trio.to_thread.run_sync(_read_secret_file, source, error_prefix)
        secret = await self._read_vault_secret(source.path, error_prefix)
        if source.field not in secret:
            raise DnsFailed(
                f"{error_prefix}: the secret has no such field; add the field in Vault, or correct its name in "
                "config.yml",
                cause="credentials",
            )
        return _coerce_secret_to_string(secret[source.field], error_prefix)

    async def _read_vault_secret(self, path: str, error_prefix: str) -> Mapping[str, object]:
        cached = self._cache.get(path)
        if cached is not None:
            return cached
        if self.storage is None:
            raise DnsFailed(
                f"{error_prefix}: there is no connection to Vault yet; wait until the server has finished starting, "
                "then try again",
                cause="unavailable",
            )
        try:
            secret = (await self.storage.get(path)).value
        except Unavailable as error:
            raise DnsFailed(f"{error_prefix}: {error}", cause="unavailable") from error
        if secret is None:
            raise DnsFailed(
                f"{error_prefix}: the secret does not exist; create it in Vault, or correct its path in config.yml",
                cause="credentials",
            )
        self._cache[path] = secret
        return secret


def _read_secret_file(source: SecretSource, error_prefix: str) -> str:
    try:
        return read_single_value_file(source.path)
    except ValueError as error:
        raise DnsFailed(f"{error_prefix}: {error}", cause="credentials") from error


def _coerce_secret_to_string(value: object, error_prefix: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, int) and not isinstance(value, bool):
        return str(value)
    raise DnsFailed(f"{error_prefix}: the value must be a string; correct the secret in Vault", cause="credentials")


class DnsProviderReference(msgspec.Struct, frozen=True):
    """A reference to a provider in the configuration: its key path, and the variables that the provider gets."""

    path: tuple[str, str, str]
    provider: str
    environ: Mapping[str, str]
    has_all_variables: bool = True  # False if further variables are read from files or Vault on use


def iter_provider_references(config: Config) -> Iterator[DnsProviderReference]:
    """Yield the providers that issuers use, and those of all sets of credentials."""
    credential_sets = config.dns_credentials
    for issuer in config.issuers.values():
        name = get_environment_provider_name(issuer.dns_challenge, credential_sets)
        if name:
            yield DnsProviderReference(("issuer", issuer.name, "dns_challenge"), name, config.environ)
    for credentials in credential_sets.values():
        has_all_variables = not (credentials.env_from or credentials.vault)
        yield DnsProviderReference(
            ("dns_credentials", credentials.name, "provider"), credentials.provider, credentials.env, has_all_variables
        )


def get_environment_provider_name(dns_challenge: str, credentials: Mapping[str, DnsCredentials]) -> str:
    """Return the provider that a `dns_challenge` sets up with the environment; empty if it chooses credentials."""
    _, name = split_challenge_type_and_provider(dns_challenge)
    return "" if name == AUTO or has_credential_sets(credentials, name) else name


def has_credential_sets(credentials: Mapping[str, DnsCredentials], name: str) -> bool:
    """Return whether a name refers to a set of credentials, or to a provider that has sets for specific zones."""
    return name in credentials or any(
        credential_set.provider == name and credential_set.zones for credential_set in credentials.values()
    )
