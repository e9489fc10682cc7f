"""Selects the named set of DNS credentials (`dns_credentials`) that writes a record, and reads its variables."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

import msgspec
import trio

from acme_manager.config.model import AUTO, Config, DnsCredentials, SecretSource
from acme_manager.dns.challenge import split_method, within
from acme_manager.domain.confusables import did_you_mean_domain
from acme_manager.domain.patterns import outside
from acme_manager.errors import DnsFailed, Unavailable
from acme_manager.ports.storage import Storage
from acme_manager.util.cache import ExpiringCache
from acme_manager.util.files import read_value

_MEMORY = 5.0  # one Vault read serves all records of concurrent orders
_MEMORIES = 256


class Choice(msgspec.Struct, frozen=True):
    """A provider and the name of its set of credentials. Without a name, the provider uses the environment."""

    provider: str
    credentials: str = ""


Twins = Callable[[str], Iterable[str]]
"""Returns the other owners whose names could be confused with an owner's name."""


def nobody(_owner: str) -> Iterable[str]:
    """Return no owners. This is the default ConfusableOwnerFinder."""
    return ()


def allowed(credentials: DnsCredentials, owner: str, twins: Twins = nobody) -> bool:
    """Return whether a set of credentials may be used for an owner's certificates.

    Case is ignored, but no owner gets the credentials of a confusable owner: if `eve` and `Eve` both exist, the pattern
    `eve` matches only the first.
    """
    if not credentials.owners or _named(owner, credentials):
        return True
    return not outside([owner], credentials.owners) and not any(_named(other, credentials) for other in twins(owner))


def _named(owner: str, credentials: DnsCredentials) -> bool:
    return any(fnmatchcase(owner, pattern) for pattern in credentials.owners)


def choose(
    sets: Mapping[str, DnsCredentials], wanted: str, name: str, owner: str, twins: Twins = nobody
) -> Sequence[Choice]:
    """Select the providers and credentials that write the record at `name`, the end of a CNAME chain.

    The result is the set that `dns_challenge` names, or the provider's set for the longest zone that contains the name.
    Of two sets for the same zone, a set for specific owners takes precedence. Otherwise both write, in alphabetical
    order: the zone may be served by two providers that share no data. If no set matches, a provider uses the
    environment.

    Raises DnsFailed if a named set is not for the name's zone, or if `auto` finds no set.
    """
    named_set = sets.get(wanted)
    if named_set is not None:
        if named_set.zones and not any(within(name, zone) for zone in named_set.zones):
            zones = ", ".join(named_set.zones)
            raise DnsFailed(
                f"DNS credentials '{wanted}' are limited to {zones}, which does not include {name}; choose another "
                f"dns_challenge, or add the zone to dns_credentials.{wanted}.zones",
                cause="zone",
            )
        return [Choice(named_set.provider, wanted)]
    ranks = {
        credentials.name: (-len(zone), not credentials.owners)
        for credentials in sets.values()
        if wanted in {AUTO, credentials.provider} and allowed(credentials, owner, twins)
        for zone in sorted(credentials.zones, key=len)
        if within(name, zone)
    }
    if ranks:
        best_rank = min(ranks.values())
        return [
            Choice(sets[set_name].provider, set_name) for set_name, rank in sorted(ranks.items()) if rank == best_rank
        ]
    if wanted == AUTO:
        usable_zones = [
            zone for credentials in sets.values() if allowed(credentials, owner, twins) for zone in credentials.zones
        ]
        message = (
            f"no DNS credentials are configured for the zone of {name}: add the zone to dns_credentials in config.yml"
        )
        raise DnsFailed(message + did_you_mean_domain([name], usable_zones), cause="zone")
    return [Choice(wanted)]


class Secrets:
    """Reads the variables of a set of credentials on every use, so that a changed secret applies without a restart.

    `storage` resolves `vault:` references, and is None if there is no connection to Vault.
    """

    def __init__(self, storage: Storage | None = None) -> None:
        self.storage = storage
        self._read = ExpiringCache[Mapping[str, object]](_MEMORY, _MEMORIES)

    async def variables(self, credentials: DnsCredentials) -> Mapping[str, str]:
        """Return all variables for the provider. Raises DnsFailed, which names the set, the variable and its source."""
        from_vault = {}
        if credentials.vault:
            error_prefix = f"DNS credentials '{credentials.name}': vault:{credentials.vault}"
            for name, value in (await self._secret(credentials.vault, error_prefix)).items():
                from_vault[name] = _text(value, f"{error_prefix}#{name}")
        from_references = {
            name: await self.value(source, f"DNS credentials '{credentials.name}': {name} from {source}")
            for name, source in credentials.env_from.items()
        }
        return {**from_vault, **credentials.env, **from_references}

    async def value(self, source: SecretSource, where: str) -> str:
        """Return a value from a file or from a field of a Vault secret. Raises DnsFailed."""
        if not source.field:
            return await trio.to_thread.run_sync(_content, source, where)
        secret = await self._secret(source.path, where)
        if source.field not in secret:
            raise DnsFailed(
                f"{where}: the secret has no such field; add the field in Vault, or correct its name in config.yml",
                cause="credentials",
            )
        return _text(secret[source.field], where)

    async def _secret(self, path: str, where: str) -> Mapping[str, object]:
        cached = self._read.get(path)
        if cached is not None:
            return cached
        if self.storage is None:
            raise DnsFailed(
                f"{where}: there is no connection to Vault yet; wait until the server has finished starting, "
                "then try again",
                cause="unavailable",
            )
        try:
            secret = (await self.storage.get(path)).value
        except Unavailable as error:
            raise DnsFailed(f"{where}: {error}", cause="unavailable") from error
        if secret is None:
            raise DnsFailed(
                f"{where}: the secret does not exist; create it in Vault, or correct its path in config.yml",
                cause="credentials",
            )
        self._read.put(path, secret)
        return secret


def _content(source: SecretSource, where: str) -> str:
    try:
        return read_value(source.path)
    except ValueError as error:
        raise DnsFailed(f"{where}: {error}", cause="credentials") from error


def _text(value: object, where: str) -> str:
    if isinstance(value, str):
        return value
    if isinstance(value, int) and not isinstance(value, bool):
        return str(value)
    raise DnsFailed(f"{where}: the value must be a string; correct the secret in Vault", cause="credentials")


class Use(msgspec.Struct, frozen=True):
    """A reference to a provider in the configuration: its key path, and the variables that the provider gets."""

    path: tuple[str, str, str]
    provider: str
    environ: Mapping[str, str]
    complete: bool = True  # False if further variables are read from files or Vault on use


def uses_of(config: Config) -> Iterator[Use]:
    """Yield the providers that issuers use, and those of all sets of credentials."""
    credential_sets = config.dns_credentials
    for issuer in config.issuers.values():
        name = provider_in(issuer.dns_challenge, credential_sets)
        if name:
            yield Use(("issuer", issuer.name, "dns_challenge"), name, config.environ)
    for credentials in credential_sets.values():
        has_all_variables = not (credentials.env_from or credentials.vault)
        yield Use(
            ("dns_credentials", credentials.name, "provider"), credentials.provider, credentials.env, has_all_variables
        )


def provider_in(dns_challenge: str, credentials: Mapping[str, DnsCredentials]) -> str:
    """Return the provider that a `dns_challenge` sets up with the environment; empty if it chooses credentials."""
    _, name = split_method(dns_challenge)
    return "" if name == AUTO or has_sets(credentials, name) else name


def has_sets(credentials: Mapping[str, DnsCredentials], name: str) -> bool:
    """Return whether a name refers to a set of credentials, or to a provider that has sets for specific zones."""
    return name in credentials or any(
        credential_set.provider == name and credential_set.zones for credential_set in credentials.values()
    )
