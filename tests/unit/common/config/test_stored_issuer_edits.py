"""Edits of a stored issuer never change by accident who gets which certificates."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.config.stored_issuer import IssuerParams, normalize_issuer
from acme_manager.common.errors import InvalidRequest


@pytest.mark.parametrize("role", ["servers", "workloads"])
def test_edit_cannot_change_the_purpose_of_renewed_certificates(role):
    current = normalize_issuer(IssuerParams(type=VAULT_PKI, role="clients"), None)

    assert normalize_issuer(attrs.evolve(current, description="Mutual TLS"), current).description == "Mutual TLS"
    with pytest.raises(InvalidRequest, match="'role' must stay 'clients'"):
        normalize_issuer(attrs.evolve(current, role=role), current)


def test_only_an_explicit_value_lifts_a_restriction():
    edit = IssuerParams(ca_dir_url="https://ca.example.test/directory")
    current = normalize_issuer(attrs.evolve(edit, restricted=True), None)

    assert normalize_issuer(edit, current).restricted
    assert not normalize_issuer(attrs.evolve(edit, restricted=False), current).restricted
