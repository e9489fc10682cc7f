"""The names of tokens are unique for each owner, and outlast the secrets."""

from __future__ import annotations

import attrs
import pytest
import trio

from acme_manager.common.errors import Conflict
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import estimate_renewal_period, token_from_json
from acme_manager.domain.request_bodies import TokenParams
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.harness import open_harness, token_params


async def rename(harness, token, name):
    params = TokenParams(id=token.id, token_name=name, keep_secret=True)
    return (await harness.tokens.replace_token(params, sent_fields={"token_name"}))[0]


async def test_only_one_of_concurrent_creations_gets_the_name():
    async with open_harness() as harness:
        conflicts = []

        async def create():
            try:
                await harness.tokens.create_token(token_params(token_name="ci"))
            except Conflict as error:
                conflicts.append(str(error))

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(create)
        (token,) = harness.tokens.list_tokens()
        assert len(conflicts) == 4
        assert token.id in conflicts[0]
        await harness.tokens.create_token(token_params(token_name="ci", username="carol"))


async def test_name_outlasts_rotation_and_replacement():
    async with open_harness() as harness:
        token, _ = await harness.tokens.create_token(token_params(token_name="ci", duration="1d", renewable_for="1y"))
        await harness.tokens.rotate_secret(token.id)
        await harness.tokens.replace_token(TokenParams(id=token.id, purpose="other"), sent_fields={"purpose"})
        stored = token_from_json(token.id, (await harness.storage.get(f"tokens/bob/{token.id}")).value)
        assert stored.token_name == "ci"
        assert estimate_renewal_period(stored) == "1y"
        of_earlier_release = attrs.evolve(stored, renewal=attrs.evolve(stored.renewal, period=""))
        assert estimate_renewal_period(of_earlier_release) == "365d"


async def test_renaming_keeps_the_secret_and_needs_a_free_name():
    async with open_harness() as harness:
        first, _ = await harness.tokens.create_token(token_params(token_name="ci"))
        second, bearer = await harness.tokens.create_token(token_params())
        with pytest.raises(Conflict, match="already a token named 'ci'"):
            await rename(harness, second, "ci")
        await rename(harness, first, "")
        await rename(harness, second, "ci")
        assert harness.tokens.authenticate(bearer).token_name == "ci"
        foreign, _ = await harness.tokens.create_token(token_params(token_name="ci", username="carol"))
        with pytest.raises(Conflict, match="already a token named 'ci'"):
            await harness.tokens.replace_token(TokenParams(id=foreign.id, username="bob"), sent_fields={"username"})


async def test_name_of_a_stored_but_unpublished_token_is_in_use():
    async with open_harness() as harness:
        await harness.storage.put(
            "tokens/bob/orphan", {"tokenHash": "a" * 64, "username": "bob", "token_name": "ci"}, expected=0
        )
        with pytest.raises(Conflict, match="ID orphan"):
            await harness.tokens.create_token(token_params(token_name="ci"))


@pytest.mark.parametrize("name", ["ci", ""])
async def test_new_purpose_still_names_the_member_who_knows_the_secret(name):
    async with open_harness() as harness:
        token, _ = await harness.tokens.create_token(
            token_params(duration="90d", token_name=name, purpose="CI, made by anna"),
            origin=CredentialOrigin.for_member("anna", "alice"),
        )
        params = TokenParams(id=token.id, purpose="Deployments", keep_secret=True)
        changed, _ = await harness.tokens.replace_token(params, sent_fields={"purpose"})
        assert (changed.purpose, changed.origin.sso_user) == ("Deployments, made by anna", "anna")


async def test_invalid_names_are_refused():
    async with open_harness() as harness:
        for name in ("CI", "a/b", "..", "-x", "a b", "ci\n", "x" * 64):
            with raises_invalid_field("token_name"):
                await harness.tokens.create_token(token_params(token_name=name))
