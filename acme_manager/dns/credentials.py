"""Named sets of variables for DNS providers (`dns_credentials`): which set writes a record, and what it contains."""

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

_MEMORY = 5.0  # seconds; one read from Vault serves all records of an order, and of concurrent orders
_MEMORIES = 256


class Choice(msgspec.Struct, frozen=True):
    """What writes a record: a provider, with the variables of a set or, without one, those of the environment."""

    provider: str
    credentials: str = ""


Twins = Callable[[str], Iterable[str]]
"""Returns the other owners that people could take for an owner."""


def nobody(_owner: str) -> Iterable[str]:
    """Return no twins."""
    return ()


def allowed(credentials: DnsCredentials, owner: str, twins: Twins = nobody) -> bool:
    """Return whether a set may be used for an owner's certificates.

    Case is ignored, but nobody gets the credentials of a twin: if `eve` and `Eve` both exist, `eve` means the first.
    """
    if not credentials.owners or _named(owner, credentials):
        return True
    return not outside([owner], credentials.owners) and not any(_named(twin, credentials) for twin in twins(owner))


def _named(owner: str, credentials: DnsCredentials) -> bool:
    return any(fnmatchcase(owner, pattern) for pattern in credentials.owners)


def choose(
    sets: Mapping[str, DnsCredentials], wanted: str, name: str, owner: str, twins: Twins = nobody
) -> Sequence[Choice]:
    """Choose what writes the record of `name`, where its CNAME records end; `wanted` is a `dns_challenge`.

    This is the set that `wanted` names, or the provider's set for the longest zone that contains the name. Of two sets
    for the same zone, one for certain owners takes precedence; otherwise both write, the first by name first: the zone
    may be served by two providers that share no data. If no set matches, a provider uses the environment. Raises
    DnsFailed if a named set is not for that zone, or `auto` finds none.
    """
    named = sets.get(wanted)
    if named is not None:
        if named.zones and not any(within(name, zone) for zone in named.zones):
            zones = ", ".join(named.zones)
            raise DnsFailed(
                f"DNS credentials '{wanted}' are limited to {zones}, which does not include {name}; choose another "
                f"dns_challenge, or add the zone to dns_credentials.{wanted}.zones",
                cause="zone",
            )
        return [Choice(named.provider, wanted)]
    fitting = {
        one.name: (-len(zone), not one.owners)
        for one in sets.values()
        if wanted in {AUTO, one.provider} and allowed(one, owner, twins)
        for zone in sorted(one.zones, key=len)
        if within(name, zone)
    }
    if fitting:
        best = min(fitting.values())
        return [Choice(sets[one].provider, one) for one, rank in sorted(fitting.items()) if rank == best]
    if wanted == AUTO:
        usable = [zone for one in sets.values() if allowed(one, owner, twins) for zone in one.zones]
        told = (
            f"no DNS credentials are configured for the zone of {name}: add the zone to dns_credentials in config.yml"
        )
        raise DnsFailed(told + did_you_mean_domain([name], usable), cause="zone")
    return [Choice(wanted)]


class Secrets:
    """Reads a set's variables whenever it is used, so that a changed secret applies without a restart.

    `storage` is where `vault:` references are read; None if there is no connection to Vault.
    """

    def __init__(self, storage: Storage | None = None) -> None:
        self.storage = storage
        self._read = ExpiringCache[Mapping[str, object]](_MEMORY, _MEMORIES)

    async def variables(self, credentials: DnsCredentials) -> Mapping[str, str]:
        """Return all variables for the provider. Raises DnsFailed naming the set, variable and place that fail."""
        whole = {}
        if credentials.vault:
            where = f"DNS credentials '{credentials.name}': vault:{credentials.vault}"
            for name, value in (await self._secret(credentials.vault, where)).items():
                whole[name] = _text(value, f"{where}#{name}")
        apart = {
            name: await self.value(source, f"DNS credentials '{credentials.name}': {name} from {source}")
            for name, source in credentials.env_from.items()
        }
        return {**whole, **credentials.env, **apart}

    async def value(self, source: SecretSource, where: str) -> str:
        """Return a value that is stored elsewhere; `where` begins errors. Raises DnsFailed."""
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
        known = self._read.get(path)
        if known is not None:
            return known
        if self.storage is None:
            raise DnsFailed(
                f"{where}: there is no connection to Vault yet; wait until the server has finished starting, "
                "then try again",
                cause="unavailable",
            )
        try:
            found = (await self.storage.get(path)).value
        except Unavailable as error:
            raise DnsFailed(f"{where}: {error}", cause="unavailable") from error
        if found is None:
            raise DnsFailed(
                f"{where}: the secret does not exist; create it in Vault, or correct its path in config.yml",
                cause="credentials",
            )
        self._read.put(path, found)
        return found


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
    """A provider that the configuration names: the path to the name, and the variables that the provider gets."""

    path: tuple[str, str, str]
    provider: str
    environ: Mapping[str, str]
    complete: bool = True  # whether these are all; others are stored elsewhere, and read when they are used


def uses_of(config: Config) -> Iterator[Use]:
    """Yield the providers that issuers use, and those of all sets of credentials."""
    sets = config.dns_credentials
    for issuer in config.issuers.values():
        if name := provider_in(issuer.dns_challenge, sets):
            yield Use(("issuer", issuer.name, "dns_challenge"), name, config.environ)
    for one in sets.values():
        complete = not (one.env_from or one.vault)
        yield Use(("dns_credentials", one.name, "provider"), one.provider, one.env, complete)


def provider_in(dns_challenge: str, credentials: Mapping[str, DnsCredentials]) -> str:
    """Return the provider that a `dns_challenge` sets up with the environment; empty if it chooses credentials."""
    _, name = split_method(dns_challenge)
    return "" if name == AUTO or has_sets(credentials, name) else name


def has_sets(credentials: Mapping[str, DnsCredentials], name: str) -> bool:
    """Return whether a name is that of a set, or of a provider for which a set may be chosen."""
    return name in credentials or any(one.provider == name and one.zones for one in credentials.values())
