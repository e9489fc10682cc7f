"""Tests transferring certificates and their keys to another owner, without new orders."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import StorageDenied
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.disclosure import KeyDisclosure, derive_key_identifier
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

CERTIFICATE = "/api/v1/certificate/test/example.com"
THEIRS = CertificateId("alice", "test", "example.com")
NOTHING = {"selected": 1, "changed": 0, "left": 0, "failed": 0, "errors": {}}


async def transfer(api: Api, to: str = "web", **more: object) -> dict[str, Any]:
    body = {"names": ["example.com"], "to": to, **more}
    return await (await api.client.post("/api/v1/operations/transfer", json=body, headers=ADMIN)).get_json()


async def test_certificate_is_transferred_and_transferred_back() -> None:
    async with open_api() as api, audited(api):
        alice, web = api.token(), api.token(username="web")
        await api.services.certificates.actions.request(ALICE, certificate_params())
        first = api.harness.state.certificates.get(THEIRS.key)
        await api.services.certificates.actions.renew(THEIRS, "for a second one, beside the first")
        before, placed = await (await api.client.get(CERTIFICATE, headers=alice)).get_json(), len(api.harness.ca.placed)

        assert (await transfer(api, preview=True))["changed"] == 1
        assert (await api.client.get(CERTIFICATE, headers=alice)).status_code == 200
        assert await transfer(api) == NOTHING | {"changed": 1}
        assert await transfer(api) == NOTHING
        after = await (await api.client.get(CERTIFICATE, headers=web)).get_json()
        same = ("serial", "private_key", "cert", "fingerprint")
        assert [after[name] for name in same] == [before[name] for name in same]
        assert (after["owner"], len(api.harness.ca.placed)) == ("web", placed)

        assert (await api.client.delete(f"{CERTIFICATE}?revoke=true", headers=alice)).status_code == 404
        there = {"issuer": "test", "domain": "example.com"}
        assert (await api.client.post("/api/v1/certificate/restore", json=there, headers=alice)).status_code == 404
        for token, detail in ((alice, "now web/test/example.com"), (web, "before alice/test/example.com")):
            (noted,) = await entries(api, "?action=certificate.transfer", token)
            assert (noted["detail"], noted["actor"]) == (detail, "API key")

        assert (await transfer(api, "alice"))["changed"] == 1
        assert (await api.client.delete(f"{CERTIFICATE}?revoke=true", headers=alice)).status_code == 204
        revoked = {
            match.info.serial for match in await api.harness.removal.revocations.find_by_serial(first.serial, [THEIRS])
        }
        assert (len(api.harness.ca.revoked), revoked) == (2, set())


@pytest.mark.parametrize("renewed", [(), ("alice",), ("web",), ("alice", "web"), ("web", "alice")], ids=str)
async def test_repeating_request_completes_interrupted_transfer(renewed: Sequence[str]) -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        web = api.token(username="web")
        await api.services.certificates.actions.request(ALICE, certificate_params())
        purge = api.harness.storage.purge

        async def denied(key: str) -> None:
            raise StorageDenied(f"Vault denies delete on {key}")

        api.harness.storage.purge = denied  # type: ignore[method-assign]
        assert list((await transfer(api))["errors"]) == [THEIRS.key]
        api.harness.storage.purge = purge  # type: ignore[method-assign]
        latest = api.harness.state.certificates.get(THEIRS.key)
        for owner in renewed:
            clock.at += timedelta(hours=1)
            latest = (
                await api.services.certificates.actions.renew(replace(THEIRS, owner=owner), "it is due")
            ).certificate
        api.harness.state.unpublish_certificate("web/test/example.com")  # as if storage had not confirmed the copy
        assert await transfer(api) == NOTHING | {"changed": 1}
        (left,) = api.harness.state.certificates.records()
        assert (left.owner, left.serial) == ("web", latest.serial)
        assert (await api.client.delete(f"{CERTIFICATE}?revoke=true", headers=web)).status_code == 204
        assert len(api.harness.ca.revoked) == len(api.harness.ca.placed)


@pytest.mark.parametrize("case", ["a host", "an ACME client", "a known key", "one that is there"])
async def test_certificates_in_use_or_in_conflict_are_not_transferred(case: str) -> None:
    async with open_api() as api, audited(api):
        api.token(username="web")
        await api.services.certificates.actions.request(ALICE, certificate_params())
        if case == "a host":
            installed = InstalledCertificate(issuer="test", domain="example.com")
            api.services.hosts.reports.accept_report(
                "alice", AgentHostReport(host="web1", version="1", certificates=(installed,))
            )
        elif case == "an ACME client":
            present = api.harness.state.certificates.get(THEIRS.key)
            api.harness.state.publish_certificate(replace(present, acme_account="certbot"))
        elif case == "a known key":
            key = derive_key_identifier(api.harness.state.certificates.get(THEIRS.key))
            api.harness.state.disclosures.publish(
                THEIRS.key, KeyDisclosure(certificate=THEIRS.key, key=key, found_at=0)
            )
        else:
            await api.services.certificates.actions.request(attrs.evolve(ALICE, username="web"), certificate_params())
        result = await transfer(api, owners=["alice"])
        reasons = {
            "a host": "the host web1 uses this certificate",
            "an ACME client": "an ACME client renews this certificate",
            "a known key": "private key was exposed",
        }
        assert reasons.get(case, "web/test/example.com") in result["errors"][THEIRS.key]
        assert api.harness.state.certificates.get(THEIRS.key) is not None
        assert (await transfer(api, preview=True))["errors"] == (result["errors"] if case in reasons else {})
        await transfer(api, "wed")
        refused, failed = await entries(api, "?action=certificate.transfer")
        assert (refused["status"], failed["status"]) == (400, 502)
        assert result["errors"][THEIRS.key] in failed["error"]


async def test_invalid_transfer_is_rejected() -> None:
    async with open_api() as api:
        api.token(username="web-team")
        await api.services.certificates.actions.request(ALICE, certificate_params())
        assert "did you mean 'web-team'" in (await transfer(api, "web-taem"))["detail"]
        assert "this server's own" in (await transfer(api, "acme-server"))["detail"]


@pytest.mark.usefixtures("full_layout")
async def test_selected_certificates_are_transferred_in_ui() -> None:
    async with open_api() as api:
        api.token(username="web")
        await api.services.certificates.actions.request(ALICE, certificate_params())
        admin = await administrator(api)
        form = (await admin.get("certificates")).form("operation-preview")
        (certificate,) = api.services.certificates.actions.list(ALICE.read_access)
        form_page = await admin.post("certificates-owner", form.with_({"serials": certificate.serial}))
        assert form_page.root.one("h1").text == "Change the owner of 1 certificate"
        error_page = await admin.submit(form_page.form("certificates-transfer"), to="wed")
        assert (error_page.status, error_page.form("certificates-transfer").values["to"]) == (400, "wed")
        done = await admin.submit(error_page.form("certificates-transfer"), to="web ")
        assert "Transferred 1 certificate" in done.said
        assert [certificate.owner for certificate in api.harness.state.certificates.records()] == ["web"]
