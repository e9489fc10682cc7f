"""A key that the server generated is kept across renewals on request, and never after it has leaked."""

from __future__ import annotations

import pytest

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.request_bodies import RevocationReason
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness


@pytest.mark.exhaustive
@pytest.mark.parametrize("reuse_key", [True, False, None])
async def test_renewals_and_edits_keep_the_key_only_on_request(reuse_key):
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params(reuse_key=reuse_key))
        renewed = await harness.certificates.renew(first.certificate.id, "test")
        # Leaves out `reuse_key`.
        edited = await harness.certificates.update(ALICE, certificate_params(san="www.example.com"))
        assert len({first.cert, renewed.cert, edited.cert}) == 3
        assert len({first.private_key, renewed.private_key, edited.private_key}) == (1 if reuse_key else 3)


async def test_setting_is_changed_without_an_order_through_the_api():
    async with open_api() as api:
        request = {"domain": "example.com", "issuer": "test"}

        async def send(method, **fields):
            response = await method("/api/v1/certificate", json=request | fields, headers=api.token())
            return await response.get_json()

        first = await send(api.client.post)
        for fields, expected in (({"reuse_key": True}, True), ({"labels": "a=b"}, True), ({"reuse_key": False}, None)):
            stored = await send(api.client.put, **fields)
            assert (stored.get("reuse_key"), stored["serial"]) == (expected, first["serial"])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "change", [{"key_type": "ec384"}, {"san": "www.example.com", "revoke": True, "reason": "keyCompromise"}]
)
async def test_key_is_replaced_for_another_key_type_or_a_compromise(change):
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params(reuse_key=True))
        second = await harness.certificates.update(ALICE, certificate_params(**change))
        third = await harness.certificates.renew(first.certificate.id, "test")
        assert first.private_key != second.private_key == third.private_key


async def test_key_is_replaced_after_an_earlier_version_was_revoked_for_a_compromise():
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params(reuse_key=True))
        await harness.certificates.renew(first.certificate.id, "test")
        await harness.certificates.update(
            ALICE, certificate_params(revoke=True, reason=RevocationReason.keyCompromise.name)
        )
        assert (await harness.certificates.renew(first.certificate.id, "test")).private_key != first.private_key


async def test_agent_can_ask_to_keep_the_key_while_its_token_exists():
    async with open_api() as api:
        certificates = api.harness.certificates
        first = await certificates.request(ALICE, certificate_params())
        api.harness.state.tokens.put(ALICE.id, ALICE)
        installed = InstalledCertificate(issuer="test", domain="example.com", fingerprint="a" * 64, keep_key=True)
        api.services.hosts.reports.accept_report(
            "alice", AgentHostReport(host="mx1", certificates=(installed,)), sender=ALICE.id
        )
        assert (await certificates.renew(first.certificate.id, "test")).private_key == first.private_key
        api.harness.state.tokens.remove(ALICE.id)
        assert (await certificates.renew(first.certificate.id, "test")).private_key != first.private_key
