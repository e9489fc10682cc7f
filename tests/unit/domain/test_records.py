"""Tests properties of records that nodes, agents and clients of other releases rely on."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from itertools import chain
from pkgutil import walk_packages

import attrs
import msgspec
import pytest

from acme_manager import domain
from acme_manager.domain.request_bodies import RevocationReason


def iter_domain_classes() -> Iterator[type]:
    modules = [import_module(module_info.name) for module_info in walk_packages(domain.__path__, f"{domain.__name__}.")]
    for kind in chain(*(vars(module).values() for module in modules)):
        if isinstance(kind, type) and kind.__module__.startswith(domain.__name__):
            yield kind


@pytest.mark.exhaustive
def test_numeric_fields_default_to_zero() -> None:
    defaults = {}
    for kind in iter_domain_classes():
        structure = msgspec.structs.fields(kind) if issubclass(kind, msgspec.Struct) else ()
        for field in attrs.fields(kind) if attrs.has(kind) else structure:
            if type(field.default) in {int, float} and field.default != 0:
                defaults[f"{kind.__name__}.{field.name}"] = field.default
    assert defaults == {"AuditRecord.count": 1, "AuditChainHead.first": 1, "FieldSizeLimit.size": 1024}


def test_neither_a_secret_nor_pages_of_pem_show_in_a_repr() -> None:
    hidden = {
        f"{kind.__name__}.{field.name}"
        for kind in iter_domain_classes()
        if attrs.has(kind)
        for field in attrs.fields(kind)
        if not field.repr
    }
    secrets = "HostParams.code PemBundle.key Token.token_hash"
    secrets += " TokenRenewalState.key TokenRenewalState.hash TokenRenewalState.earlier_hash"
    stored = (f"StoredCertificate.{name}" for name in ("cert", "ca_issuer", "private_key", "issued"))
    assert {*secrets.split(), "ParsedCsr.der", *stored} <= hidden


def test_reasons_for_revocations_have_the_codes_of_rfc_5280() -> None:
    assert list(RevocationReason) == [0, 1, 2, 3, 4, 5, 6, 8, 9, 10]
