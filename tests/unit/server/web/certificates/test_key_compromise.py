"""Replace key, Lock this host out, and what the revoke dialog says about agents: in the web UI and the API."""

import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.access.token import Scope
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.features.bulk_operations.key_compromise import MAX_KEY_REPLACEMENTS_PER_DAY
from tests.integration.site import csr_for
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE, certificate_params, token_params
from tests.unit.server.web.browser import administrator, owner

pytestmark = pytest.mark.exhaustive

LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=2880, rate_limit_max_requests=1)
CERTIFICATE = {"issuer": "test", "domain": "example.com"}
QUERY = "owner=alice&issuer=test&domain=example.com"
REPLACE_KEY = "/api/v1/certificate/replace-key"
LOCK_OUT = "/api/v1/hosts/lock-out"


async def new_token(api, *scope):
    token, bearer = await api.services.access.tokens.create_token(token_params(username="alice", scope=scope))
    return token, {"Authorization": f"Bearer {bearer}"}


async def report(api, headers, host, *domains, listed=True):
    installed = [{"issuer": "test", "domain": domain, "fingerprint": "f", "listed": listed} for domain in domains]
    body = {"host": host, "certificates": installed}
    assert (await api.client.post("/api/v1/certificate/report", json=body, headers=headers)).status_code == 204


async def send(api, method, headers, **fields):
    response = await api.client.open("/api/v1/certificate", method=method, json=CERTIFICATE | fields, headers=headers)
    return response.status_code


async def test_the_rate_limit_is_shown_in_minutes_and_does_not_block_a_key_replacement():
    async with open_api(common=LIMITED) as api, audited(api):
        leaked = csr_for("example.com")
        assert await send(api, "POST", api.token(), csr=leaked) == 201
        browser = await owner(api)
        page = await browser.get(f"certificate?{QUERY}")
        assert "you can renew in 48 minutes" in page.text
        assert "try again in 48 minutes" in (await browser.submit(page.form("certificate-renew"))).text

        form = (await browser.get(f"certificate-replace-key?{QUERY}")).form("certificate-replace-key")
        for _ in range(2):
            assert "said=replacing-key" in (await browser.submit(form)).goes_to
        [operation] = api.services.features.bulk.operations.list_operations()
        assert (operation.reason, operation.selector.keys) == (
            RevocationReason.keyCompromise,
            ("alice/test/example.com",),
        )
        assert await send(api, "PUT", api.token(), csr=leaked, days=30) == 400
        assert await send(api, "PUT", api.token(), csr=csr_for("example.com")) == 200
        assert len(api.harness.ca.revoked) == 1
        assert "Revoked" in (await browser.get(f"certificate?{QUERY}&tab=history")).id("versions").text
        assert await send(api, "PUT", api.token(), csr=csr_for("example.com")) == 429, "the emergency is over"
        assert "certificate.replace_key" in {entry["action"] for entry in await entries(api)}


async def test_a_revocation_for_key_compromise_resets_the_rate_limit():
    async with open_api(common=LIMITED) as api:
        assert await send(api, "POST", api.token()) == 201
        await api.client.delete("/api/v1/certificate/test/example.com?revoke=true&reason=1", headers=api.token())
        assert await send(api, "POST", api.token()) == 201


async def test_only_callers_that_ask_for_it_are_refused_a_key_that_was_revoked_without_compromise():
    async with open_api() as api:
        csr = csr_for("example.com")
        await send(api, "POST", api.token(), csr=csr)
        await api.client.delete("/api/v1/certificate/test/example.com?revoke=true", headers=api.token())
        path, body = "/api/v1/certificate?refuse_revoked_key=true", CERTIFICATE | {"csr": csr}
        assert (await api.client.post(path, json=body, headers=api.token())).status_code == 400
        assert await send(api, "POST", api.token(), csr=csr) == 201


async def test_a_token_replaces_only_keys_within_its_rights_and_only_a_few_times_a_day():
    async with open_api() as api:

        async def replace(headers, **fields):
            return (await api.client.post(REPLACE_KEY, json=CERTIFICATE | fields, headers=headers)).status_code

        await send(api, "POST", api.token(), csr=csr_for("example.com"))
        assert await replace(api.token(Scope.READ)) == 403
        assert await replace(api.token(username="bob")) == 404
        assert await replace(api.token(username="bob"), owner="alice") == 400
        assert await replace(api.token(Scope.UPDATE, domains=("other.example",), limits_reading=True)) == 404
        assert await replace(api.token(), end_tokens=["t"]) == 400
        assert await replace(api.token(), reason="certificateHold") == 400
        assert api.services.features.bulk.operations.list_operations() == []

        for _ in range(MAX_KEY_REPLACEMENTS_PER_DAY):
            assert await replace(api.token()) == 202
            assert await send(api, "PUT", api.token(), csr=csr_for("example.com")) == 200
        assert await replace(api.token()) == 429
        assert await replace(ADMIN, owner="alice") == 202


async def test_tokens_that_can_read_the_new_key_are_offered_for_revocation():
    async with open_api() as api:
        await api.services.certificates.actions.request(ALICE, certificate_params())
        leaked, _ = await new_token(api, "read")
        kept, _ = await new_token(api, "read")
        admin = await administrator(api)
        page = await admin.get(f"certificate-replace-key?{QUERY}")
        assert (leaked.id in page.text, kept.id in page.text) == (True, True)
        holder = await owner(api, Scope.UPDATE)
        form = (await holder.get(f"certificate-replace-key?{QUERY}")).form("certificate-replace-key")
        assert (await holder.post(form.action, form.with_({"end_tokens": kept.id}))).status == 403
        await admin.submit(page.form("certificate-replace-key"), end_tokens=leaked.id)
        started = await api.client.post(REPLACE_KEY, json=CERTIFICATE | {"owner": "alice"}, headers=ADMIN)
        assert [reader["id"] for reader in (await started.get_json())["readers"]] == [kept.id]


async def test_the_revoke_dialog_mentions_key_reuse_only_if_an_agent_will_request_a_certificate():
    async with open_api() as api:
        await api.services.certificates.actions.request(ALICE, certificate_params())
        _, headers = await new_token(api, "create", "read")
        admin = await administrator(api)
        await report(api, headers, "web", "example.com", listed=False)
        assert "reuse their key" not in (await admin.get(f"certificate-revoke?{QUERY}")).text
        await report(api, headers, "mail", "example.com")
        assert "reuse their key" in (await admin.get(f"certificate-revoke?{QUERY}")).text


async def test_the_revoke_dialog_says_what_each_agent_does_and_can_revoke_its_token():
    async with open_api() as api:
        await api.services.certificates.actions.request(ALICE, certificate_params())
        shared, shared_headers = await new_token(api, "create", "read")
        reading, reading_headers = await new_token(api, "read")
        await report(api, shared_headers, "mail", "example.com")
        await report(api, shared_headers, "db")
        await report(api, reading_headers, "web", "example.com", listed=False)
        admin = await administrator(api)
        page = await admin.get(f"certificate-revoke?{QUERY}")
        web, mail = (row.text for row in page.id("impact").all("li"))
        assert "will request a new certificate, with a new key" in mail
        assert "keeps the revoked certificate" in web
        assert "Shared with db" in page.text
        assert shared.id not in (await (await owner(api)).get(f"certificate-revoke?{QUERY}")).body

        form = page.form("certificate-revoke")
        await admin.submit(form, reason="cessationOfOperation", confirm="example.com", end_tokens=shared.id)
        await api.settle()
        left = {token.id for token in api.services.access.tokens.list_tokens()}
        assert (shared.id in left, reading.id in left, len(api.harness.ca.revoked)) == (False, True, 1)


@pytest.mark.parametrize("interface", ["api", "ui"])
async def test_a_lock_out_needs_consent_for_a_shared_token_and_keeps_shared_certificates_alive(interface):
    async with open_api() as api, audited(api):
        for domain in ("own.example", "shared.example", "other.example"):
            await api.services.certificates.actions.request(ALICE, certificate_params(domain=domain))
        _, headers = await new_token(api, "read")
        bystander, other_headers = await new_token(api, "read")
        await report(api, headers, "mail", "own.example", "shared.example")
        await report(api, headers, "db")
        await report(api, other_headers, "web", "shared.example", "other.example")
        body = {"owner": "alice", "host": "mail"}

        if interface == "api":
            preview = await (await api.client.post(LOCK_OUT, json=body | {"preview": True}, headers=ADMIN)).get_json()
            assert [token["shared_with"] for token in preview["tokens"]] == [["db"]]
            assert (await api.client.post(LOCK_OUT, json=body, headers=ADMIN)).status_code == 409
            assert len(api.services.access.tokens.list_tokens()) == 2
            confirmed = await api.client.post(LOCK_OUT, json=body | {"revoke_shared_tokens": True}, headers=ADMIN)
            assert confirmed.status_code == 202
        else:
            admin = await administrator(api)
            page = await admin.get("host-lock-out?owner=alice&host=mail")
            assert "Also used by db" in page.id("tokens").text
            assert "also locks out 1 other host" in page.id("field-revoke_shared_tokens").text
            unconfirmed = await admin.submit(page.form("host-lock-out"), typed="mail")
            assert (unconfirmed.status, list(unconfirmed.wrong())) == (400, ["revoke_shared_tokens"])
            await report(api, headers, "cache")
            outdated = await admin.submit(page.form("host-lock-out"), typed="mail", revoke_shared_tokens="on")
            assert (outdated.status, len(api.services.access.tokens.list_tokens())) == (409, 2)
            done = await admin.submit(outdated.form("host-lock-out"), typed="mail")
            assert done.goes_to == "hosts?said=locked-out"

        assert api.services.access.tokens.list_tokens() == [bystander]
        assert {
            (operation.kind, operation.selector.keys)
            for operation in api.services.features.bulk.operations.list_operations()
        } == {
            (BulkOperationKind.REVOKE, ("alice/test/own.example",)),
            (BulkOperationKind.REPLACE, ("alice/test/shared.example",)),
        }
        assert api.services.hosts.reports.reports_of_host("alice", "mail") == []
        succeeded = {entry["action"] for entry in await entries(api) if entry.get("status", 500) < 400}
        assert {"host.lock_out", "token.revoke"} <= succeeded


async def test_a_lock_out_revokes_a_deleted_certificate_and_names_those_that_no_host_reports():
    async with open_api() as api, audited(api):
        _, headers = await new_token(api, "create", "read", "delete")
        assert await send(api, "POST", headers) == 201
        assert await send(api, "POST", headers, domain="hidden.example.com") == 201
        await report(api, headers, "web1", "example.com", "never-existed.example.com", "..")
        assert (await api.client.delete("/api/v1/certificate/test/example.com", headers=headers)).status_code == 204
        page = await (await administrator(api)).get("host-lock-out?owner=alice&host=web1")
        assert ("was deleted, but is still valid" in page.text, "hidden.example.com" in page.text) == (True, True)

        response = await api.client.post(LOCK_OUT, json={"owner": "alice", "host": "web1"}, headers=ADMIN)
        result = await response.get_json()
        assert [(entry["key"], entry["deleted"]) for entry in result["certificates"]] == [
            ("alice/test/example.com", True)
        ]
        assert result["not_revoked"] == ["alice/test/hidden.example.com"]
        assert len(api.harness.ca.revoked) == 1
