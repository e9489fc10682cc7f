"""Validation as a TLS client performs it. OpenSSL is the reference."""

from __future__ import annotations

import random
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from OpenSSL import crypto

from acme_manager.domain.certificates.client_validation import DefectKind, TrustStore, validate_as_client
from acme_manager.domain.certificates.names import parse_san
from tests.fakes.hierarchy import make_ca

NOW = datetime(2026, 6, 1, tzinfo=UTC)
DAY = timedelta(days=1)
NAME = "www.example.com"
ROOT = make_ca("Root")
ISSUING = make_ca("Issuing", ROOT)
TRUST = TrustStore([ROOT.certificate])
ONLY_CRL_SIGN = x509.KeyUsage(*(position == 6 for position in range(9)))
CA_DEFECTS = [
    ({"end": NOW - DAY}, DefectKind.CA_EXPIRED),
    ({"start": NOW + DAY}, DefectKind.NOT_YET_VALID),
    ({"extensions": [x509.BasicConstraints(ca=False, path_length=None)]}, DefectKind.INVALID_CA),
    ({"extensions": [x509.BasicConstraints(ca=True, path_length=0)]}, DefectKind.INVALID_CA),
    ({"extensions": [ONLY_CRL_SIGN]}, DefectKind.INVALID_CA),
    ({"extensions": [x509.NameConstraints([x509.DNSName("example.org")], None)]}, DefectKind.NAME_NOT_PERMITTED),
]


def list_defects(*chain, trust=TRUST, **options):
    return [defect.kind for defect in validate_as_client(chain, NOW, trust=trust, **options).defects]


@pytest.mark.parametrize(("options", "expected"), CA_DEFECTS)
def test_defect_of_a_ca_above_the_issuer_is_found(options, expected):
    policy = make_ca("Policy", ROOT, **options)
    issuing = make_ca("Issuing", policy)
    assert list_defects(issuing.issue(NAME), policy.certificate, issuing.certificate) == [expected]


@pytest.mark.parametrize(
    ("certified", "wanted", "is_accepted"),
    [
        ("*.example.com", NAME, True),
        ("*.example.com", "example.com", False),
        ("*.example.com", "a.b.example.com", False),
        (x509.DNSName("WWW.Example.com"), NAME, True),
        ("2001:db8::1", "2001:DB8:0::1", True),
        (x509.DNSName("10.0.0.1"), "10.0.0.1", False),
        ("spiffe://example.com/a", "spiffe://example.com/a", True),
        (x509.DNSName("spiffe://example.com/a"), "spiffe://example.com/a", False),
    ],
)
def test_name_needs_an_alternative_name_of_its_type(certified, wanted, is_accepted):
    defects = list_defects(ROOT.issue(certified), names=parse_san(wanted))
    assert defects == ([] if is_accepted else [DefectKind.NAME_MISMATCH])


def test_untrusted_certificates_are_explained():
    leaf = ISSUING.issue(NAME)
    impostor = make_ca("Root")
    cases = [
        ([leaf], TRUST, "'CN=Issuing' is neither in the chain nor a trusted root"),
        ([impostor.certificate], TRUST, "is self-signed"),
        ([impostor.issue(NAME), impostor.certificate], TRUST, "'CN=Root' is not trusted"),
        ([leaf, ISSUING.certificate], TrustStore([], retired_roots=[ROOT.certificate]), "'CN=Root' is retired"),
    ]
    for chain, trust, reason in cases:
        assert reason in validate_as_client(chain, NOW, trust=trust).describe_defects()


def test_one_good_path_is_enough():
    old_root = make_ca("Old root", end=NOW - DAY)
    cross_signed = make_ca("Issuing", old_root, key=ISSUING.key).certificate
    trust = TrustStore([old_root.certificate, ROOT.certificate])
    assert list_defects(ISSUING.issue(NAME), cross_signed, trust=trust) == [DefectKind.CA_EXPIRED]
    assert list_defects(ISSUING.issue(NAME), cross_signed, ISSUING.certificate, trust=trust) == []


def test_without_known_roots_only_the_leaf_and_its_issuer_must_be_valid():
    expired = make_ca("Expired", ROOT, end=NOW - DAY)
    issuing = make_ca("Issuing", expired)
    unknown = TrustStore()
    assert list_defects(issuing.issue(NAME), issuing.certificate, expired.certificate, trust=unknown) == []
    assert list_defects(expired.issue(NAME), expired.certificate, trust=unknown) == [DefectKind.CA_EXPIRED]


def test_cas_that_all_certify_each_other_do_not_stall_the_validation():
    twins = [make_ca("Issuing", key=ISSUING.key).certificate for _ in range(30)]
    assert list_defects(ISSUING.issue(NAME), *twins) == [DefectKind.UNTRUSTED]


def is_accepted_by_openssl(chain, root, crls):
    store = crypto.X509Store()
    store.add_cert(crypto.X509.from_cryptography(root))
    for crl in crls:
        store.add_crl(x509.load_pem_x509_crl(crl.encode()))
    store.set_flags(crypto.X509StoreFlags.CRL_CHECK | crypto.X509StoreFlags.CRL_CHECK_ALL)
    store.set_time(NOW)
    leaf, *others = map(crypto.X509.from_cryptography, chain)
    try:
        crypto.X509StoreContext(store, leaf, others).verify_certificate()
    except crypto.X509StoreContextError:
        return False
    return True


@pytest.mark.exhaustive
def test_verdict_agrees_with_openssl_on_random_hierarchies():
    accepted = 0
    for seed in range(300):
        rng = random.Random(seed)
        cas = []
        for depth in range(rng.randint(1, 4)):
            options = rng.choice(CA_DEFECTS)[0] if rng.random() < 0.15 else {}
            cas.append(make_ca(f"CA {depth}", cas[-1] if cas else None, **options))
        dates = rng.choice([{"end": NOW - DAY}, {"start": NOW + DAY}]) if rng.random() < 0.1 else {}
        leaf = cas[-1].issue(NAME, **dates)
        root, *intermediates = (ca.certificate for ca in cas)
        serials = [certificate.serial_number for certificate in (leaf, *intermediates)]
        revoked = {ca.certificate: [serial for serial in serials if rng.random() < 0.08] for ca in cas}
        sent = [ca.certificate for ca in cas if rng.random() < 0.9]
        rng.shuffle(sent)

        defects = list_defects(leaf, *sent, trust=TrustStore([root], revoked_serials=revoked))
        crls = [ca.sign_crl(*revoked[ca.certificate]) for ca in cas]
        assert is_accepted_by_openssl([leaf, *sent], root, crls) == (not defects), (seed, defects)
        accepted += not defects
    assert 75 < accepted < 225
