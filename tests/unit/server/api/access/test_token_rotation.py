"""A token never gains rights when its secret is rotated, or when an update omits a field."""

from datetime import timedelta

import attrs
import pytest

from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import NEVER_EXPIRES, Scope
from acme_manager.domain.certificates.certificate import Certificate
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import MovableClock, token_params

PATH = "/api/v1/token"
RESTRICTED = token_params(
    purpose="Anna, laptop",
    scope=("read",),
    duration="90d",
    renewable_for="1y",
    domains=("example.com",),
    issuers=("test",),
    rate_limit_window="2h",
    rate_limit_max_requests=3,
)


def rights(token):
    """Return everything about a token that does not belong to its secret."""
    fields = attrs.asdict(token, recurse=False)
    for name in ("token_hash", "updated_at", "created_by", "provenance"):
        del fields[name]
    return fields | {"renewal": token.renewal and token.renewal.until}


async def works(api, bearer):
    response = await api.client.get(f"{PATH}/self", headers={"Authorization": f"Bearer {bearer}"})
    return response.status_code == 200


async def rotate(api, token):
    return await api.client.post(f"{PATH}/{token.id}/rotate", headers=ADMIN)


async def put(api, token, **fields):
    return await api.client.put(PATH, json={"id": token.id, **fields}, headers=ADMIN)


async def put_with_nulls(api, token):
    return await put(api, token, Username=token.username, scope=["read"], domains=None, duration=None)


@pytest.mark.exhaustive
@pytest.mark.parametrize("new_secret", [rotate, put, put_with_nulls])
async def test_a_new_secret_keeps_every_restriction_and_ends_all_earlier_secrets(new_secret):
    clock = MovableClock()
    async with open_api(storage=MemoryStorage(clock), clock=clock) as api:
        tokens = api.services.access.tokens
        _, first = await tokens.create_token(
            RESTRICTED, (Certificate(owner="bob", issuer="test", domain="example.com").ref,)
        )
        clock.at += timedelta(days=50)
        before, renewed = await tokens.renew_token(first)
        clock.at += timedelta(days=10)
        bearer = (await (await new_secret(api, before)).get_json())["token"]
        assert rights(tokens.get_token(before.id)) == rights(before)
        assert [await works(api, secret) for secret in (first, renewed, bearer)] == [False, False, True]

        clock.at += timedelta(days=40)
        assert (await tokens.renew_token(bearer))[1] != bearer, "it is due when the earlier secret would have been"
        clock.at += timedelta(days=91)
        refused = await new_secret(api, before)
        assert (refused.status_code, "a new 'duration'" in await refused.get_data(True)) == (409, True)
        assert await works(api, (await (await put(api, before, duration="30d")).get_json())["token"])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("sent", "changed"),
    [
        ({"domains": []}, {"domains": ()}),
        ({"issuers": []}, {"issuers": ()}),
        ({"purpose": ""}, {"purpose": ""}),
        ({"purpose": "Ben", "keep_secret": True}, {"purpose": "Ben"}),
        ({"rate_limit_max_requests": 0}, {"rate_limit_max_requests": 0}),
        ({"renewable_for": ""}, {"renewal": None}),
        ({"duration": ""}, {"duration": "", "expires": NEVER_EXPIRES, "renewal": None}),
        ({"scope": ["update"]}, {"scope": (Scope.UPDATE,)}),
    ],
)
async def test_put_changes_only_the_fields_that_are_sent(sent, changed):
    async with open_api() as api:
        before, _ = await api.services.access.tokens.create_token(RESTRICTED)
        assert (await put(api, before, **sent)).status_code == 200
        assert rights(api.services.access.tokens.get_token(before.id)) == rights(before) | changed


async def test_rotation_is_audited_and_honours_if_match():
    async with open_api() as api, audited(api):
        token, bearer = await api.services.access.tokens.create_token(
            RESTRICTED, origin=CredentialOrigin.for_administrator("oidc anna")
        )
        stale = await api.client.post(f"{PATH}/{token.id}/rotate", headers=ADMIN | {"If-Match": '"other"'})
        assert (stale.status_code, await works(api, bearer)) == (412, True)
        for name, count in (("ANNA", 1), ("ben", 0)):
            assert len(await (await api.client.get(f"{PATH}?created_by={name}", headers=ADMIN)).get_json()) == count
        await rotate(api, token)
        assert api.services.access.tokens.get_token(token.id).created_by == "API key"
        assert ("token.rotate", token.id, 200) in {(e["action"], e["object"], e["status"]) for e in await entries(api)}


@pytest.mark.parametrize(("old_name", "new_name", "detail"), [("", "ci", "none → ci"), ("ci", "", "ci → none")])
async def test_naming_a_token_returns_its_new_secret_and_is_audited(old_name, new_name, detail, autojump_clock):
    async with open_api() as api, audited(api):
        token, _ = await api.services.access.tokens.create_token(token_params(token_name=old_name))
        response = await api.client.put("/api/v1/token", json={"id": token.id, "token_name": new_name}, headers=ADMIN)
        assert response.status_code == 200
        assert await works(api, (await response.get_json())["token"])
        assert f"token name: {detail}" in (await entries(api, "?action=token"))[0]["detail"]
