"""The CA of the house: over thirty years, there is always one that signs, and that hosts know."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from acme_manager.domain.private_ca import (
    CRL_PEM_BLOCK,
    INTERMEDIATE_ACTIVATION_DELAY,
    import_signed_intermediate,
    prepare_intermediate_csr,
    rotate_ca_bundle_if_due,
    select_signing_intermediate,
    split_ca_bundle,
)
from acme_manager.errors import InvalidRequest

START, DAY = datetime(2026, 1, 2, tzinfo=UTC), timedelta(days=1)
WITHOUT_LISTS = x509.KeyUsage(*(place == 5 for place in range(9)))  # keyCertSign alone
LACKING = (
    {x509.BasicConstraints: None},
    {x509.KeyUsage: None},
    {x509.KeyUsage: WITHOUT_LISTS},
    {x509.SubjectKeyIdentifier: None},
)
LONGEST = timedelta(days=90)  # that a certificate of it lives


def certificate(authority: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(authority[authority.index("-----BEGIN CERT") :].encode())


def test_one_that_signs_was_known_for_a_week_and_outlives_its_certificates() -> None:
    bundle, known, signers, roots = "", dict[str, datetime](), list[str](), set[str]()
    for day in range(0, 35 * 365, 30):
        now = START + day * DAY
        bundle = rotate_ca_bundle_if_due(bundle, now)
        root = split_ca_bundle(bundle)[0]
        assert root in roots or certificate(root).not_valid_before_utc == now - timedelta(hours=1)
        roots.add(root)
        others = [one for one in split_ca_bundle(bundle) if one not in roots]
        if (newest := others[-1]) not in known:
            known[newest] = now
            assert certificate(newest).not_valid_before_utc == now - timedelta(hours=1), "clocks may be behind"
            certificate(newest).verify_directly_issued_by(certificate(root))
        signs = select_signing_intermediate(bundle, now)
        assert certificate(signs).not_valid_after_utc > now + LONGEST
        assert signs == others[0] or now >= known[signs] + INTERMEDIATE_ACTIVATION_DELAY
        signers += [signs] if signs not in signers else []
    assert signers == others[: len(signers)]
    assert (len(roots), 15 < len(signers) < 19) == (3, True)


def test_an_intermediate_that_a_clock_has_made_too_early_leaves_no_time_without_one() -> None:
    bundle = rotate_ca_bundle_if_due(rotate_ca_bundle_if_due("", START), START + 1200 * DAY)
    for now in (START + day * DAY for day in range(0, 1800, 30)):
        bundle = rotate_ca_bundle_if_due(bundle, now)
        signs = certificate(select_signing_intermediate(bundle, now))
        assert signs.not_valid_before_utc <= now < signs.not_valid_after_utc - LONGEST


def test_a_root_vouches_for_intermediates_and_these_for_no_other_ca() -> None:
    found = [certificate(one) for one in split_ca_bundle(rotate_ca_bundle_if_due("", START))]
    found.append(x509.load_pem_x509_csr(prepare_intermediate_csr("")[1].encode()))  # type: ignore[arg-type]
    limits = (one.extensions.get_extension_for_class(x509.BasicConstraints).value for one in found)
    assert [one.path_length for one in limits] == [1, 0, 0]


def test_an_intermediate_whose_root_is_elsewhere_is_kept_until_people_bring_another() -> None:
    root, intermediate = split_ca_bundle(rotate_ca_bundle_if_due("", START))
    offline = certificate(root).public_bytes(Encoding.PEM).decode() + intermediate
    later = START + 1000 * DAY
    assert rotate_ca_bundle_if_due(offline, later) == offline
    assert select_signing_intermediate(offline, later) == intermediate


@pytest.mark.parametrize(("left", "after"), [(30, 7), (10, 5), (-3, 0)])
def test_an_intermediate_that_comes_late_signs_before_the_one_before_it_ends(left: int, after: int) -> None:
    (root, key), bundle = new_root(), ""
    brought = START + (1095 - left) * DAY
    for begin in (START, brought):
        bundle, request = prepare_intermediate_csr(bundle)
        bundle = import_signed_intermediate(bundle, sign(root, key, request, begin))
    _, first, second = split_ca_bundle(bundle)
    assert select_signing_intermediate(bundle, brought + after * DAY) == second
    assert after == 0 or select_signing_intermediate(bundle, brought + (after - 1) * DAY) == first


def test_an_intermediate_that_may_not_sign_lists_gives_way_to_the_next_one_at_once() -> None:
    (root, key), (bundle, request) = new_root(), prepare_intermediate_csr("")
    unfit, *_ = sign(root, key, request, START, {x509.KeyUsage: None}).partition("-----END CERTIFICATE-----\n")
    known = f"{root.public_bytes(Encoding.PEM).decode()}{bundle}{unfit}-----END CERTIFICATE-----\n"
    assert select_signing_intermediate(known, START) == split_ca_bundle(known)[1]
    bundle, request = prepare_intermediate_csr(known)
    bundle = import_signed_intermediate(bundle, sign(root, key, request, START + 9 * DAY))
    assert select_signing_intermediate(bundle, START + 9 * DAY) == split_ca_bundle(bundle)[2]


def new_root() -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Root")])
    one = x509.CertificateBuilder(name, name, key.public_key(), 1, START, START + 7300 * DAY)
    return one.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True).sign(key, SHA256()), key


def sign(
    root: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    request: str,
    begin: datetime,
    instead: Mapping[type, x509.ExtensionType | None] = {},
) -> str:
    csr = x509.load_pem_x509_csr(request.encode())
    one = x509.CertificateBuilder(root.subject, csr.subject, csr.public_key(), 7, begin, begin + 1095 * DAY)
    for extension in csr.extensions:
        if value := instead.get(type(extension.value), extension.value):
            one = one.add_extension(value, extension.critical)
    found = one.sign(key, SHA256()).public_bytes(Encoding.PEM) + root.public_bytes(Encoding.PEM)
    return found.decode() + revoked_by(root, key, begin)


def revoked_by(root: x509.Certificate, key: ec.EllipticCurvePrivateKey, now: datetime) -> str:
    own = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    found = x509.CertificateRevocationListBuilder(root.subject, now, now + 1095 * DAY).add_extension(
        own, critical=False
    )
    return found.sign(key, SHA256()).public_bytes(Encoding.PEM).decode()


def test_a_list_without_the_id_of_its_key_takes_the_place_of_the_one_before() -> None:
    root, key = new_root()
    bare = x509.CertificateRevocationListBuilder(root.subject, START, START + DAY).sign(key, SHA256())
    lists, bundle = [revoked_by(root, key, START), bare.public_bytes(Encoding.PEM).decode()], ""
    for one in (*lists, lists[0]):
        bundle = import_signed_intermediate(bundle, one)
        assert bundle == one


def test_roots_that_are_elsewhere_sign_one_intermediate_after_the_other() -> None:
    """The last root is another one: what the first has signed stays in use, and so does its list."""
    first, second = new_root(), new_root()
    bundle, lists = "", dict[x509.Certificate, str]()
    for number, (root, key) in enumerate((first, first, second)):
        bundle, request = prepare_intermediate_csr(bundle)
        bundle, _ = prepare_intermediate_csr(bundle)  # somebody has lost the file, or thinks so
        now = START + number * 1000 * DAY
        assert rotate_ca_bundle_if_due(bundle, now) == bundle
        signed = sign(root, key, request, now)
        by_another = sign(root, ec.generate_private_key(ec.SECP256R1()), request, now)
        halves = [sign(root, key, request, now, one) for one in LACKING]
        without_list = CRL_PEM_BLOCK.sub("", signed)
        wrongs = [signed.partition("-----END CERTIFICATE-----\n")[0], by_another, *halves]
        for wrong in wrongs if root in lists else [*wrongs, without_list]:
            with pytest.raises(InvalidRequest):
                import_signed_intermediate(bundle, wrong)
        lists[root] = revoked_by(root, key, now)
        before, bundle = (
            select_signing_intermediate(bundle, now) if number else "",
            import_signed_intermediate(bundle, signed + lists[root]),
        )
        known = [certificate(one) for one in split_ca_bundle(bundle)]
        assert (known[0], len(known)) == (root, number + 1 + len(lists))
        assert CRL_PEM_BLOCK.findall(bundle) == list(lists.values())
        lists[root] = revoked_by(root, key, now + DAY)
        bundle = import_signed_intermediate(bundle, lists[root])
        assert CRL_PEM_BLOCK.findall(bundle) == list(lists.values())
        assert select_signing_intermediate(bundle, now) == (before or split_ca_bundle(bundle)[-1])
        assert certificate(select_signing_intermediate(bundle, now + INTERMEDIATE_ACTIVATION_DELAY)) == known[-1]
    assert bundle.count("PRIVATE KEY") == 3 * 2
