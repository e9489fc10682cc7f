"""What follows from the holder of a token, whatever the token's description says."""

from __future__ import annotations

from datetime import timedelta
from itertools import product

import pytest

from acme_manager.domain.access.holder import TokenHolder
from acme_manager.domain.access.token import decode_bearer_token, token_from_json
from acme_manager.server.storage_upgrade.records.tokens import convert_token
from tests.unit.server.access.credential_model import bearer_headers
from tests.unit.server.services.features.endpoints.monitoring import SHOP, issue_chain, open_monitor

pytestmark = pytest.mark.exhaustive

CERTIFICATE = {"name": "shop", "domain": SHOP, "issuer": "test"}
RESULT = {"addresses": [{"address": "127.0.0.1", "chain": issue_chain()}]}
REQUESTS = {
    TokenHolder.MANUAL_AGENT: {"machine": "agent", "scope": ["read"], "installs": ["shop"]},
    TokenHolder.ACME_CLIENT: {"machine": "acme-client", "scope": ["create", "read"], "domains": [SHOP]},
    TokenHolder.SCRIPT: {"scope": ["read"], "domains": [SHOP], "duration": "90d"},
}
BEHAVIORS = {
    TokenHolder.ENROLLED_AGENT: {"is awaited", "keeps secret", "rotates", "lasts", "ends with host"},
    TokenHolder.LEGACY_AGENT: {"is awaited", "keeps secret", "ends with host"},
    TokenHolder.MANUAL_AGENT: {"rotates", "lasts"},
    TokenHolder.ACME_CLIENT: {"lasts"},
    TokenHolder.SCRIPT: set(),
}


async def create_token(monitor, holder, *, host="web", purpose=""):
    """Return the ID and the bearer value of a new token, whose description was edited afterward."""
    if holder in REQUESTS:
        created = await monitor.send(
            "POST", "token", {"username": "alice", "purpose": purpose, **REQUESTS[holder]}, status=201
        )
    else:
        command = await monitor.send("POST", "enrollments?owner=alice", {"name": "shop"}, status=201)
        body = {"code": command["enrollment_token"], "host": host}
        created = await monitor.send("POST", "invitation/host", body, headers={})
    token_id, _ = decode_bearer_token(created["token"])
    if holder is TokenHolder.LEGACY_AGENT:
        await monitor.api.services.access.tokens.set_renewal_period(token_id, "")
    await monitor.send("PUT", "token", {"id": token_id, "purpose": purpose, "keep_secret": True})
    return token_id, created["token"]


async def report_as(monitor, bearer, host):
    await monitor.send("POST", "certificate/report", {"host": host}, headers=bearer_headers(bearer), status=204)


async def list_due(monitor, bearer, host):
    return list(
        (await monitor.send("GET", f"endpoint-checks?host={host}", headers=bearer_headers(bearer)))["endpoints"]
    )


@pytest.mark.parametrize("purpose", ["Shop web server", "host web", "host inventory script"])
@pytest.mark.parametrize("holder", TokenHolder)
async def test_holder_decides_rotation_expiry_removal_and_hand_over(holder, purpose):
    async with open_monitor() as monitor:
        services = monitor.api.services
        await monitor.send("POST", "certificate?owner=alice", CERTIFICATE, status=201)
        token_id, bearer = await create_token(monitor, holder, purpose=purpose)
        (reviewed,) = (await monitor.send("GET", f"access-review?token={token_id}"))["tokens"]
        observed = {
            "keeps secret": reviewed["keeps_secret"],
            "is awaited": await monitor.send("GET", "hosts/unreported"),
        }
        assert reviewed["in_use"] == bool(observed["is awaited"])

        await report_as(monitor, bearer, "web")
        usage = await monitor.send("GET", f"token/{token_id}/usage")
        assert (usage["holder"], usage["hosts"]) == (holder, ["web"])

        services.clock.at += timedelta(days=46)
        token, next_bearer = await services.access.tokens.renew_token(bearer)
        observed["rotates"] = next_bearer != bearer
        observed["lasts"] = token.expires == "Never"
        await monitor.send(
            "DELETE", "hosts/alice/web?revoke_tokens=true", status=204 if usage["enrolled_host"] else 404
        )
        observed["ends with host"] = services.state.tokens.get(token_id) is None
        assert {behavior for behavior, applies in observed.items() if applies} == BEHAVIORS[holder]


@pytest.mark.parametrize(
    ("holder", "other_holder"),
    [
        *product([TokenHolder.ENROLLED_AGENT, TokenHolder.MANUAL_AGENT], repeat=2),
        (TokenHolder.ENROLLED_AGENT, TokenHolder.SCRIPT),
    ],
)
async def test_reported_name_gives_no_access_to_the_endpoints_of_another_host(holder, other_holder):
    async with open_monitor() as monitor:
        await monitor.send("POST", "certificate?owner=alice", CERTIFICATE, status=201)
        endpoint_id = (await monitor.add(agent="web"))["id"]
        _, bearer = await create_token(monitor, holder, purpose="Shop web server")
        _, other_bearer = await create_token(monitor, other_holder, host="mail", purpose="host web")
        if holder is TokenHolder.MANUAL_AGENT:
            await report_as(monitor, bearer, "web")
        await report_as(monitor, other_bearer, "web")

        path = f"endpoint-checks/{endpoint_id}"
        assert await list_due(monitor, other_bearer, "web") == []
        await monitor.send("POST", path, RESULT, headers=bearer_headers(other_bearer), status=404)
        assert await list_due(monitor, bearer, "web") == [endpoint_id]
        await monitor.send("POST", path, RESULT, headers=bearer_headers(bearer), status=204)


@pytest.mark.parametrize("holder", [TokenHolder.MANUAL_AGENT, TokenHolder.SCRIPT])
async def test_expired_token_leaves_the_endpoints_of_its_host_to_the_next_token(holder):
    async with open_monitor() as monitor:
        await monitor.send("POST", "certificate?owner=alice", CERTIFICATE, status=201)
        endpoint_id = (await monitor.add(agent="web"))["id"]
        token_id, old_bearer = await create_token(monitor, TokenHolder.ENROLLED_AGENT)
        await report_as(monitor, old_bearer, "web")
        await monitor.send("PUT", "token", {"id": token_id, "duration": "1d"})
        monitor.api.services.clock.at += timedelta(days=2)
        _, bearer = await create_token(monitor, holder)
        await report_as(monitor, bearer, "web")
        assert await list_due(monitor, bearer, "web") == [endpoint_id]


async def test_only_an_enrolled_host_checks_names_beyond_its_certificates_also_after_a_rename():
    async with open_monitor() as monitor:
        await monitor.send("POST", "certificate?owner=alice", CERTIFICATE, status=201)
        await monitor.add("nas.example.test", agent="mail")
        _, manual_bearer = await create_token(monitor, TokenHolder.MANUAL_AGENT)
        await report_as(monitor, manual_bearer, "mail")
        assert await list_due(monitor, manual_bearer, "mail") == []

        endpoint = await monitor.add("nas.example.test", agent="web")
        _, enrolled_bearer = await create_token(monitor, TokenHolder.ENROLLED_AGENT)
        assert await list_due(monitor, enrolled_bearer, "renamed") == [endpoint["id"]]


@pytest.mark.parametrize(
    ("fields", "holder", "host"),
    [
        ({}, TokenHolder.LEGACY_AGENT, "web"),
        ({"provenance": {"origin": {"role": "administrator"}}}, TokenHolder.SCRIPT, ""),
        (
            {"provenance": {"origin": {"role": "administrator"}, "host": "web"}, "scope": ["view"]},
            TokenHolder.SCRIPT,
            "",
        ),
    ],
)
def test_description_names_a_host_only_in_records_without_provenance(fields, holder, host):
    record = {"tokenHash": "0", "username": "alice", "purpose": "host web", **fields}
    token = token_from_json("id", convert_token(record))
    assert (token.holder, token.enrolled_host) == (holder, host)
