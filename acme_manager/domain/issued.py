"""What exists: the certificates that CAs have issued, as facts that never change, whatever people want by now. Pure.

A certificate exists until it has expired or its CA has revoked it, however often it has been renewed since. So the
record of the current one has all others that exist because of it, and the shared map their serial numbers and dates
(`Certificate.others`), by which every node finds them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet

import attrs
import msgspec
from msgspec.structs import replace

from acme_manager.domain.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.keys import describe, split_chain
from acme_manager.domain.names import names_at_once
from acme_manager.domain.sizes import KIB
from acme_manager.domain.times import format_time, from_milliseconds, milliseconds

ROOM = 64 * KIB
"""The most that the others may take of a record: a client that orders each hour would fill it."""


class IssuedCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A certificate that exists, with what its revocation needs. Times are Unix milliseconds."""

    serial: str
    issuer: str  # the one that issued it
    fingerprint: str = ""
    issued_at: int
    expires_at: int
    acme_account: str = ""  # as in Certificate, like the next one
    acme_replaces: str = ""
    version: int  # of its record, which has its private key, if it is still there
    cert: str  # without its chain

    @classmethod
    def of(cls, stored: StoredCertificate, version: int) -> IssuedCertificate:
        """Return the certificate that a version of a record is about. Raises ValueError if it has none."""
        one = stored.certificate
        facts = describe(stored.cert)
        return cls(
            serial=facts.serial,
            issuer=one.actual_issuer,
            fingerprint=one.fingerprint,
            issued_at=one.issued_at or milliseconds(facts.not_before),
            expires_at=milliseconds(facts.not_after),
            acme_account=one.acme_account,
            acme_replaces=one.acme_replaces,
            version=version,
            cert=split_chain(stored.cert)[0],
        )

    def as_stored(self, id: CertificateId) -> StoredCertificate:
        """Return it as the record with that identity had it when it was the current one."""
        names = [one.value for one in describe(self.cert).names]
        domain = id.domain or names[0]
        certificate = Certificate(
            owner=id.owner,
            name=id.name,
            issuer=id.issuer or self.issuer,
            domain=domain,
            san=",".join(one for one in names if one != domain),
            expires=_text(self.expires_at),
            fingerprint=self.fingerprint,
            serial=self.serial,
            issued_at=self.issued_at,
            issued_by=self.issuer,
            acme_account=self.acme_account,
            acme_replaces=self.acme_replaces,
        )
        return StoredCertificate(certificate=certificate, cert=self.cert)


def others_in(stored: StoredCertificate) -> Sequence[IssuedCertificate]:
    """Return the others that a record has. Raises ValueError if somebody has edited them by hand."""
    return msgspec.json.decode(stored.issued, type=tuple[IssuedCertificate, ...]) if stored.issued else ()


def with_others(
    stored: StoredCertificate, others: Iterable[IssuedCertificate]
) -> tuple[StoredCertificate, Sequence[IssuedCertificate]]:
    """Return a record with these others, the latest first, and those for which it has no room."""
    others = sorted(others, key=lambda it: -it.issued_at)
    replaced = {stored.certificate.acme_replaces, *(one.acme_replaces for one in others)}
    kept = list[IssuedCertificate]()
    left = list[IssuedCertificate]()
    size = 0
    for one in others:
        size += len(msgspec.json.encode(one)) + 1
        (kept if size < ROOM else left).append(one)
    known = ",".join(
        f"{one.serial}:{one.issued_at}:{one.expires_at}{':replaced' if one.serial in replaced else ''}" for one in kept
    )
    certificate = replace(stored.certificate, others=known)
    return attrs.evolve(stored, certificate=certificate, issued=msgspec.json.encode(kept).decode()), left


class Other(msgspec.Struct, frozen=True, gc=False):
    """What every node knows about a certificate that is not its record's current one. Times are Unix milliseconds."""

    serial: str
    issued_at: int
    expires_at: int
    replaced: bool  # its ACME client has said so


def others_of(certificate: Certificate) -> Iterator[Other]:
    """Yield the others that a record has. What was edited by hand, and can't be read, is left out."""
    for one in filter(None, certificate.others.split(",")):
        serial, issued, expires, *more = [*one.split(":"), "", ""]
        if issued.isdecimal() and expires.isdecimal():
            yield Other(serial, int(issued), int(expires), replaced="replaced" in more)


def others_in_use(certificate: Certificate, now: int) -> AbstractSet[str]:
    """Return the serial numbers of the others that a client may have: valid, and not said to be replaced."""
    return {one.serial for one in others_of(certificate) if one.expires_at > now and not one.replaced}


def serials_of(certificate: Certificate) -> Sequence[str]:
    """Return the serial numbers of all that exists because of a record, the current one first, without zeros before."""
    found = (certificate.serial.lower().lstrip("0"), *(one.serial for one in others_of(certificate)))
    return [one for one in found if one]


def with_serial(certificate: Certificate, serial: str) -> Certificate:
    """Return what a record says about one of its certificates: of others than the current one, only their dates."""
    for one in others_of(certificate):
        if one.serial == serial:
            return replace(
                certificate,
                serial=serial,
                issued_at=one.issued_at,
                expires=_text(one.expires_at),
                renewal_date="",
                fingerprint="",
                leaf_sha256="",
                revoked_at=0,
                others="",
            )
    return certificate


class ClientOrder(msgspec.Struct, frozen=True, kw_only=True):
    """What tells which record an ACME client's order goes on with."""

    account: str
    names: AbstractSet[str]
    key: str = ""  # `ECDSA` or `RSA`: people have one of each side by side; empty as long as there is no CSR
    replaces: str = ""  # the serial number of what the client replaces by it, if it says so


def continued(
    order: ClientOrder, same_names: Iterable[Certificate], replaced: Certificate | None, now: int
) -> Certificate | None:
    """Return the record that an order goes on with; None: it gets one of its own. Two are better than a wrong one.

    `replaced` is the record that has what the order replaces. With other names, or another kind of key, the order only
    goes on with that if nobody else uses it. Clients often name a wrong one, and refusing that makes renewals fail.
    """
    for one in same_names:
        if one.acme_account == order.account and order.key in {"", kind_of(one)}:
            return one
    if replaced is None or replaced.acme_account != order.account:
        return None
    alone = others_in_use(replaced, now) | {replaced.serial.lower().lstrip("0")} == {order.replaces}
    return replaced if alone and order.names & names_at_once(replaced.domain, replaced.san) else None


def kind_of(certificate: Certificate) -> str:
    """Return what kind of key a certificate has, whatever its size."""
    return certificate.encryption.partition("-")[0]


def _text(at: int) -> str:
    return format_time(from_milliseconds(at))
