"""Which certificate an ACME client means: clients name them by serial number (RFC 9773), or by their names.

A client has one for the same names and kind of key, which an order renews. It is known by its account. Some lose that,
such as containers without a volume, and register anew at each start.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Awaitable, Callable, Collection, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import chain, count
from operator import attrgetter

import attrs
import structlog
import trio

from acme_manager.acme_server.accounts import AcmeAccounts
from acme_manager.acme_server.jws import decoded
from acme_manager.acme_server.problems import AcmeProblem
from acme_manager.acme_server.records import AcmeAccount
from acme_manager.domain.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.issued import ClientOrder, continued, kind_of, others_in
from acme_manager.domain.keys import certificate_id as id_of
from acme_manager.domain.names import Identifier, names_at_once
from acme_manager.domain.renewal_plan import client_due, life_of
from acme_manager.domain.times import milliseconds
from acme_manager.errors import CertificateNotFound, Outdated, Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.services.activity.fetches import Fetches
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Index
from acme_manager.services.wiring import Services

READ_TIMEOUT_SECONDS = 2.0
_RANDOM = 16  # digits of a serial number that no two CAs give: public ones have 64 random bits at least


class Serials:
    """This node's certificates, as ACME clients ask for them."""

    def __init__(self, state: State, read: Callable[[CertificateId], Awaitable[StoredCertificate]]) -> None:
        self.state, self._read = state, read
        self._index = state.serials

    async def has(self, serial: str) -> bool:
        """Return whether there is a record of a certificate with that serial number, in hex."""
        return await self._index.get(serial) is not None

    async def find(self, certificate_id: str) -> Certificate | None:
        """Return the record of the certificate with an identifier as in RFC 9773, whatever has replaced it there.

        Private CAs may count theirs: then the issuer's key tells them apart, which only storage knows.
        """
        serial, issuer = serial_in(certificate_id), certificate_id.partition(".")[0]
        found = await self._index.all(serial)
        if len(found) > 1 or len(serial) < _RANDOM:
            stored = []
            for one in found:
                with suppress(CertificateNotFound):  # deleted a moment ago, at another node
                    stored.append(await self._read(one.id))
            found = [one.certificate for one in stored if id_of(one.cert).partition(".")[0] == issuer]
        return next(reversed(found), None)

    async def find_exactly(self, certificate_id: str) -> Certificate | None:
        """Like `find`, but always compare the authority key identifier too, unless storage is unavailable."""
        record = await self.find(certificate_id)
        if record is None:
            return None
        with trio.move_on_after(READ_TIMEOUT_SECONDS), suppress(Unavailable, CertificateNotFound, ValueError):
            stored = await self._read(record.id)
            leaves = (stored.cert, *(earlier.cert for earlier in others_in(stored)))
            if not any(has_id(leaf, certificate_id) for leaf in leaves):
                return None
        return record

    async def sharing(self, names: Collection[Identifier]) -> list[Certificate]:
        """Return the certificates that have one of these names, those with the most of them first."""
        wanted, found = {one.value for one in names}, list[tuple[int, Certificate]]()
        async for one in self.state.certificates.each():
            if shared := wanted & names_at_once(one.domain, one.san):
                found.append((len(shared), one))
        return [one for _, one in sorted(found, key=lambda it: -it[0])]


def serial_in(certificate_id: str) -> str:
    """Return the serial number in an identifier as in RFC 9773, in hex; empty if it can't be read."""
    issuer, _, serial = certificate_id.partition(".")
    with suppress(AcmeProblem):
        if issuer and serial:
            return f"{int.from_bytes(decoded(serial, 'the serial number')):x}"
    return ""


def authority_in(certificate_id: str) -> str:
    """Return the authority key identifier in an identifier as in RFC 9773, in base64url without padding."""
    return certificate_id.partition(".")[0].rstrip("=")


def has_id(leaf: str, certificate_id: str) -> bool:
    """Return whether a PEM leaf has an identifier as in RFC 9773. Raises ValueError."""
    own = id_of(leaf)
    return authority_in(own) == authority_in(certificate_id) and serial_in(own) == serial_in(certificate_id)


_UNSAFE = re.compile(r"[^a-z0-9.-]")
_LONGEST = 64  # characters of a name in that of a certificate
_DIGEST = 10  # characters after that, and a hyphen
_HOUR = 3_600_000  # milliseconds: hosts that are set up one after the other are not one that has lost its account


class Lineage:
    """Finds the names of certificates."""

    def __init__(self, serials: Serials, accounts: AcmeAccounts, fetches: Fetches, clock: Clock) -> None:
        self.serials, self.accounts, self.fetches, self.clock = serials, accounts, fetches, clock
        # Certificates of ACME clients by owner and names
        self._alike = Index(serials.state.certificates, lambda it: (hash(_subject(it)),) if it.acme_account else ())

    async def name(
        self,
        account: AcmeAccount,
        names: Sequence[Identifier],
        *,
        key: str = "",
        replaces: str,
        client: str,
        address: str,
    ) -> str:
        """Return the name of the certificate that an order is for, as far as that is known without its `key`.

        `client` is the program, `address` where it runs.
        """
        wanted, state = frozenset(one.value for one in names), self.serials.state
        order = ClientOrder(account=account.id, names=wanted, key=key, replaces=serial_in(replaces))
        near = sorted(await self._alike.all(hash((account.owner, wanted))), key=attrgetter("key"))
        alike = [one for one in near if one.name and _subject(one) == (account.owner, wanted)]
        replaced = await self.serials.find(replaces)
        found = continued(order, alike, replaced, milliseconds(self.clock.now()))
        if found is not None and found.name:
            return found.name
        others = [one for one in alike if one.acme_account != account.id]
        if len(alike) == len(others) == 1 and await self._has_lost_account(others[0], account, client, address):
            return others[0].name
        start = _UNSAFE.sub("-", names[0].base)[:_LONGEST].strip(".-")
        free = (f"{start}-{_digest(account.id, key, number, wanted)}" for number in count())
        return next(one for one in free if state.certificates.get(CertificateId(account.owner, name=one).key) is None)

    async def _has_lost_account(self, present: Certificate, account: AcmeAccount, client: str, address: str) -> bool:
        """Return whether a new account is most likely of the client that has the only certificate for the same names.

        That is so if the same program at the same address has fetched it, with the same token.
        """
        if present.issued_at + _HOUR > account.created_at:
            return False
        last = next((one for one in self.fetches.of(present.id) if one.by.endswith(f" {present.acme_account}")), None)
        if last is None or (last.address, _bare(last.program)) != (address, _bare(client)):
            return False
        before = await self.accounts.find(present.acme_account)
        return before is not None and before.token == account.token


def _subject(one: Certificate) -> tuple[str, frozenset[str]]:
    return one.owner, frozenset(names_at_once(one.domain, one.san))


def _digest(account: str, key: str, number: int, names: AbstractSet[str]) -> str:
    of = [account, *([key] if key else []), *([str(number)] if number else []), *sorted(names)]
    return hashlib.sha256(" ".join(of).encode()).hexdigest()[:_DIGEST]


def _bare(program: str) -> str:
    return program.partition("/")[0]


_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class Extended:
    """Certificates whose client has got one with more names instead, without saying so, as `certbot --expand` does.

    Nobody renews them, so they would be reported as late, and as expired in the end. The leader removes their records
    once they should have been renewed. Until they expire, they can be revoked.
    """

    services: Services
    state: State

    async def forget(self) -> None:
        """Do one run. Raises what Removal.delete raises."""
        due = dict[tuple[str, str], list[Certificate]]()  # by account and main name
        async for one in self.state.certificates.each():
            if one.acme_account and self._is_due(one):
                due.setdefault((one.acme_account, one.domain), []).append(one)
        if not due:
            return
        gone = list[tuple[Certificate, Certificate]]()
        async for new in self.state.certificates.each():
            if new.acme_account and not new.renewal_count:
                alike = [due.get((new.acme_account, name), ()) for name in names_at_once(new.domain, new.san)]
                gone += [(old, new) for old in chain(*alike) if self._takes_place_of(old, new)]
        for old, new in gone:
            with suppress(CertificateNotFound, Outdated):
                await self.services.removal.delete(old.id, revoke=False, versions=(old.version,))
                _log.info(
                    "certificate deleted from this server (not revoked), because its ACME client has replaced it with "
                    "another certificate ('key' names the deleted certificate, 'now' its replacement). "
                    "No action is needed",
                    key=old.key,
                    now=new.key,
                )

    def _is_due(self, one: Certificate) -> bool:
        now, life = self.services.clock.passed(), life_of(one)
        plan = self.services.plans.readable_plan(one, now)
        return life is not None and plan is not None and client_due(life, plan) <= now

    def _takes_place_of(self, old: Certificate, new: Certificate) -> bool:
        """Return whether a host has fetched a new certificate since, with more names, or of its token's new owner.

        One that was renewed before is more likely another site's: a client can have both.
        """
        if new.issued_at <= old.issued_at or kind_of(new) != kind_of(old) or _subject(new) == _subject(old):
            return False
        covered = names_at_once(old.domain, old.san) <= names_at_once(new.domain, new.san)
        return covered and bool(self._hosts(new)) and set(self._hosts(old)) == set(self._hosts(new))

    def _hosts(self, one: Certificate) -> Sequence[tuple[str, str]]:
        return [(it.address, it.program.partition("/")[0]) for it in self.services.fetches.of(one.id)]
