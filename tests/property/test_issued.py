"""Careless ACME clients: certificates in use are tracked, labelled correctly, and never revoked by a guess.

Hosts share accounts, order the same names twice, discard certificates after a dry run, lose responses, add and split
names, send a correct, wrong or no `replaces`, and revoke their certificates.
"""

from __future__ import annotations

import random
from datetime import UTC, datetime

import attrs
import msgspec
import pytest
import trustme
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate, CertificateId, StoredCertificate
from acme_manager.domain.certificates.issued import (
    MAX_PREVIOUS_CERTIFICATES_BYTES,
    AcmeClientOrderIdentity,
    IssuedCertificate,
    attach_previous_certificates,
    find_previous_serials_in_use,
    find_record_renewed_by_order,
    get_metadata_for_serial,
    iter_previous_certificates,
    list_current_and_previous_serials,
    parse_stored_previous_certificates,
)
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.times import format_go_time, to_unix_milliseconds

DAY = 86_400_000
NAMES = (frozenset({"www"}), frozenset({"www", "shop"}), frozenset({"shop"}))


@attrs.define(kw_only=True)
class Host:
    account: str
    names: frozenset[str]
    key: str
    sends_replaces: bool  # whether its client sends `replaces`
    serves: str = ""
    claimed_serials: set[str] = attrs.field(factory=set)  # serials sent as `replaces`, even if the response was lost


@attrs.define
class Server:
    """Records as the server writes them, by key."""

    records: dict[str, StoredCertificate] = attrs.field(factory=dict)
    revoked: set[str] = attrs.field(factory=set)
    issued: dict[str, IssuedCertificate] = attrs.field(factory=dict)  # by the CA, by serial
    index: dict[str, str] = attrs.field(factory=dict)  # keys of records, by serial

    def find(self, serial: str) -> Certificate | None:
        record = self.records.get(self.index.get(serial, ""))
        return (
            record.certificate
            if record is not None and serial in list_current_and_previous_serials(record.certificate)
            else None
        )

    def order(self, host: Host, replaces: str, now: int) -> str:
        order_identity = AcmeClientOrderIdentity(
            account=host.account, names=host.names, key=host.key, replaces=replaces
        )
        certificates = [stored_record.certificate for stored_record in self.records.values()]
        same = [
            certificate
            for certificate in certificates
            if collect_certificate_names(certificate.domain, certificate.san) == host.names
        ]
        renewed_record = find_record_renewed_by_order(order_identity, same, self.find(replaces), now)
        name, serial = renewed_record.name if renewed_record else f"n{len(self.issued)}", f"{len(self.issued) + 1:x}"
        new = Certificate(
            name=name,
            domain=min(host.names),
            san=",".join(host.names - {min(host.names)}),
            serial=serial,
            encryption=f"{host.key}-256",
            acme_account=host.account,
            acme_replaces=replaces,
            issued_at=now,
            expires=format_go_time(datetime.fromtimestamp((now + 90 * DAY) / 1000, UTC)),
        )
        before = self.records.get(name)
        others = [*parse_stored_previous_certificates(before), self.issued[before.certificate.serial]] if before else []
        valid = [
            candidate for candidate in others if candidate.expires_at > now and candidate.serial not in self.revoked
        ]
        self.records[name], left = attach_previous_certificates(StoredCertificate(certificate=new), valid)
        assert not left
        self.index[serial] = name
        self.issued[serial] = IssuedCertificate(
            serial=serial,
            issuer="ca",
            issued_at=now,
            expires_at=now + 90 * DAY,
            acme_account=host.account,
            acme_replaces=replaces,
            version=1,
            cert="",
        )
        return serial

    def must_renew(self, serial: str, began: int) -> bool:
        """Return True if ARI requests a renewal: after a revocation, or for a bulk operation."""
        existing = self.find(serial)
        return serial in self.revoked or (
            existing is not None and get_metadata_for_serial(existing, serial).issued_at < began
        )


@attrs.define
class Harness:
    """Some hosts, and an operation that replaces everything after 100 days, and revokes what it may."""

    chance: random.Random
    server: Server = attrs.field(factory=Server)
    hosts: list[Host] = attrs.field(factory=list)
    leaked: set[str] = attrs.field(factory=set)
    bulk: set[str] = attrs.field(factory=set)  # what the operation has revoked
    began: int = 0
    max_serials: int = 0  # certificates in one record

    def happens(self, chance: float) -> bool:
        return self.chance.random() < chance

    def renew(self, host: Host, now: int, *, arrives: bool = True, replaces: str | None = None) -> None:
        claimed_serial = (host.serves if host.sends_replaces else "") if replaces is None else replaces
        host.claimed_serials.add(claimed_serial)
        new = self.server.order(host, claimed_serial, now)
        host.serves = new if arrives else host.serves

    def act(self, host: Host, now: int) -> None:
        """Simulate one day of a host, on which it usually does nothing."""
        served = self.server.issued.get(host.serves)
        strangers = [
            other_host.serves
            for other_host in self.hosts
            if other_host.account == host.account and not other_host.names & host.names
        ]
        if served is None or served.expires_at - now < 30 * DAY or self.server.must_renew(host.serves, self.began):
            wrong_serial = self.chance.choice(strangers) if strangers and self.happens(0.1) else None
            self.renew(host, now, arrives=self.happens(0.95), replaces=wrong_serial)  # otherwise again tomorrow
        elif self.happens(0.01):
            self.renew(host, now, arrives=False, replaces="")  # a dry run
        elif self.happens(0.01):
            host.names = self.chance.choice(NAMES)  # adds or drops a name
            self.renew(host, now)
        elif host.sends_replaces and len(host.names) > 1 and len(self.hosts) < 8 and self.happens(0.01):  # splits it
            host.names = NAMES[0]
            self.hosts.append(attrs.evolve(host, names=NAMES[2], claimed_serials=set()))
            self.renew(self.hosts[-1], now)
            self.renew(host, now)
        elif now < 190 * DAY and self.happens(0.005):  # its key has leaked: it revokes what it serves
            self.leaked.add(host.serves)
            self.server.revoked.add(host.serves)

    def revoke_replaced(self) -> None:
        for record in self.server.records.values():
            self.max_serials = max(self.max_serials, len(list_current_and_previous_serials(record.certificate)))
            previous_serials = {
                previous.serial
                for previous in iter_previous_certificates(record.certificate)
                if previous.replaced and previous.issued_at < self.began
            }
            self.bulk |= previous_serials - self.server.revoked
            self.server.revoked |= previous_serials

    def check(self, host: Host) -> None:
        if host.serves in self.server.revoked:
            assert host.serves in self.leaked | host.claimed_serials, "revoked in use, by mistake"
            return
        its = self.server.find(host.serves)
        assert its, "renewal information would be missing"
        displayed = collect_certificate_names(its.domain, its.san), its.encryption, its.acme_account
        assert displayed == (host.names, f"{host.key}-256", host.account), "the inventory shows something else"


def live(chance: random.Random) -> Harness:
    """Live through some months."""
    harness = Harness(chance)
    for _ in range(4):
        account, names, key = chance.choice("ab"), chance.choice(NAMES), chance.choice(["RSA", "ECDSA"])
        harness.hosts.append(Host(account=account, names=names, key=key, sends_replaces=chance.random() < 0.6))
    for day in range(200):
        harness.began = 100 * DAY if day >= 100 else 0
        for host in tuple(harness.hosts):
            harness.act(host, day * DAY)
        harness.revoke_replaced()
        for host in harness.hosts:
            if host.serves:
                harness.check(host)
    late = [host for host in harness.hosts if harness.server.issued[host.serves].issued_at < harness.began]
    assert not late, "the replacement has not reached everybody"
    return harness


@pytest.mark.parametrize("seed", range(5))
def test_certificate_in_use_is_never_revoked_by_guess_unknown_or_mislabelled(seed: int) -> None:
    chance = random.Random(seed)
    lives = [live(chance) for _ in range(6)]
    assert sum(len(life.bulk) for life in lives) > 5
    assert max(life.max_serials for life in lives) > 2


def test_record_keeps_only_dates_of_superseded_certificate() -> None:
    record = Certificate(
        name="n",
        serial="b2",
        others="a1:1000:2000,b1:1:soon,c1:soon:1,d1",
        fingerprint="f",
        renewal_date="x",
        revoked_at=7,
    )
    only = Certificate(name="n", serial="a1", issued_at=1000, expires="1970-01-01 00:00:02 +0000 UTC")
    assert get_metadata_for_serial(record, "a1") == only
    assert get_metadata_for_serial(record, "b2") is record
    assert (list_current_and_previous_serials(record), list_current_and_previous_serials(Certificate())) == (
        ["b2", "a1"],
        [],
    )


def test_only_what_a_client_may_still_have_is_in_use_and_only_its_own_record_goes_on() -> None:
    assert find_previous_serials_in_use(Certificate(others="a1:1:2,b1:1:9:replaced,c1:1:9"), 5) == {"c1"}
    record = Certificate(domain="a.example", serial="a1", acme_account="7", encryption="ECDSA-256")
    order = AcmeClientOrderIdentity(account="7", names={"a.example"}, replaces="a1")
    assert (
        find_record_renewed_by_order(order, [], record, 0)
        is find_record_renewed_by_order(replace(order, key="ECDSA"), [record], None, 0)
        is record
    )
    for other in (replace(order, account="8"), replace(order, key="RSA", replaces="")):
        assert find_record_renewed_by_order(other, [record], record, 0) is None


def test_replaced_certificate_is_described_as_when_it_was_current() -> None:
    ca = trustme.CA()
    leaf, chain = (
        pem.bytes().decode() for pem in (ca.issue_cert("a.example", "b.example").cert_chain_pems[0], ca.cert_pem)
    )
    facts = parse_leaf_certificate(leaf)
    for id, domain, san in (
        (CertificateId("eve", name="web"), "a.example", "b.example"),
        (CertificateId("eve", "le", "b.example"), "b.example", "a.example"),
    ):
        was = Certificate(
            owner="eve",
            name=id.name,
            issuer=id.issuer or "zero",
            domain=domain,
            san=san,
            expires=format_go_time(facts.not_after),
            fingerprint="f",
            serial=facts.serial,
            issued_at=7,
            issued_by="zero",
            acme_account="1",
            acme_replaces="a1",
        )
        stored = StoredCertificate(certificate=was, cert=leaf)
        issued = IssuedCertificate.from_stored_certificate(attrs.evolve(stored, cert=leaf + chain), 3)
        assert (issued.version, issued.to_stored_certificate(id)) == (3, stored)
        undated = attrs.evolve(stored, certificate=replace(was, issued_at=0))
        assert IssuedCertificate.from_stored_certificate(undated, 3).issued_at == to_unix_milliseconds(facts.not_before)


def test_a_client_that_orders_each_hour_does_not_fill_its_record() -> None:
    issued = IssuedCertificate(serial="a", issuer="ca", issued_at=0, expires_at=DAY, version=1, cert="x" * 1600)
    many = [replace(issued, serial=f"{number:x}", issued_at=number) for number in range(100)]
    record, left = attach_previous_certificates(StoredCertificate(certificate=Certificate(serial="f00")), many)
    assert [*reversed(left), *reversed(parse_stored_previous_certificates(record))] == many
    assert 20 < len(parse_stored_previous_certificates(record)) < 60
    assert list_current_and_previous_serials(record.certificate)[:2] == ["f00", "63"]
    full = replace(
        issued, cert="x" * (MAX_PREVIOUS_CERTIFICATES_BYTES - len(msgspec.json.encode([replace(issued, cert="")])))
    )
    assert not attach_previous_certificates(record, [full])[1]
    assert attach_previous_certificates(record, [replace(full, cert=f"{full.cert}x")])[1]
