"""plugins/pdns against PowerDNS itself, where its API differs from its documentation."""

from tests.support.servers.powerdns import powerdns
from tests.unit.plugins.helpers import good

NAME = "_acme-challenge.example.test."


async def test_challenge_preserves_a_disabled_record(tmp_path):
    records = [{"content": '"disabled"', "disabled": True}]
    async with powerdns(tmp_path, ["example.test"]) as server:
        change = {"name": NAME, "type": "TXT", "changetype": "REPLACE", "ttl": 60, "records": records}
        await server.call("PATCH", "/zones/example.test.", {"rrsets": [change]})
        for action in ("present", "cleanup"):
            await good("pdns", action, NAME, "ours", env={"PDNS_API_URL": server.url, "PDNS_API_KEY": server.key})
        zone = (await server.call("GET", "/zones/example.test.")).json()
    assert [rrset["records"] for rrset in zone["rrsets"] if rrset["name"] == NAME] == [records]
