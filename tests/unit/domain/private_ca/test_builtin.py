"""Tests private CA rotation: over thirty years, there is always a signing intermediate that hosts trust."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.private_ca.builtin import (
    INTERMEDIATE_ACTIVATION_DELAY,
    import_signed_intermediate,
    prepare_intermediate_csr,
    rotate_ca_bundle_if_due,
    select_signing_intermediate,
    split_ca_bundle,
)
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from tests.unit.domain.private_ca.external_root import DAY, START, WITHOUT_CRL_SIGN, build_root_crl, new_root, sign

LACKING = (
    {x509.BasicConstraints: None},
    {x509.KeyUsage: None},
    {x509.KeyUsage: WITHOUT_CRL_SIGN},
    {x509.SubjectKeyIdentifier: None},
)
MAX_LEAF_LIFETIME = timedelta(days=90)


def certificate(authority: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(authority[authority.index("-----BEGIN CERT") :].encode())


@pytest.mark.exhaustive
@pytest.mark.parametrize("step_days", [90, pytest.param(30, marks=pytest.mark.long)])
def test_signing_intermediate_is_published_a_week_early_and_outlives_its_certificates(step_days: int) -> None:
    bundle = ""
    first_seen = dict[str, datetime]()
    signers = list[str]()
    roots = set[str]()
    for day in range(0, 35 * 365, step_days):
        now = START + day * DAY
        bundle = rotate_ca_bundle_if_due(bundle, now)
        root = split_ca_bundle(bundle)[0]
        assert root in roots or certificate(root).not_valid_before_utc == now - timedelta(hours=1)
        roots.add(root)
        others = [entry for entry in split_ca_bundle(bundle) if entry not in roots]
        if (newest := others[-1]) not in first_seen:
            first_seen[newest] = now
            assert certificate(newest).not_valid_before_utc == now - timedelta(hours=1), "clocks may be behind"
            certificate(newest).verify_directly_issued_by(certificate(root))
        signer = select_signing_intermediate(bundle, now)
        assert certificate(signer).not_valid_after_utc > now + MAX_LEAF_LIFETIME
        assert signer == others[0] or now >= first_seen[signer] + INTERMEDIATE_ACTIVATION_DELAY
        signers += [signer] if signer not in signers else []
    assert signers == others[: len(signers)]
    assert (len(roots), 15 < len(signers) < 19) == (3, True)


@pytest.mark.exhaustive
def test_intermediate_created_with_fast_clock_leaves_no_gap() -> None:
    bundle = rotate_ca_bundle_if_due(rotate_ca_bundle_if_due("", START), START + 1200 * DAY)
    for now in (START + day * DAY for day in range(0, 1800, 30)):
        bundle = rotate_ca_bundle_if_due(bundle, now)
        signer = certificate(select_signing_intermediate(bundle, now))
        assert signer.not_valid_before_utc <= now < signer.not_valid_after_utc - MAX_LEAF_LIFETIME


def test_required_crl_url_rotates_an_intermediate_without_a_url_once() -> None:
    url = "http://acme.example.com"
    original = rotate_ca_bundle_if_due("", START)
    now = START + DAY
    assert rotate_ca_bundle_if_due(original, now, url) == original
    bundle = rotate_ca_bundle_if_due(original, now, url, require_crl_url=True)
    assert select_signing_intermediate(bundle, now) in original
    signer = certificate(select_signing_intermediate(bundle, now + INTERMEDIATE_ACTIVATION_DELAY))
    signer.verify_directly_issued_by(certificate(original))
    (point,) = signer.extensions.get_extension_for_class(x509.CRLDistributionPoints).value
    assert point.full_name[0].value.startswith(f"{url}/crl/")
    # The next leader may have another clock and another URL.
    assert rotate_ca_bundle_if_due(bundle, START, f"{url}:8989", require_crl_url=True) == bundle


def test_path_length_is_one_for_root_and_zero_for_intermediates() -> None:
    certificates = [certificate(entry) for entry in split_ca_bundle(rotate_ca_bundle_if_due("", START))]
    certificates.append(x509.load_pem_x509_csr(prepare_intermediate_csr("")[1].encode()))  # type: ignore[arg-type]
    limits = (item.extensions.get_extension_for_class(x509.BasicConstraints).value for item in certificates)
    assert [constraints.path_length for constraints in limits] == [1, 0, 0]


def test_intermediate_of_offline_root_is_not_rotated_automatically() -> None:
    root, intermediate = split_ca_bundle(rotate_ca_bundle_if_due("", START))
    offline = certificate(root).public_bytes(Encoding.PEM).decode() + intermediate
    later = START + 1000 * DAY
    assert rotate_ca_bundle_if_due(offline, later) == offline
    assert select_signing_intermediate(offline, later) == intermediate


@pytest.mark.parametrize(("left", "after"), [(30, 7), (10, 5), (-3, 0)])
def test_late_intermediate_is_activated_before_predecessor_expires(left: int, after: int) -> None:
    (root, key) = new_root()
    bundle = ""
    brought = START + (1095 - left) * DAY
    for begin in (START, brought):
        bundle, request = prepare_intermediate_csr(bundle)
        bundle = import_signed_intermediate(bundle, sign(root, key, request, begin))
    _, first, second = split_ca_bundle(bundle)
    assert select_signing_intermediate(bundle, brought + after * DAY) == second
    assert after == 0 or select_signing_intermediate(bundle, brought + (after - 1) * DAY) == first


def test_intermediate_without_crl_sign_is_replaced_immediately() -> None:
    (root, key), (bundle, request) = new_root(), prepare_intermediate_csr("")
    unfit, *_ = sign(root, key, request, START, {x509.KeyUsage: None}).partition("-----END CERTIFICATE-----\n")
    old_bundle = f"{root.public_bytes(Encoding.PEM).decode()}{bundle}{unfit}-----END CERTIFICATE-----\n"
    assert select_signing_intermediate(old_bundle, START) == split_ca_bundle(old_bundle)[1]
    bundle, request = prepare_intermediate_csr(old_bundle)
    bundle = import_signed_intermediate(bundle, sign(root, key, request, START + 9 * DAY))
    assert select_signing_intermediate(bundle, START + 9 * DAY) == split_ca_bundle(bundle)[2]


def test_crl_without_authority_key_id_replaces_previous_crl() -> None:
    root, key = new_root()
    bare = x509.CertificateRevocationListBuilder(root.subject, START, START + DAY).sign(key, SHA256())
    crls = [build_root_crl(root, key, START), bare.public_bytes(Encoding.PEM).decode()]
    bundle = ""
    for crl in (*crls, crls[0]):
        bundle = import_signed_intermediate(bundle, crl)
        assert bundle == crl


def test_offline_roots_sign_successive_intermediates() -> None:
    """The last root is a different root: the intermediates and the CRL of the first root stay in use."""
    first = new_root()
    second = new_root()
    bundle = ""
    crls = dict[x509.Certificate, str]()
    for number, (root, key) in enumerate((first, first, second)):
        bundle, request = prepare_intermediate_csr(bundle)
        bundle, _ = prepare_intermediate_csr(bundle)  # the administrator asks for the CSR again
        now = START + number * 1000 * DAY
        assert rotate_ca_bundle_if_due(bundle, now) == bundle
        signed = sign(root, key, request, now)
        by_another = sign(root, ec.generate_private_key(ec.SECP256R1()), request, now)
        halves = [sign(root, key, request, now, overrides) for overrides in LACKING]
        without_crl = CRL_PEM_BLOCK.sub("", signed)
        invalid_inputs = [signed.partition("-----END CERTIFICATE-----\n")[0], by_another, *halves]
        for invalid in invalid_inputs if root in crls else [*invalid_inputs, without_crl]:
            with pytest.raises(InvalidRequest):
                import_signed_intermediate(bundle, invalid)
        crls[root] = build_root_crl(root, key, now)
        before = select_signing_intermediate(bundle, now) if number else ""
        bundle = import_signed_intermediate(bundle, signed + crls[root])
        certificates = [certificate(entry) for entry in split_ca_bundle(bundle)]
        assert (certificates[0], len(certificates)) == (root, number + 1 + len(crls))
        assert CRL_PEM_BLOCK.findall(bundle) == list(crls.values())
        crls[root] = build_root_crl(root, key, now + DAY)
        bundle = import_signed_intermediate(bundle, crls[root])
        assert CRL_PEM_BLOCK.findall(bundle) == list(crls.values())
        assert select_signing_intermediate(bundle, now) == (before or split_ca_bundle(bundle)[-1])
        assert certificate(select_signing_intermediate(bundle, now + INTERMEDIATE_ACTIVATION_DELAY)) == certificates[-1]
    assert bundle.count("PRIVATE KEY") == 3 * 2
