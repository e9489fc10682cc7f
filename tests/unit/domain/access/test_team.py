from __future__ import annotations

import pytest

from acme_manager.domain.access.session import map_groups_to_team_owners
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope


@pytest.mark.parametrize(
    ("name", "protected"),
    [
        ("pay.example", True),
        ("a.pay.example", False),
        ("*.example", True),
        ("shop.test", True),
        ("*.test", True),
        ("*.other", False),
    ],
)
def test_team_protects_matching_names_and_covering_wildcards(name: str, protected: bool) -> None:
    assert Team(protected_names=("pay.example", "s*.test")).protects_name(name) is protected


@pytest.mark.parametrize(
    ("pattern", "wildcard", "protected"),
    [
        ("Vault.B.Example.com", "*.b.example.com", True),
        ("kasse.bücher.example", "*.xn--bcher-kva.example", True),
        ("büro.xn--bcher-kva.example", "*.xn--bcher-kva.example", True),
        ("kasse\u3002bücher.example", "*.xn--bcher-kva.example", True),
        ("login.*.example.com", "*.d.example.com", True),
        ("login.*", "*.c.example.com", True),
        ("*pay.example.com", "*.example.com", True),
        ("db-[0-9].example.com", "*.example.com", True),
        ("login*com", "*.example.com", True),
        ("*.pay.example.com", "*.example.com", False),
        ("a.b.example.com", "*.example.com", False),
        ("example.com", "*.example.com", False),
        ("login.*.example.com", "*.example.com", False),
        ("admin", "*.example.com", False),
        ("spiffe://*", "*.example.com", False),
        ("fd00:*", "*.example.com", False),
    ],
)
def test_wildcard_is_protected_if_it_is_valid_for_a_protected_name(pattern, wildcard, protected):
    assert Team(protected_names=(pattern,)).protects_name(wildcard) is protected


def test_team_patterns_are_normalized_like_token_patterns():
    typed = Team(names=(" https://shop.example/ ",), issuers=(" test",), protected_names=("pay.example.",))
    assert typed.normalized() == Team(names=("shop.example",), issuers=("test",), protected_names=("pay.example",))


def test_team_groups_map_to_team_owner() -> None:
    teams = {"shop": Team(groups=("buyers", "sellers")), "ops": Team(groups=("admins",)), "none": Team()}
    owners = map_groups_to_team_owners({"sellers", "others"}, teams)
    assert [(owner, grant.group, grant.owner) for owner, grant in owners.items()] == [("shop", "sellers", "shop")]
    assert {Scope.CREATE, Scope.READ, Scope.UPDATE, Scope.DELETE} <= set(owners["shop"].scope)
