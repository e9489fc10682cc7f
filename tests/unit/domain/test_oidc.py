from __future__ import annotations

from functools import partial

import attrs
import pytest

from acme_manager.config.ui import OidcConfig
from acme_manager.config.ui import resolve_login_rights as rights_with_teams
from acme_manager.domain.session import (
    LoginPermissions,
    OidcIdentity,
    OidcOwner,
    describe_invalid_owner_name,
    merge_owner_grants,
)
from acme_manager.domain.team import Team
from acme_manager.domain.token import FULL_ACCESS_SCOPES, Scope
from acme_manager.errors import LoginDenied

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
WITH_OWN = attrs.evolve(CONFIG, own_username_scope=(Scope.READ, Scope.CREATE))

rights_of = partial(rights_with_teams, teams={})


def alice(*groups: str, username: str = "alice") -> OidcIdentity:
    return OidcIdentity(subject="1", username=username, groups=groups)


@pytest.mark.parametrize(
    ("groups", "rights"),
    [
        (("web-team", "admins"), LoginPermissions(admin=True)),
        (("web-team",), LoginPermissions(owner="web", scope=(Scope.READ,))),
        (("other", "mail-team"), LoginPermissions(owner="mail", scope=(Scope.READ, Scope.DELETE))),
        (
            ("web-leads", "web-team"),
            LoginPermissions(owner="web", scope=(Scope.CREATE, Scope.READ)),
        ),  # what both may, once
        (
            ("web-leads", "mail-team"),
            LoginPermissions(owner="mail", scope=(Scope.READ, Scope.DELETE), entries=(1, 2)),
        ),  # the first of the file, and they can change to the other
    ],
)
def test_groups_decide_what_somebody_may(groups: tuple[str, ...], rights: LoginPermissions) -> None:
    assert rights_of(alice(*groups), CONFIG) == rights
    assert rights_of(alice(*groups), WITH_OWN) == rights


def test_scopes_do_not_add_up_with_names_as_that_could_allow_more_than_each_entry() -> None:
    everything, some = (Scope.READ,), (Scope.READ, Scope.UPDATE)
    readers, editors = OidcOwner("all", "web", everything), OidcOwner("blog", "web", some, ("*.blog.test",))
    for owners, scope in (((readers, editors), everything), ((editors, readers), some)):
        config = attrs.evolve(CONFIG, owners=owners)
        assert rights_of(alice("all", "blog"), config).scope == scope
        assert merge_owner_grants(owners, (0, 1)) == {"web": owners[0]}


def test_a_group_that_may_only_look_takes_nothing_from_a_member_of_the_team() -> None:
    rights = rights_with_teams(alice("web-team", "sellers"), CONFIG, {"web": Team(groups=("sellers",))})
    assert rights == LoginPermissions(owner="web", scope=FULL_ACCESS_SCOPES, groups=("sellers",))


@pytest.mark.parametrize(
    ("groups", "rights"),
    [
        (("auditors",), LoginPermissions(auditor=True)),
        (("auditors", "web-team"), LoginPermissions(auditor=True, owner="web", scope=(Scope.READ,))),
        (("auditors", "admins"), LoginPermissions(admin=True)),
    ],
)
def test_auditors_look_and_may_still_do_what_others_of_their_groups_may(
    groups: tuple[str, ...], rights: LoginPermissions
) -> None:
    assert rights_of(alice(*groups), attrs.evolve(WITH_OWN, auditor_groups=("auditors",))) == rights


@pytest.mark.parametrize("groups", [(), ("other",)])
def test_who_is_in_no_such_group_may_be_an_owner_by_name(groups: tuple[str, ...]) -> None:
    assert rights_of(alice(*groups), WITH_OWN) == LoginPermissions(owner="alice", scope=(Scope.READ, Scope.CREATE))


def test_who_is_in_no_such_group_is_told_which_there_are_and_who_can_help() -> None:
    with pytest.raises(LoginDenied) as caught:
        rights_of(alice("other"), CONFIG)
    assert str(caught.value) == (
        "'alice' is not in any of the groups that may log in here (admins, web-team, mail-team, web-leads), "
        "but in other. "
        "Ask the administrator of your identity provider to add you to an allowed "
        "group, or an ACME Manager administrator to allow one of your "
        "groups (ui.oidc.owners)."
    )


def test_who_comes_without_any_group_is_told_where_they_were_looked_for() -> None:
    with pytest.raises(
        LoginDenied, match=r"\(admins, .*\): .* no groups in the claim 'groups'\. Ask .* group, or to include"
    ):
        rights_of(alice(), CONFIG)


def test_a_group_s_name_is_compared_as_it_is() -> None:
    for group in ("Admins", "admins ", "/admins"):
        with pytest.raises(LoginDenied):
            rights_of(alice(group), CONFIG)


@pytest.mark.parametrize("username", ["", " ", " alice", "a/b", "..", ".acme-manager", "a\nb", "\u202ealice"])
def test_a_name_that_storage_could_not_keep_makes_no_owner(username: str) -> None:
    assert describe_invalid_owner_name(username) != ""
    with pytest.raises(LoginDenied, match=r"must be a name without slashes.*ui\.oidc\.owners"):
        rights_of(alice(username=username), WITH_OWN)


def test_nobody_becomes_the_owner_of_the_server_s_own_certificates_by_a_name() -> None:
    with pytest.raises(LoginDenied, match=r"reserved for this server's own certificates.*ui\.oidc\.owners"):
        rights_of(alice(username="acme-server"), WITH_OWN)


def test_nobody_becomes_the_owner_that_stands_for_a_group_by_a_name() -> None:
    with pytest.raises(LoginDenied, match="reserved for the group 'web-team', and you are not a member"):
        rights_of(alice(username="web"), WITH_OWN)
    with pytest.raises(LoginDenied, match="reserved for the group 'sellers', and you are not a member"):
        rights_with_teams(alice(username="shop"), WITH_OWN, {"shop": Team(groups=("sellers",))})
    assert rights_of(alice("web-team", username="web"), WITH_OWN).owner == "web"
