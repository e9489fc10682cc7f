from __future__ import annotations

from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import CertificateId
from tests.support.expected_errors import raises_invalid_field

UNNAMED = CertificateId("team", "letsencrypt", "*.example.com")
NAMED = CertificateId("team", "letsencrypt", "example.com", "shop")

elements = st.text(st.characters(exclude_characters="/", exclude_categories=["C", "Z"]), min_size=1).filter(
    lambda text: text.isprintable() and text not in {".", ".."}
)
owners = elements.filter(lambda text: text != ".acme-manager")
prefixes = st.lists(elements, min_size=1, max_size=3).map("/".join)


def order_id_from_key(prefix: str, key: str) -> CertificateId | None:
    """Return the ID of the certificate whose order is at `key`. Below their prefix, orders use certificate paths."""
    return keys.parse_certificate_path(keys.ORDER.build_path(prefix), key)


def test_certificate_paths_match_go_original() -> None:
    assert keys.build_certificate_path("certificates", UNNAMED) == "certificates/team/letsencrypt/*.example.com"
    assert keys.build_certificate_path("certificates", NAMED) == "certificates/team/shop"
    assert (
        keys.build_legacy_named_certificate_path("certificates", NAMED)
        == "certificates/team/letsencrypt/shop/example.com"
    )
    assert keys.build_token_path("tokens", "team", "5f0e") == "tokens/team/5f0e"


def test_order_paths_are_below_certificate_prefix() -> None:
    assert keys.ORDER.build_path("certificates", NAMED) == "certificates/.acme-manager/orders/team/shop"
    assert keys.ORDER.build_path("certificates", UNNAMED).startswith(keys.ORDER.build_path("certificates") + "/")


def test_key_backup_paths_are_below_owner_and_not_parsed_as_certificates() -> None:
    paths = [
        keys.build_private_key_backup_path("/certificates/", certificate_id) for certificate_id in (UNNAMED, NAMED)
    ]
    assert paths == [
        "certificates/team/.acme-manager/keys/by-issuer/letsencrypt/*.example.com",
        "certificates/team/.acme-manager/keys/by-name/shop",
    ]
    for key in paths:
        assert keys.parse_certificate_path("certificates", key) is None
        assert keys.parse_legacy_named_certificate_path("certificates", key) is None
        assert order_id_from_key("certificates", key) is None


def test_account_paths_are_not_parsed_as_certificates() -> None:
    key = keys.ACCOUNT.build_path("/certificates/", "letsencrypt")
    assert key == "certificates/.acme-manager/accounts/letsencrypt"
    assert keys.parse_certificate_path("certificates", key) is None
    assert order_id_from_key("certificates", key) is None
    with pytest.raises(InvalidRequest, match="issuer"):
        keys.ACCOUNT.build_path("certificates", "a/b")


def test_slashes_around_a_prefix_do_not_matter() -> None:
    assert keys.build_certificate_path("/a/b/", NAMED) == "a/b/team/shop"
    assert keys.build_token_path("/tokens", "team", "1") == "tokens/team/1"
    assert keys.parse_certificate_path("/a/b/", "a/b/team/shop") == CertificateId("team", name="shop")


def test_an_ipv6_address_and_a_wildcard_keep_their_spelling() -> None:
    for domain in ("2001:db8::1", "*.example.com"):
        key = keys.build_certificate_path("c", CertificateId("o", "i", domain))
        assert key == f"c/o/i/{domain}"


@pytest.mark.exhaustive
@given(prefixes, owners, elements, elements)
def test_certificate_path_round_trips(prefix: str, owner: str, issuer: str, domain: str) -> None:
    certificate_id = CertificateId(owner, issuer, domain)
    key = keys.build_certificate_path(prefix, certificate_id)
    assert keys.parse_certificate_path(prefix, key) == certificate_id
    assert keys.parse_legacy_named_certificate_path(prefix, key) is None
    assert order_id_from_key(prefix, key) is None
    order = keys.ORDER.build_path(prefix, certificate_id)
    assert order_id_from_key(prefix, order) == certificate_id
    assert keys.parse_certificate_path(prefix, order) is None
    assert keys.parse_legacy_named_certificate_path(prefix, order) is None
    keys.validate_storage_path(key)
    keys.validate_storage_path(order)


@pytest.mark.exhaustive
@given(prefixes, owners, elements)
def test_named_certificate_and_token_paths_round_trip(prefix: str, owner: str, name: str) -> None:
    named = CertificateId(owner, name=name)
    assert keys.parse_certificate_path(prefix, keys.build_certificate_path(prefix, named)) == named
    assert order_id_from_key(prefix, keys.ORDER.build_path(prefix, named)) == named
    assert keys.parse_legacy_named_certificate_path(prefix, keys.ORDER.build_path(prefix, named)) is None
    assert keys.parse_token_path(prefix, keys.build_token_path(prefix, owner, name)) == (owner, name)


@pytest.mark.exhaustive
@given(prefixes, owners, elements, elements, elements)
def test_the_old_layout_of_named_certificates_is_recognized(
    prefix: str, owner: str, issuer: str, domain: str, name: str
) -> None:
    certificate_id = CertificateId(owner, issuer, domain, name)
    key = keys.build_legacy_named_certificate_path(prefix, certificate_id)
    assert keys.parse_legacy_named_certificate_path(prefix, key) == certificate_id
    assert keys.parse_certificate_path(prefix, key) is None


@pytest.mark.parametrize("key", ["", "c", "c/", "c/o", "c/o/", "c//o/d", "cc/o/i/d", "x/o/i/d", "c/o/i/d/n/x"])
def test_other_paths_are_not_parsed(key: str) -> None:
    for read in (keys.parse_certificate_path, keys.parse_legacy_named_certificate_path, order_id_from_key):
        assert read("c", key) is None
    assert keys.parse_token_path("c", key) is None


@pytest.mark.parametrize("bad", ["", ".", "..", "a/b", "/a", "a/", "a\n", "\0", "a\x7fb", "\u200b", "\ud800"])
def test_unsafe_elements_are_refused_with_the_fields_name(bad: str) -> None:
    builders: dict[str, Callable[[], str]] = {
        "owner": lambda: keys.build_certificate_path("c", CertificateId(bad, "i", "d")),
        "issuer": lambda: keys.ORDER.build_path("c", CertificateId("o", bad, "d")),
        "domain": lambda: keys.build_certificate_path("c", CertificateId("o", "i", bad)),
        "username": lambda: keys.build_token_path("t", bad, "1"),
        "id": lambda: keys.build_token_path("t", "u", bad),
        "name": lambda: keys.build_legacy_named_certificate_path("c", CertificateId("o", "i", "d", bad)),
    }
    for where, build in builders.items():
        with pytest.raises(InvalidRequest, match=f"'{where}'") as caught:
            build()
        assert caught.value.where == where


@pytest.mark.parametrize("name", ["..", "a/b", "\t"])
def test_an_unsafe_name_is_refused(name: str) -> None:
    with raises_invalid_field("name"):
        keys.build_certificate_path("c", CertificateId("o", name=name))


def test_reserved_owner_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="reserved"):
        keys.build_certificate_path("c", CertificateId(".acme-manager", "orders", "d"))
