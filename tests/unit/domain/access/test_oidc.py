from __future__ import annotations

from functools import partial

import attrs
import pytest

from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.config.ui import resolve_login_rights as rights_with_teams
from acme_manager.common.errors import LoginDenied
from acme_manager.domain.access.session import (
    LoginPermissions,
    OidcIdentity,
    OidcOwner,
    describe_invalid_owner_name,
    merge_owner_grants,
)
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import FULL_ACCESS_SCOPES, Scope

CONFIG = OidcConfig(
    issuer_url="https://login.example",
    client_id="acme",
    admin_groups=("admins",),
    owners=(
        OidcOwner("web-team", "web", (Scope.READ,)),
        OidcOwner("mail-team", "mail", (Scope.READ, Scope.DELETE)),
        OidcOwner("web-leads", "web", (Scope.CREATE, Scope.READ)),
    ),
)
WITH_USERNAME_SCOPE = attrs.evolve(CONFIG, own_username_scope=(Scope.READ, Scope.CREATE))

permissions_for = partial(rights_with_teams, teams={})


def alice(*groups: str, username: str = "alice") -> OidcIdentity:
    return OidcIdentity(subject="1", username=username, groups=groups)


@pytest.mark.parametrize(
    ("groups", "permissions"),
    [
        (("web-team", "admins"), LoginPermissions(admin=True)),
        (("web-team",), LoginPermissions(owner="web", scope=(Scope.READ,))),
        (("other", "mail-team"), LoginPermissions(owner="mail", scope=(Scope.READ, Scope.DELETE))),
        # The union of both scopes.
        (
            ("web-leads", "web-team"),
            LoginPermissions(owner="web", scope=(Scope.CREATE, Scope.READ)),
        ),
        # The first entry in the file; the user can switch to the other.
        (
            ("web-leads", "mail-team"),
            LoginPermissions(owner="mail", scope=(Scope.READ, Scope.DELETE), entries=(1, 2)),
        ),
    ],
)
def test_groups_determine_permissions(groups: tuple[str, ...], permissions: LoginPermissions) -> None:
    assert permissions_for(alice(*groups), CONFIG) == permissions
    assert permissions_for(alice(*groups), WITH_USERNAME_SCOPE) == permissions


def test_scopes_of_entries_with_different_domains_are_not_merged() -> None:
    everything = (Scope.READ,)
    some = (Scope.READ, Scope.UPDATE)
    readers = OidcOwner("all", "web", everything)
    editors = OidcOwner("blog", "web", some, ("*.blog.test",))
    for owners, scope in (((readers, editors), everything), ((editors, readers), some)):
        config = attrs.evolve(CONFIG, owners=owners)
        assert permissions_for(alice("all", "blog"), config).scope == scope
        assert merge_owner_grants(owners, (0, 1)) == {"web": owners[0]}


def test_read_only_group_does_not_reduce_team_member_permissions() -> None:
    permissions = rights_with_teams(alice("web-team", "sellers"), CONFIG, {"web": Team(groups=("sellers",))})
    assert permissions == LoginPermissions(owner="web", scope=FULL_ACCESS_SCOPES, groups=("sellers",))


@pytest.mark.parametrize(
    ("groups", "permissions"),
    [
        (("auditors",), LoginPermissions(auditor=True)),
        (("auditors", "web-team"), LoginPermissions(auditor=True, owner="web", scope=(Scope.READ,))),
        (("auditors", "admins"), LoginPermissions(admin=True)),
    ],
)
def test_auditor_role_combines_with_other_groups(groups: tuple[str, ...], permissions: LoginPermissions) -> None:
    assert (
        permissions_for(alice(*groups), attrs.evolve(WITH_USERNAME_SCOPE, auditor_groups=("auditors",))) == permissions
    )


@pytest.mark.parametrize("groups", [(), ("other",)])
def test_user_without_matching_group_becomes_owner_by_username(groups: tuple[str, ...]) -> None:
    assert permissions_for(alice(*groups), WITH_USERNAME_SCOPE) == LoginPermissions(
        owner="alice", scope=(Scope.READ, Scope.CREATE)
    )


def test_denied_login_lists_allowed_groups_and_advice() -> None:
    with pytest.raises(LoginDenied) as caught:
        permissions_for(alice("other"), CONFIG)
    assert str(caught.value) == (
        "'alice' is not in any of the groups that may log in here (admins, web-team, mail-team, web-leads), "
        "but in other. "
        "Ask the administrator of your identity provider to add you to an allowed "
        "group, or an ACME Manager administrator to allow one of your "
        "groups (ui.oidc.owners)."
    )


def test_denied_login_without_groups_names_the_claim() -> None:
    with pytest.raises(
        LoginDenied, match=r"\(admins, .*\): .* no groups in the claim 'groups'\. Ask .* group, or to include"
    ):
        permissions_for(alice(), CONFIG)


def test_group_names_are_compared_exactly() -> None:
    for group in ("Admins", "admins ", "/admins"):
        with pytest.raises(LoginDenied):
            permissions_for(alice(group), CONFIG)


@pytest.mark.parametrize("username", ["", " ", " alice", "a/b", "..", ".acme-manager", "a\nb", "\u202ealice"])
def test_username_invalid_for_storage_cannot_be_owner(username: str) -> None:
    assert describe_invalid_owner_name(username) != ""
    with pytest.raises(LoginDenied, match=r"must be a name without slashes.*ui\.oidc\.owners"):
        permissions_for(alice(username=username), WITH_USERNAME_SCOPE)


def test_username_cannot_claim_server_owner() -> None:
    with pytest.raises(LoginDenied, match=r"reserved for this server's own certificates.*ui\.oidc\.owners"):
        permissions_for(alice(username="acme-server"), WITH_USERNAME_SCOPE)


def test_username_cannot_claim_owner_reserved_for_group() -> None:
    with pytest.raises(LoginDenied, match="reserved for the group 'web-team', and you are not a member"):
        permissions_for(alice(username="web"), WITH_USERNAME_SCOPE)
    with pytest.raises(LoginDenied, match="reserved for the group 'sellers', and you are not a member"):
        rights_with_teams(alice(username="shop"), WITH_USERNAME_SCOPE, {"shop": Team(groups=("sellers",))})
    assert permissions_for(alice("web-team", username="web"), WITH_USERNAME_SCOPE).owner == "web"
