"""The rules of the version check, and how long each flaw holds a candidate back."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from msgspec.structs import replace

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.certificates.names import parse_san
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.domain.versions.check import check_version
from acme_manager.domain.versions.model import TRUST_FLAWS, Candidate, CurrentVersion, FlawKind
from acme_manager.server.services.issuers.ca_identity import parse_ca_id
from tests.fakes.hierarchy import make_ca, to_pem

NOW = datetime(2026, 6, 1, tzinfo=UTC)
DAY = timedelta(days=1)
END = NOW + 30 * DAY
NAME = "a.example.com"
ROOT = make_ca("Root")
SIGNER = make_ca("Signer", ROOT)
PUBLIC = parse_ca_id("acme-v02.api.letsencrypt.org", "ca")
STAGING = parse_ca_id("acme-staging-v02.api.letsencrypt.org", "ca")
PRIVATE = parse_ca_id("vault:pki/servers", "ca")
CROSS_SIGNED = to_pem(make_ca("Root", make_ca("Old root"), key=ROOT.key).certificate)
NOT_A_CA = make_ca("Leaf", ROOT, extensions=[x509.BasicConstraints(ca=False, path_length=None)])
SERVER_ONLY = [x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.SERVER_AUTH])]
CLIENT_ONLY = [x509.ExtendedKeyUsage([x509.ExtendedKeyUsageOID.CLIENT_AUTH])]


def chain_of(*other_names, signer=SIGNER, **options):
    return to_pem(signer.issue(NAME, *other_names, **options), signer.certificate)


SHORTER = SIGNER.issue(NAME, end=END - DAY)
LONGER = SIGNER.issue(NAME, end=END + 9 * DAY)
CURRENT = CurrentVersion(
    certificate=Certificate(
        expires=format_go_time(END),
        others=",".join(
            f"{leaf.serial_number:x}:1:{to_unix_milliseconds(leaf.not_valid_after_utc)}" for leaf in (SHORTER, LONGER)
        ),
    ),
    chain=chain_of(end=END),
    ca=PUBLIC,
)
GOOD = Candidate(names=parse_san(NAME), ca=PUBLIC, chain=chain_of())

# Whether the candidate is refused: a month before the expiry, six days before, and without a version that works.
ALWAYS = (True, True, True)
WHILE_WORKING = (True, True, False)
UNTIL_DEADLINE = (True, False, False)
FLAWED = {
    "compromised key": ({"is_key_compromised": True}, "compromised_key", ALWAYS),
    "revoked": ({"is_revoked": True}, "revoked", ALWAYS),
    "unreadable": ({"chain": "nonsense"}, "unreadable", ALWAYS),
    "other key": ({"public_key": b"other"}, "wrong_key", ALWAYS),
    "missing name": ({"names": parse_san("b.example.com")}, "missing_name", ALWAYS),
    "added name": ({"ca": PRIVATE, "chain": chain_of("admin")}, "unrequested_identity", ALWAYS),
    "address as DNS name": (
        {
            "ca": PRIVATE,
            "names": parse_san(f"{NAME},192.0.2.8"),
            "chain": chain_of("192.0.2.8", x509.DNSName("192.0.2.8")),
        },
        "unrequested_identity",
        ALWAYS,
    ),
    "same version": ({"chain": CURRENT.chain}, "earlier_version", ALWAYS),
    "earlier version": ({"chain": to_pem(SHORTER, SIGNER.certificate)}, "earlier_version", ALWAYS),
    "longer earlier version": ({"chain": to_pem(LONGER, SIGNER.certificate)}, "earlier_version", UNTIL_DEADLINE),
    "expired import": ({"ca": None, "chain": chain_of(end=NOW - DAY)}, "invalid_chain", WHILE_WORKING),
    "early": ({"chain": chain_of(start=END + DAY)}, "not_yet_valid", WHILE_WORKING),
    "expired CA": ({"chain": chain_of(signer=make_ca("Old", ROOT, end=NOW - DAY))}, "invalid_chain", WHILE_WORKING),
    "no path to the root": (
        {"chain": chain_of(signer=make_ca("Lower", SIGNER)), "trust": TrustStore([ROOT.certificate])},
        "invalid_chain",
        WHILE_WORKING,
    ),
    "no intermediate": ({"chain": to_pem(SIGNER.issue(NAME))}, "incomplete_chain", WHILE_WORKING),
    "wrong intermediate": (
        {"chain": to_pem(SIGNER.issue(NAME), make_ca("Signer", ROOT).certificate)},
        "incomplete_chain",
        WHILE_WORKING,
    ),
    "precertificate": ({"chain": chain_of(extensions=[x509.PrecertPoison()])}, "invalid_chain", WHILE_WORKING),
    "signer is not a CA": ({"chain": chain_of(signer=NOT_A_CA)}, "invalid_chain", WHILE_WORKING),
    "only for clients": ({"chain": chain_of(extensions=CLIENT_ONLY)}, "not_for_servers", UNTIL_DEADLINE),
    "unknown signer": ({"chain": to_pem(ROOT.issue(NAME))}, "incomplete_chain", UNTIL_DEADLINE),
    "name in use": ({"names": parse_san("b.example.com"), "chain": None}, "name_in_use", UNTIL_DEADLINE),
    "staging": ({"ca": STAGING}, "less_trusted", WHILE_WORKING),
    "private CA": ({"ca": PRIVATE, "chain": None}, "less_trusted", UNTIL_DEADLINE),
    "other CA": ({"ca": parse_ca_id("ca.test#1", "ca")}, "other_ca", UNTIL_DEADLINE),
}


@pytest.mark.exhaustive
@pytest.mark.parametrize("case", FLAWED)
def test_flaw_holds_a_candidate_only_while_the_current_version_is_better(case):
    fields, kind, expected = FLAWED[case]
    candidate = replace(GOOD, **fields)

    def is_refused(now=NOW, current=CURRENT, accepted=()):
        return kind in {flaw.kind for flaw in check_version(current, candidate, [NAME], now, accepted).blocking}

    assert (is_refused(), is_refused(END - 6 * DAY), is_refused(END)) == expected
    assert is_refused(current=replace(CURRENT, is_withdrawn=True)) == expected[-1]
    assert is_refused(current=None) == (expected[-1] and kind != "earlier_version")
    assert is_refused(accepted=set(FlawKind) - {kind})
    is_final = kind in {"compromised_key", "revoked", "unreadable", "wrong_key", "unrequested_identity"}
    assert is_refused(accepted=set(FlawKind)) == is_final


HARMLESS = {
    "added name": ({}, {"chain": chain_of("www.example.com")}),
    "shorter and backdated": ({}, {"chain": chain_of(start=NOW - 9000 * DAY, end=NOW + 8 * DAY)}),
    "six days": ({}, {"chain": chain_of(start=NOW, end=NOW + 6 * DAY)}),
    "one hour": ({}, {"chain": chain_of(start=NOW - DAY / 24, end=NOW + DAY / 24)}),
    "only for servers": ({}, {"chain": chain_of(extensions=SERVER_ONLY)}),
    "cross-signed root is now trusted": ({"chain": chain_of() + CROSS_SIGNED}, {"reaches_trusted_root": True}),
    "cross-signed root stays": ({"chain": chain_of() + CROSS_SIGNED}, {"chain": chain_of() + CROSS_SIGNED}),
    "root above the intermediate is dropped": ({"chain": chain_of() + to_pem(ROOT.certificate)}, {}),
    "new root": ({}, {"chain": chain_of(signer=make_ca("Next", make_ca("Next root")))}),
    "other public CA": ({}, {"ca": parse_ca_id("acme.zerossl.com", "ca")}),
    "from staging": ({"ca": STAGING}, {}),
    "role with more purposes": ({"ca": PRIVATE}, {"ca": parse_ca_id("vault:pki/workloads", "ca")}),
    "signed by a trusted root": ({}, {"chain": to_pem(ROOT.issue(NAME)), "reaches_trusted_root": True}),
    "root is no longer sent": ({"chain": chain_of(signer=ROOT)}, {"chain": to_pem(ROOT.issue(NAME))}),
    "root was never sent": ({"chain": to_pem(ROOT.issue(NAME))}, {"chain": to_pem(ROOT.issue(NAME))}),
}


@pytest.mark.parametrize("case", HARMLESS)
def test_harmless_change_passes(case):
    current_fields, fields = HARMLESS[case]
    assert not check_version(replace(CURRENT, **current_fields), replace(GOOD, **fields), [NAME], NOW).blocking


def test_chain_that_is_cut_short_is_held_until_the_deadline():
    current = replace(CURRENT, chain=CURRENT.chain + CROSS_SIGNED)
    assert "'CN=Root' is missing" in check_version(current, GOOD, (), NOW).blocking[0].reason
    assert not check_version(current, GOOD, (), END - DAY).blocking


@pytest.mark.parametrize("dates", [{"end": NOW - DAY}, {"start": NOW + DAY}])
def test_cross_signed_root_counts_only_while_it_is_valid(dates):
    current = replace(CURRENT, chain=CURRENT.chain + CROSS_SIGNED)
    invalid = make_ca("Root", make_ca("Old root"), key=ROOT.key, **dates)
    candidate = replace(GOOD, chain=chain_of() + to_pem(invalid.certificate))
    assert "'CN=Root' is missing or invalid" in check_version(current, candidate, (), NOW).blocking[0].reason
    assert not check_version(current, replace(candidate, reaches_trusted_root=True), (), NOW).flaws


@pytest.mark.parametrize(("end", "is_refused"), [(END - DAY, True), (END + DAY, False)])
def test_expired_answer_replaces_an_expired_version_only_if_the_answer_ends_later(end, is_refused):
    verdict = check_version(CURRENT, replace(GOOD, chain=chain_of(end=end)), (), END + 2 * DAY)
    assert bool(verdict.blocking) == is_refused


def test_client_certificate_never_replaces_a_working_server_certificate():
    current = replace(CURRENT, chain=chain_of(extensions=SERVER_ONLY))
    candidate = replace(GOOD, chain=chain_of(extensions=CLIENT_ONLY))
    assert check_version(current, candidate, (), END - DAY, TRUST_FLAWS).blocking


@pytest.mark.parametrize(("age", "time_left"), [(timedelta(), timedelta(seconds=20)), (90 * DAY, DAY / 24)])
def test_candidate_that_is_about_to_expire_is_held_while_the_current_version_lasts_far_longer(age, time_left):
    def list_blocking(now):
        candidate = replace(GOOD, chain=chain_of(start=now - age, end=now + time_left))
        return [flaw.kind for flaw in check_version(CURRENT, candidate, (), now).blocking]

    assert list_blocking(NOW) == list_blocking(END - DAY) == [FlawKind.EXPIRES_SOON]
    assert not list_blocking(END - 2 * time_left)


def test_name_outside_name_constraints_passes_only_if_it_is_already_unusable():
    constrained = make_ca("Narrow", ROOT, extensions=[x509.NameConstraints([x509.DNSName("example.com")], None)])
    candidate = replace(GOOD, chain=chain_of("example.org", signer=constrained))

    def check_after(chain):
        return check_version(replace(CURRENT, chain=chain), candidate, (), NOW)

    assert check_after(chain_of("example.org", signer=constrained)).tolerated
    assert check_after(chain_of("example.org")).blocking
    assert "nameConstraints do not permit example.org" in check_after(chain_of(signer=constrained)).blocking[0].reason
