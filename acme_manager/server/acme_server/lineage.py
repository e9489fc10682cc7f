"""Determines which certificate an ACME client refers to, by serial number (RFC 9773) or by its names.

A client has one certificate for each set of names and key type, which a new order renews. A client is identified by its
account. Some clients, such as containers without a volume, lose the account and register again at each start.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from itertools import chain, count
from operator import attrgetter

import attrs
import structlog
import trio

from acme_manager.common.errors import CertificateNotFound, EditConflict, Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.audit.actions import DELETE_ACTION
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.issued import (
    AcmeClientOrderIdentity,
    find_record_renewed_by_order,
    get_certificate_key_algorithm,
    parse_stored_previous_certificates,
)
from acme_manager.domain.certificates.keys import compute_ari_certificate_id as id_of
from acme_manager.domain.certificates.names import Identifier, collect_certificate_names
from acme_manager.domain.deployments.assumed import compute_expected_order_time
from acme_manager.domain.deployments.downloads import LAPSE_PERIOD
from acme_manager.domain.renewal.plan import compute_acme_client_due_time, get_validity_period
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.acme_server.accounts import AcmeClientAccountStore
from acme_manager.server.acme_server.jws import decode_base64url
from acme_manager.server.acme_server.problems import AcmeProblem
from acme_manager.server.acme_server.records import AcmeAccount
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import LazyCertificateIndex
from acme_manager.server.services.wiring import Services

READ_TIMEOUT_SECONDS = 2.0
_MIN_UNIQUE_SERIAL_DIGITS = 16  # unique across CAs: public CAs use at least 64 random bits


class CertificateSerialIndex:
    """Looks up this node's certificate records by ARI certificate ID or names."""

    def __init__(
        self, state: ClusterState, read_certificate: Callable[[CertificateId], Awaitable[StoredCertificate]]
    ) -> None:
        self.state = state
        self._read_certificate = read_certificate

    async def find_by_ari_id(self, certificate_id: str) -> Certificate | None:
        """Return the record for an ARI certificate ID (RFC 9773), even if the certificate has been renewed since.

        Private CAs may use sequential serial numbers. Then the authority key identifier, which only storage has,
        distinguishes the certificates.
        """
        serial = extract_serial_from_ari_id(certificate_id)
        authority_key_id = certificate_id.partition(".")[0]
        matches = await self.state.serials.look_up(serial).find_records()
        if len(matches) > 1 or len(serial) < _MIN_UNIQUE_SERIAL_DIGITS:
            stored = []
            for match in matches:
                with suppress(CertificateNotFound):  # just deleted on another node
                    stored.append(await self._read_certificate(match.id))
            matches = [
                candidate.certificate
                for candidate in stored
                if id_of(candidate.cert).partition(".")[0] == authority_key_id
            ]
        return next(reversed(matches), None)

    async def find_by_ari_id_strictly(self, certificate_id: str) -> Certificate | None:
        """Like `find_by_ari_id`, but always compare the authority key identifier, unless storage is unavailable."""
        record = await self.find_by_ari_id(certificate_id)
        if record is None:
            return None
        with trio.move_on_after(READ_TIMEOUT_SECONDS), suppress(Unavailable, CertificateNotFound, ValueError):
            stored = await self._read_certificate(record.id)
            leaves = (stored.cert, *(earlier.cert for earlier in parse_stored_previous_certificates(stored)))
            if not any(leaf_matches_ari_id(leaf, certificate_id) for leaf in leaves):
                return None
        return record

    async def find_by_overlapping_names(self, names: Collection[Identifier]) -> list[Certificate]:
        """Return the certificates that have any of these names, sorted by the number of matches, highest first."""
        requested_names = {name.value for name in names}
        matches = list[tuple[int, Certificate]]()
        async for certificate in self.state.certificates.iter_records_cooperatively():
            shared_names = requested_names & collect_certificate_names(certificate.domain, certificate.san)
            if shared_names:
                matches.append((len(shared_names), certificate))
        return [certificate for _, certificate in sorted(matches, key=lambda match: -match[0])]


def extract_serial_from_ari_id(certificate_id: str) -> str:
    """Return the serial number in an ARI certificate ID (RFC 9773) in hex, or an empty string if it is invalid."""
    authority_key_id, _, serial = certificate_id.partition(".")
    with suppress(AcmeProblem):
        if authority_key_id and serial:
            return f"{int.from_bytes(decode_base64url(serial, 'the serial number')):x}"
    return ""


def extract_authority_key_id(certificate_id: str) -> str:
    """Return the authority key identifier in an ARI certificate ID (RFC 9773), in base64url without padding."""
    return certificate_id.partition(".")[0].rstrip("=")


def leaf_matches_ari_id(leaf: str, certificate_id: str) -> bool:
    """Return whether a PEM leaf has this ARI certificate ID (RFC 9773). Raises ValueError."""
    leaf_id = id_of(leaf)
    return extract_authority_key_id(leaf_id) == extract_authority_key_id(certificate_id) and extract_serial_from_ari_id(
        leaf_id
    ) == extract_serial_from_ari_id(certificate_id)


_UNSAFE_NAME_CHARACTERS = re.compile(r"[^a-z0-9.-]")
_MAX_NAME_PREFIX_LENGTH = 64  # characters of the domain that a certificate name starts with
_NAME_DIGEST_LENGTH = 10  # characters that follow the prefix and a hyphen
# Hosts that are set up in quick succession must not be mistaken for one host that has lost its account.
_MIN_REREGISTRATION_GAP_MILLISECONDS = 3_600_000


class CertificateNameResolver:
    """Chooses the certificate name for an ACME order: an existing certificate to renew, or a new name."""

    def __init__(
        self,
        serials: CertificateSerialIndex,
        accounts: AcmeClientAccountStore,
        fetches: CertificateFetchLog,
        clock: Clock,
    ) -> None:
        self.serials = serials
        self.accounts = accounts
        self.fetches = fetches
        self.clock = clock
        # The certificates of ACME clients, by owner and names.
        self._by_owner_and_names = LazyCertificateIndex(
            serials.state.certificates,
            lambda certificate: (hash(_get_owner_and_names(certificate)),) if certificate.acme_account else (),
        )

    async def resolve_certificate_name(
        self,
        account: AcmeAccount,
        names: Sequence[Identifier],
        *,
        key_type: str = "",
        replaces: str,
        client: str,
        address: str,
    ) -> str:
        """Return the name of the certificate that an order is for. Without `key_type`, the result is provisional.

        `client` is the client program, and `address` the client's IP address.
        """
        requested_names = frozenset(name.value for name in names)
        state = self.serials.state
        order = AcmeClientOrderIdentity(
            account=account.id, names=requested_names, key=key_type, replaces=extract_serial_from_ari_id(replaces)
        )
        candidates = await self._list_with_names(account.owner, requested_names)
        replaced = await self.serials.find_by_ari_id(replaces)
        renewed = find_record_renewed_by_order(order, candidates, replaced, to_unix_milliseconds(self.clock.now()))
        if renewed is not None and renewed.name:
            return renewed.name
        of_other_accounts = [certificate for certificate in candidates if certificate.acme_account != account.id]
        if len(candidates) == len(of_other_accounts) == 1 and await self._is_same_client_with_new_account(
            of_other_accounts[0], account, client, address
        ):
            return of_other_accounts[0].name
        prefix = _UNSAFE_NAME_CHARACTERS.sub("-", names[0].base)[:_MAX_NAME_PREFIX_LENGTH].strip(".-")
        candidate_names = (
            f"{prefix}-{_compute_name_suffix(account.id, key_type, number, requested_names)}" for number in count()
        )
        return next(
            name
            for name in candidate_names
            if state.certificates.get(CertificateId(account.owner, name=name).key) is None
        )

    async def list_certificates_of_token(self, account: AcmeAccount, names: Iterable[str]) -> list[Certificate]:
        """Return the certificates with exactly these names, of all accounts that have an account's token."""
        candidates = await self._list_with_names(account.owner, frozenset(names))
        account_ids = self.accounts.get_accounts_of_token(account.token)
        return [certificate for certificate in candidates if certificate.acme_account in account_ids]

    async def _list_with_names(self, owner: str, names: frozenset[str]) -> list[Certificate]:
        hash_matches = sorted(await self._by_owner_and_names.get_all(hash((owner, names))), key=attrgetter("key"))
        return [
            certificate
            for certificate in hash_matches
            if certificate.name and _get_owner_and_names(certificate) == (owner, names)
        ]

    async def _is_same_client_with_new_account(
        self, certificate: Certificate, account: AcmeAccount, client: str, address: str
    ) -> bool:
        """Return whether a new account most likely belongs to the client of the only certificate with these names.

        That is the case if the same program has fetched the certificate from the same address, with the same token.
        """
        if certificate.issued_at + _MIN_REREGISTRATION_GAP_MILLISECONDS > account.created_at:
            return False
        if self._find_last_caller(certificate) != (address, _strip_program_version(client)):
            return False
        previous_account = await self.accounts.find_by_id(certificate.acme_account)
        return previous_account is not None and previous_account.token == account.token

    async def has_client_changed_account(self, certificate: Certificate) -> bool:
        """Return True if the only other certificate with these names is most likely from the same client's new account.

        An account with another token never continues a certificate, so such a client leaves its old certificate behind.
        """
        index_value = hash(_get_owner_and_names(certificate))
        if await self._by_owner_and_names.count(index_value) != 2:
            return False
        caller = self._find_last_caller(certificate)
        earliest_registration = certificate.issued_at + _MIN_REREGISTRATION_GAP_MILLISECONDS
        return caller is not None and any(
            _get_owner_and_names(other) == _get_owner_and_names(certificate)
            and other.acme_account != certificate.acme_account
            and self.accounts.get_creation_time(other.acme_account) >= earliest_registration
            and self._find_last_caller(other) == caller
            for other in self._by_owner_and_names.find_prepared(index_value)
        )

    def _find_last_caller(self, certificate: Certificate) -> tuple[str, str] | None:
        """Return the address and the program with which a certificate's account has last fetched the certificate."""
        for fetch in self.fetches.latest_fetches(certificate.id):
            if fetch.by.endswith(f" {certificate.acme_account}"):
                return fetch.address, _strip_program_version(fetch.program)
        return None


async def record_refused_renewal(
    services: Services, state: ClusterState, account: AcmeAccount, names: Sequence[Identifier], error: str
) -> None:
    """Record a refused order with the due certificates whose names it has, which shows that their client needs them."""
    requested_names = {name.value for name in names}
    accounts = await services.acme_clients.list_accounts([account.id])
    keys = (key for summary in accounts for key in summary.certificates)
    async for certificate in CooperativeIterator(filter(None, map(state.certificates.get, keys))):
        if not collect_certificate_names(certificate.domain, certificate.san) <= requested_names:
            continue
        validity = get_validity_period(certificate)
        if validity is not None and compute_expected_order_time(validity) <= services.clock.now():
            services.activity.attempts.record_refusal(certificate, error)


def _get_owner_and_names(certificate: Certificate) -> tuple[str, frozenset[str]]:
    return certificate.owner, frozenset(collect_certificate_names(certificate.domain, certificate.san))


def _compute_name_suffix(account_id: str, key_type: str, attempt: int, names: AbstractSet[str]) -> str:
    parts = [account_id]
    if key_type:
        parts.append(key_type)
    if attempt:
        parts.append(str(attempt))
    parts.extend(sorted(names))
    return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:_NAME_DIGEST_LENGTH]


def _strip_program_version(program: str) -> str:
    return program.partition("/")[0]


_log = structlog.get_logger(__name__)


@attrs.frozen(eq=False, repr=False)
class SupersededCertificateCleaner:
    """Deletes certificates that their client has dropped, or replaced with more names as `certbot --expand` does.

    No client renews these certificates, so they would be reported as expired forever. The leader deletes a replaced
    certificate once its renewal is due. Such a certificate can still be revoked until it expires.
    """

    services: Services
    state: ClusterState

    async def delete_superseded_certificates(self) -> None:
        """Delete the superseded certificates whose renewal is due. Raises the errors of deleting a certificate."""
        due = dict[tuple[str, str], list[Certificate]]()  # by account and primary domain
        async for certificate in self.state.certificates.iter_records_cooperatively():
            if certificate.acme_account and self._is_renewal_due(certificate):
                due.setdefault((certificate.acme_account, certificate.domain), []).append(certificate)
        if not due:
            return
        superseded = list[tuple[Certificate, Certificate]]()
        async for new in self.state.certificates.iter_records_cooperatively():
            if new.acme_account and not new.renewal_count:
                candidate_lists = [
                    due.get((new.acme_account, name), ()) for name in collect_certificate_names(new.domain, new.san)
                ]
                superseded += [(old, new) for old in chain(*candidate_lists) if self._is_superseded_by(old, new)]
        for old, new in superseded:
            with (
                suppress(CertificateNotFound, EditConflict),
                record_system_change(self.services.audit, DELETE_ACTION, old, f"superseded by {new.key}"),
            ):
                await self.services.certificates.deletion.delete(old.id, revoke=False, versions=(old.version,))
                _log.info(
                    "certificate deleted from this server (not revoked), because its ACME client has replaced it with "
                    "another certificate ('key' names the deleted certificate, 'now' its replacement). "
                    "No action is needed",
                    key=old.key,
                    now=new.key,
                )

    async def delete_lapsed_certificates(self) -> None:
        """Delete the long-expired certificates that working clients have dropped. Raises the errors of deleting."""
        now = self.services.clock.certainly_passed_time()
        catalogue = self.services.monitoring.catalogue.certificates
        async for certificate in self.state.certificates.iter_records_cooperatively():
            validity = get_validity_period(certificate) if certificate.renewer is Renewer.CLIENT else None
            if validity is None or now < validity.end + LAPSE_PERIOD:
                continue
            if catalogue.evaluate_condition_at(certificate, now).may_be_unused:
                detail = "expired, and no longer renewed by its ACME client"
                with (
                    suppress(CertificateNotFound, EditConflict),
                    record_system_change(self.services.audit, DELETE_ACTION, certificate, detail),
                ):
                    deletion = self.services.certificates.deletion
                    await deletion.delete(certificate.id, revoke=False, versions=(certificate.version,))

    def _is_renewal_due(self, certificate: Certificate) -> bool:
        now = self.services.clock.certainly_passed_time()
        validity = get_validity_period(certificate)
        plan = self.services.renewal.plans.plan_renewal_or_none(certificate, now)
        return validity is not None and plan is not None and compute_acme_client_due_time(validity, plan) <= now

    def _is_superseded_by(self, old: Certificate, new: Certificate) -> bool:
        """Return whether the hosts of `old` have since fetched `new`, which has more names or the token's new owner.

        A certificate that was renewed before more likely belongs to another site: a client can have both.
        """
        if (
            new.issued_at <= old.issued_at
            or get_certificate_key_algorithm(new) != get_certificate_key_algorithm(old)
            or _get_owner_and_names(new) == _get_owner_and_names(old)
        ):
            return False
        covers_old_names = collect_certificate_names(old.domain, old.san) <= collect_certificate_names(
            new.domain, new.san
        )
        return (
            covers_old_names
            and bool(self._list_fetching_hosts(new))
            and set(self._list_fetching_hosts(old)) == set(self._list_fetching_hosts(new))
        )

    def _list_fetching_hosts(self, certificate: Certificate) -> Sequence[tuple[str, str]]:
        return [
            (fetch.address, fetch.program.partition("/")[0])
            for fetch in self.services.activity.fetches.latest_fetches(certificate.id)
        ]
