"""An issuer's default profile, in orders, checks and alerts."""

from __future__ import annotations

from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
from msgspec.structs import replace

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import CA, send
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.issuer_settings.forms import fill_in

WITH_DEFAULT = CA | {"default_profile": "tlsserver"}


@asynccontextmanager
async def open_api_with_profiles():
    """Open a node with the issuer `ca`, whose CA offers two profiles."""
    async with open_api(clock=MovableClock()) as api:
        api.harness.ca.said = replace(api.harness.ca.said, profiles={"classic": "", "tlsserver": ""})
        await send(api, "PUT /issuers/ca", 201, CA)
        yield api


async def request_certificate(api, name, **fields):
    params = certificate_params(issuer="ca", domain=f"{name}.example.com", name=name, **fields)
    await api.harness.certificates.request(ALICE, params)


async def renew(api, name):
    """Renew a certificate, and return the profile of the order."""
    await api.harness.certificates.renew(CertificateId("alice", name=name), "test")
    return api.harness.ca.requests[-1].profile


@pytest.mark.exhaustive
async def test_default_applies_to_renewals_and_requests_until_it_is_removed():
    async with open_api_with_profiles() as api:
        await request_certificate(api, "old")
        assert (await send(api, "PUT /issuers/ca", 200, WITH_DEFAULT))["default_profile"] == "tlsserver"
        await request_certificate(api, "new")
        await request_certificate(api, "own", profile="classic")
        assert [request.profile for request in api.harness.ca.requests] == ["", "tlsserver", "classic"]
        assert [await renew(api, name) for name in ("old", "own")] == ["tlsserver", "classic"]
        await send(api, "PUT /issuers/ca", 200, CA)
        assert [await renew(api, name) for name in ("old", "new")] == ["", ""]


@pytest.mark.exhaustive
async def test_default_that_the_ca_lacks_fails_the_tests_and_blocks_renewals():
    async with open_api_with_profiles() as api:
        await request_certificate(api, "web")
        await request_certificate(api, "own", profile="classic")
        api.harness.base.clock.at += timedelta(days=10)  # the expiry is now within the horizon of the forecast
        await send(api, "PUT /issuers/ca", 200, CA | {"default_profile": "tlsservr"})
        result = await send(api, "POST /issuers/ca/test", 200)
        assert (result["ok"], "one of: classic, tlsserver" in result["error"]) == (False, True)
        assert "'tlsservr': 1 certificate can't be renewed" in str(await send(api, "GET /alerts", 200))
        blocked = str(await send(api, "GET /health", 200))
        assert ("alice/web" in blocked, "alice/own" in blocked) == (True, False)
        body = {"issuer": "ca", "domain": "new.example.com"}
        response = await api.client.post("/api/v1/certificate/check", json=body, headers=api.token())
        assert "the issuer's 'default_profile'" in await response.get_data(as_text=True)

        await send(api, "PUT /issuers/ca", 200, WITH_DEFAULT)
        assert (await send(api, "POST /issuers/ca/test", 200))["ok"]
        assert "tlsservr" not in str(await send(api, "GET /alerts", 200))


async def test_change_names_the_certificates_that_exceed_the_limits_of_the_default():
    async with open_api_with_profiles() as api:
        lets_encrypt = {"ca_dir_url": KNOWN_CAS["letsencrypt"].ca_dir_url}  # the fake CA answers for every URL
        await send(api, "PUT /issuers/ca", 200, lets_encrypt)
        await request_certificate(api, "many", san=",".join(f"n{number}.example.com" for number in range(25)))
        saved = await send(api, "PUT /issuers/ca", 200, WITH_DEFAULT | lets_encrypt)
        assert "only 25 names with the issuer's default profile 'tlsserver'" in saved["warning"]


async def test_default_is_refused_for_the_private_ca():
    async with open_api_with_profiles() as api:
        private = {"type": "vault-pki", "role": "servers", "default_profile": "tlsserver"}
        assert "'default_profile' is only valid for an ACME CA" in await send(api, "PUT /issuers/own", 400, private)


@pytest.mark.exhaustive
async def test_form_saves_the_default_and_keeps_it_in_later_edits():
    async with open_api_with_profiles() as api:
        admin = await administrator(api)
        await fill_in(admin, "issuer-edit?edited=ca", default_profile="tlsserver")
        await fill_in(admin, "issuer-edit?edited=ca", description="Public")
        issuer = api.services.settings.issuers["ca"]
        assert (issuer.default_profile, issuer.description) == ("tlsserver", "Public")
        assert "Default profile" in (await admin.get("issuer?name=ca")).text


@pytest.mark.exhaustive
async def test_issuer_without_certificates_is_not_healthy_with_a_default_that_the_ca_lacks():
    async with open_api_with_profiles() as api:
        admin = await administrator(api)
        for profile, is_offered in (("tlsservr", False), ("tlsserver", True)):
            await send(api, "PUT /issuers/ca", 200, CA | {"default_profile": profile})
            assert (await send(api, "POST /issuers/ca/test", 200))["ok"] == is_offered
            assert ("Renewals will fail" not in (await admin.get("issuers")).text) == is_offered
            assert ("one of: classic, tlsserver" not in str(await send(api, "GET /issuers", 200))) == is_offered
