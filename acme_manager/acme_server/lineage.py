"""Determines which certificate an ACME client refers to, by serial number (RFC 9773) or by its names.

A client has one certificate for each set of names and key type, which a new order renews. A client is identified by its
account. Some clients, such as containers without a volume, lose the account and register again at each start.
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
_RANDOM = 16  # unique across CAs: public CAs use at least 64 random bits


class Serials:
    """Looks up this node's certificate records by serial number, ARI certificate ID or names."""

    def __init__(self, state: State, read: Callable[[CertificateId], Awaitable[StoredCertificate]]) -> None:
        self.state = state
        self._read = read
        self._index = state.serials

    async def has(self, serial: str) -> bool:
        """Return whether there is a record of a certificate with this serial number (in hex)."""
        return await self._index.get(serial) is not None

    async def find(self, certificate_id: str) -> Certificate | None:
        """Return the record for an ARI certificate ID (RFC 9773), even if the certificate has been renewed since.

        Private CAs may use sequential serial numbers. Then the authority key identifier, which only storage has,
        distinguishes the certificates.
        """
        serial = serial_in(certificate_id)
        authority_key_id = certificate_id.partition(".")[0]
        matches = await self._index.all(serial)
        if len(matches) > 1 or len(serial) < _RANDOM:
            stored = []
            for match in matches:
                with suppress(CertificateNotFound):  # just deleted on another node
                    stored.append(await self._read(match.id))
            matches = [
                candidate.certificate
                for candidate in stored
                if id_of(candidate.cert).partition(".")[0] == authority_key_id
            ]
        return next(reversed(matches), None)

    async def find_exactly(self, certificate_id: str) -> Certificate | None:
        """Like `find_by_ari_id`, but always compare the authority key identifier, unless storage is unavailable."""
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
        """Return the certificates that have any of these names, sorted by the number of matches, highest first."""
        requested_names = {name.value for name in names}
        matches = list[tuple[int, Certificate]]()
        async for certificate in self.state.certificates.each():
            shared_names = requested_names & names_at_once(certificate.domain, certificate.san)
            if shared_names:
                matches.append((len(shared_names), certificate))
        return [certificate for _, certificate in sorted(matches, key=lambda match: -match[0])]


def serial_in(certificate_id: str) -> str:
    """Return the serial number in an ARI certificate ID (RFC 9773) in hex, or an empty string if it is invalid."""
    authority_key_id, _, serial = certificate_id.partition(".")
    with suppress(AcmeProblem):
        if authority_key_id and serial:
            return f"{int.from_bytes(decoded(serial, 'the serial number')):x}"
    return ""


def authority_in(certificate_id: str) -> str:
    """Return the authority key identifier in an ARI certificate ID (RFC 9773), in base64url without padding."""
    return certificate_id.partition(".")[0].rstrip("=")


def has_id(leaf: str, certificate_id: str) -> bool:
    """Return whether a PEM leaf has this ARI certificate ID (RFC 9773). Raises ValueError."""
    leaf_id = id_of(leaf)
    return authority_in(leaf_id) == authority_in(certificate_id) and serial_in(leaf_id) == serial_in(certificate_id)


_UNSAFE = re.compile(r"[^a-z0-9.-]")
_LONGEST = 64  # characters of the domain that a certificate name starts with
_DIGEST = 10  # characters that follow the prefix and a hyphen
# Hosts that are set up in quick succession must not be mistaken for one host that has lost its account.
_HOUR = 3_600_000


class Lineage:
    """Chooses the certificate name for an ACME order: an existing certificate to renew, or a new name."""

    def __init__(self, serials: Serials, accounts: AcmeAccounts, fetches: Fetches, clock: Clock) -> None:
        self.serials = serials
        self.accounts = accounts
        self.fetches = fetches
        self.clock = clock
        # The certificates of ACME clients, by owner and names.
        self._alike = Index(
            serials.state.certificates,
            lambda certificate: (hash(_subject(certificate)),) if certificate.acme_account else (),
        )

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
        """Return the name of the certificate that an order is for. Without `key_type`, the result is provisional.

        `client` is the client program, and `address` the client's IP address.
        """
        requested_names = frozenset(name.value for name in names)
        state = self.serials.state
        order = ClientOrder(account=account.id, names=requested_names, key=key, replaces=serial_in(replaces))
        hash_matches = sorted(await self._alike.all(hash((account.owner, requested_names))), key=attrgetter("key"))
        candidates = [
            certificate
            for certificate in hash_matches
            if certificate.name and _subject(certificate) == (account.owner, requested_names)
        ]
        replaced = await self.serials.find(replaces)
        renewed = continued(order, candidates, replaced, milliseconds(self.clock.now()))
        if renewed is not None and renewed.name:
            return renewed.name
        of_other_accounts = [certificate for certificate in candidates if certificate.acme_account != account.id]
        if len(candidates) == len(of_other_accounts) == 1 and await self._has_lost_account(
            of_other_accounts[0], account, client, address
        ):
            return of_other_accounts[0].name
        prefix = _UNSAFE.sub("-", names[0].base)[:_LONGEST].strip(".-")
        candidate_names = (f"{prefix}-{_digest(account.id, key, number, requested_names)}" for number in count())
        return next(
            name
            for name in candidate_names
            if state.certificates.get(CertificateId(account.owner, name=name).key) is None
        )

    async def _has_lost_account(self, present: Certificate, account: AcmeAccount, client: str, address: str) -> bool:
        """Return whether a new account most likely belongs to the client of the only certificate with these names.

        That is the case if the same program has fetched the certificate from the same address, with the same token.
        """
        if present.issued_at + _HOUR > account.created_at:
            return False
        last_fetch = next(
            (fetch for fetch in self.fetches.of(present.id) if fetch.by.endswith(f" {present.acme_account}")), None
        )
        if last_fetch is None or (last_fetch.address, _bare(last_fetch.program)) != (address, _bare(client)):
            return False
        previous_account = await self.accounts.find(present.acme_account)
        return previous_account is not None and previous_account.token == account.token


def _subject(one: Certificate) -> tuple[str, frozenset[str]]:
    return one.owner, frozenset(names_at_once(one.domain, one.san))


def _digest(account: str, key: str, number: int, names: AbstractSet[str]) -> str:
    parts = [account]
    if key:
        parts.append(key)
    if number:
        parts.append(str(number))
    parts.extend(sorted(names))
    return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:_DIGEST]


def _bare(program: str) -> str:
    return program.partition("/")[0]


_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class Extended:
    """Deletes certificates that their client has silently replaced with more names, as `certbot --expand` does.

    No client renews these certificates, so they would be reported as overdue, and finally as expired. The leader
    deletes their records once their renewal is due. They can still be revoked until they expire.
    """

    services: Services
    state: State

    async def forget(self) -> None:
        """Delete the superseded certificates whose renewal is due. Raises the errors of deleting a certificate."""
        due = dict[tuple[str, str], list[Certificate]]()  # by account and primary domain
        async for certificate in self.state.certificates.each():
            if certificate.acme_account and self._is_due(certificate):
                due.setdefault((certificate.acme_account, certificate.domain), []).append(certificate)
        if not due:
            return
        superseded = list[tuple[Certificate, Certificate]]()
        async for new in self.state.certificates.each():
            if new.acme_account and not new.renewal_count:
                candidate_lists = [due.get((new.acme_account, name), ()) for name in names_at_once(new.domain, new.san)]
                superseded += [(old, new) for old in chain(*candidate_lists) if self._takes_place_of(old, new)]
        for old, new in superseded:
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
        now = self.services.clock.passed()
        validity = life_of(one)
        plan = self.services.plans.readable_plan(one, now)
        return validity is not None and plan is not None and client_due(validity, plan) <= now

    def _takes_place_of(self, old: Certificate, new: Certificate) -> bool:
        """Return whether the hosts of `old` have since fetched `new`, which has more names or the token's new owner.

        A certificate that was renewed before more likely belongs to another site: a client can have both.
        """
        if new.issued_at <= old.issued_at or kind_of(new) != kind_of(old) or _subject(new) == _subject(old):
            return False
        covers_old_names = names_at_once(old.domain, old.san) <= names_at_once(new.domain, new.san)
        return covers_old_names and bool(self._hosts(new)) and set(self._hosts(old)) == set(self._hosts(new))

    def _hosts(self, one: Certificate) -> Sequence[tuple[str, str]]:
        return [(fetch.address, fetch.program.partition("/")[0]) for fetch in self.services.fetches.of(one.id)]
