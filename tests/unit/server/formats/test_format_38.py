"""Storage of release 0.7.0 opens whole, and the server continues the work that the release has left."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from acme_manager.agent.files.formats import key_matches_certificate
from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.certificates.certificate import CertificateId
from tests.integration.site import case
from tests.support.recorded_storage import load_storage
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, MigratingHost, propose
from tests.unit.server.api.hosts.syncing_host import NEWS, WWW, SyncingHost, open_sync_api
from tests.unit.server.api.issuers.issuer_settings import send
from tests.unit.server.services.harness import FixedClock

FORMAT_38 = json.loads((Path(__file__).parents[3] / "data" / "format-38.json").read_text())


async def download(api, path, bearer_name):
    headers = {"Authorization": f"Bearer {FORMAT_38[bearer_name]}"}
    return await (await api.client.get(f"/api/v1/certificate/{path}", headers=headers)).get_json()


@pytest.mark.exhaustive
async def test_rights_stay_and_unfinished_work_continues(autojump_clock):
    async with open_sync_api(storage=await load_storage(FORMAT_38["storage"], FixedClock())) as api:
        host = SyncingHost(api, "web1", FORMAT_38["host_bearer"])
        certificates = api.harness.state.certificates

        with case("the keys of the restricted issuer"):
            assert (await download(api, "ca/pay.example.com", "bearer"))["private_key"] == FORMAT_38["private_key"]
            assert (await download(api, "ca/till.example.com", "kept_bearer"))["private_key"]
            assert "PRIVATE KEY" not in json.dumps(await download(api, "ca/till.example.com", "refused_bearer"))

        with case("a renewal uses the host's next CSR"):
            await send(api, "POST /certificate/renew?owner=alice", 200, {"issuer": "test", "domain": BLOG})
            renewed = await download(api, f"test/{BLOG}", "host_bearer")
            assert key_matches_certificate(FORMAT_38["next_key"], renewed["cert"])

        with case("the waiting edit gets its CSR"):
            await MigratingHost(api.client, "", name=host.name, bearer=host.bearer).send_awaited_csrs()
            assert certificates.get(f"alice/test/{SHOP}").san == WWW

        with case("the host orders a granted name without a proof"):
            sync = await host.submit(propose(NEWS))
            assert (await sync.order(NEWS))[NEWS]["order"] == "issued"

        with case("the omitted name returns"):
            assert certificates.get("alice/test/www.example.com").missing_names == "gone.example.com"
            await send(api, "POST /certificate/renew?owner=alice", 200, {"issuer": "test", "domain": "www.example.com"})
            assert not certificates.get("alice/test/www.example.com").missing_names

        with case("the pending revocation reaches the CA"):
            await api.services.revocation.pending.run_once()
            (revocation,) = api.harness.ca.revoked
            assert revocation[0] == FORMAT_38["storage"]["certificates/shop/test/old.example.com"][0]["value"]["cert"]

        with case("the former ID leads to the certificate"):
            renamed = await api.services.certificates.former_ids.find_renamed(CertificateId.from_key("shop/old-api"))
            assert renamed.key == "shop/api"

        with case("the refusal of the removed host's token is intended"):
            token_id, _ = decode_bearer_token(FORMAT_38["removed_host_bearer"])
            assert api.services.activity.removed_hosts.is_refusal_intended(token_id)
