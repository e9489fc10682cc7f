"""An unreadable team or offboarding grants no access, and stops no renewal."""

import pytest

from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.access.team import Team
from acme_manager.errors import AccessDenied, Conflict, NameNotAllowed
from tests.unit.services.world import ALICE, certificate_params, open_world


async def store_damaged_record(world, path):
    await world.base.storage.put(f"certificates/.acme-manager/{path}", {"record": "{", "names": 1}, expected=0)
    await world.base.collections.reconcile(after_rollback=False)


async def test_unreadable_offboarding_refuses_only_its_user():
    async with open_world() as world:
        await store_damaged_record(world, f"offboarded-users/{compute_truncated_sha256('eve')}")
        users = world.services.access.offboarding.users
        users.reject_offboarded("ann")
        with pytest.raises(AccessDenied, match="can't be read"):
            users.reject_offboarded("Eve")


@pytest.mark.parametrize("team", ["alice", "security"])
async def test_unreadable_team_refuses_new_names_until_it_is_saved(team):
    async with open_world() as world:
        await world.certificates.request(ALICE, certificate_params(domain="old.example.com"))
        [existing] = world.base.state.certificates.records()
        await store_damaged_record(world, f"teams/{team}")
        with pytest.raises(NameNotAllowed, match="can't be read"):
            await world.certificates.request(ALICE, certificate_params(domain="new.example.com"))
        await world.certificates.renew(existing.id, "due")
        await world.certificates.update(ALICE, certificate_params(domain="old.example.com", key_type="ec384"))
        await world.services.access.teams.save_team(team, Team())
        await world.certificates.request(ALICE, certificate_params(domain="new.example.com"))


async def test_unreadable_team_does_not_lift_the_token_lifetime():
    async with open_world() as world:
        await store_damaged_record(world, "teams/alice")
        with pytest.raises(Conflict, match="can't be read"):
            world.services.access.tokens.check_lifetime(ALICE)
