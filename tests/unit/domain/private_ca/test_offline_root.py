"""Tests that `storage ca-import` rejects certificates and CRLs that TLS clients would reject."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import CA_KEY_USAGE, build_x509_name
from acme_manager.domain.private_ca.offline_root import validate_offline_root_import
from tests.fakes.crl_ca import CrlCa
from tests.unit.domain.private_ca.external_root import WITHOUT_CRL_SIGN, build_root_crl, new_root

NOW = datetime(2026, 6, 1, tzinfo=UTC)
DAY = timedelta(days=1)
KEY = ec.generate_private_key(ec.SECP256R1())


def ca_certificate(subject="Root", *, days=30, path_length=None, critical=True, usage=CA_KEY_USAGE, key_id=True):
    builder = x509.CertificateBuilder(
        build_x509_name("Root"), build_x509_name(subject), KEY.public_key(), 1, NOW - 9 * DAY, NOW + days * DAY
    )
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=path_length), critical)
    if usage:
        builder = builder.add_extension(usage, critical=True)
    if key_id:
        builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(KEY.public_key()), critical=False)
    return builder.sign(KEY, SHA256()).public_bytes(Encoding.PEM).decode()


def test_usable_root_and_crl_cause_no_warning():
    assert validate_offline_root_import("", ca_certificate() + CrlCa().crl(NOW), NOW) == []


@pytest.mark.parametrize(
    ("defect", "message"),
    [
        ({"usage": WITHOUT_CRL_SIGN}, "may not sign both"),
        ({"path_length": 0}, "pathlen:0"),
        ({"days": -1}, "expired on 2026-05-31"),
    ],
)
def test_unusable_certificate_is_refused(defect, message):
    with pytest.raises(InvalidRequest, match=message):
        validate_offline_root_import("", ca_certificate(**defect), NOW)


@pytest.mark.parametrize(
    ("defect", "message"),
    [
        ({"usage": None}, "has no keyUsage"),
        ({"critical": False}, "has no critical basicConstraints"),
        ({"key_id": False}, "has no subjectKeyIdentifier"),
        ({"subject": "Intermediate"}, "has no authorityKeyIdentifier"),
    ],
)
def test_certificate_that_only_strict_clients_refuse_causes_a_warning(defect, message):
    [warning] = validate_offline_root_import("", ca_certificate(**defect), NOW)
    assert message in warning
    assert "Python 3.13" in warning


def test_crl_of_another_ca_with_the_same_name_is_refused():
    with pytest.raises(InvalidRequest, match="another CA of the same name"):
        validate_offline_root_import(ca_certificate(), build_root_crl(*new_root(), NOW), NOW)


def test_expired_crl_is_refused_and_a_crl_without_number_or_from_the_future_causes_a_warning():
    with pytest.raises(InvalidRequest, match="expired on"):
        validate_offline_root_import("", CrlCa().crl(NOW - 20 * DAY), NOW)
    [without_number] = validate_offline_root_import("", build_root_crl(*new_root(), NOW), NOW)
    assert "CRL number" in without_number
    [early] = validate_offline_root_import("", CrlCa().crl(NOW + DAY), NOW)
    assert "not valid before" in early


def test_warning_about_a_missing_crl_number_is_not_repeated_for_the_same_root():
    root = new_root()
    assert not validate_offline_root_import(build_root_crl(*root, NOW - DAY), build_root_crl(*root, NOW), NOW)


def test_damaged_certificate_is_refused():
    with pytest.raises(InvalidRequest, match="can't be read"):
        validate_offline_root_import("", ca_certificate().replace("MI", "AA"), NOW)
