"""What a host's proposal leaves unselected, and which settings of the old client a new certificate gets."""

from __future__ import annotations

from unittest.mock import AsyncMock

import attrs
import pytest
from cryptography import x509
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from tests.support.tls import authority
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import BLOG, DEAD, SHOP, MigratingHost, make_lookup, propose

pytestmark = pytest.mark.exhaustive

MAIL_RECORD = f"_25._tcp.{SHOP}"
DIGEST = "ab" * 32
ISSUER_CA = {"name": "CN=Test", "acme_host": "ca.test", "is_private": True}
PUBLIC_CA = {"name": "CN=Public", "acme_host": "public.test"}


async def find_reason(api, proposed):
    """Return why a certificate is not selected, which the host and the person must both learn."""
    host = await MigratingHost.create(api.client)
    draft_reasons = (await host.examine(proposed))["unselected_reasons"]
    status = await host.submit(proposed)
    assert await host.submit(proposed) == status
    assert status["unselected_reasons"] == draft_reasons
    assert (await host.examine(proposed))["unselected_reasons"] == {}, "the enrollment token is used up"
    (shown,) = (await host.review())["certificates"]
    reason = draft_reasons.get(proposed["key"], "")
    assert (shown["unselected_reason"], shown["selected"]) == (reason, not reason)
    return reason


@pytest.mark.parametrize(
    ("record", "current_ca", "expected"),
    [
        ("3 1 1", ISSUER_CA, "pins the key"),
        ("3 1 1", None, "pins the key"),
        ("2 1 1", PUBLIC_CA, "pins the CA"),
        ("2 1 1", ISSUER_CA, ""),
        ("1 1 1", PUBLIC_CA, ""),  # mail servers ignore this usage
    ],
)
async def test_tlsa_record_that_may_stop_matching_deselects(record, current_ca, expected):
    lookup = make_lookup()
    lookup.records_of[f"{MAIL_RECORD} TLSA"] = [f"{record} {DIGEST}"]
    async with open_api(lookup=lookup) as api:
        reason = await find_reason(api, propose(BLOG, SHOP, current_ca=current_ca))
        assert f"{MAIL_RECORD} {expected}" in reason if expected else not reason


@pytest.mark.parametrize("fault", ["failing", "silent"])
async def test_failed_tlsa_lookup_deselects_only_a_key_that_is_kept(fault, autojump_clock):
    lookup = make_lookup()
    getattr(lookup, fault).add(MAIL_RECORD)
    async with open_api(lookup=lookup) as api:
        assert f"{MAIL_RECORD} has failed" in await find_reason(api, propose(SHOP, reuse_key=True))
        assert not await find_reason(api, propose(SHOP))


async def test_tlsa_records_are_not_looked_up_if_the_check_is_off():
    lookup = make_lookup()
    async with open_api(lookup=lookup, common=CommonConfig(tlsa_check=False)) as api:
        assert not await find_reason(api, propose(SHOP, reuse_key=True))
    assert not [query for query in lookup.asked if "TLSA" in query]


async def test_private_ca_deselects_unless_the_issuer_uses_that_ca(monkeypatch):
    root = authority().cert_pem.bytes()
    key_id = x509.load_pem_x509_certificate(root).extensions.get_extension_for_class(x509.SubjectKeyIdentifier)
    company_ca = {"name": "CN=Company\x1b", "key_id": key_id.value.digest.hex(), "is_private": True}
    async with open_api(lookup=make_lookup()) as api:
        assert "private CA 'CN=Company '" in await find_reason(api, propose(SHOP, current_ca=company_ca))
        assert not await find_reason(api, propose(SHOP, current_ca=ISSUER_CA))
        assert not await find_reason(api, propose(SHOP, current_ca=PUBLIC_CA))
        monkeypatch.setattr(IssuerRegistry, "is_private_ca", lambda *_: True)
        assert await find_reason(api, propose(SHOP, current_ca=company_ca))
        api.harness.ca.fetch_trust_bundle = AsyncMock(return_value=TrustBundle(roots=root.decode(), revoked=""))
        assert not await find_reason(api, propose(SHOP, current_ca=company_ca))


async def test_names_that_no_challenge_can_validate_deselect():
    async with open_api(lookup=make_lookup()) as api:
        assert "missing from DNS" in await find_reason(api, propose(DEAD))
        assert not await find_reason(api, propose(SHOP, DEAD)), "the person can drop the name"
        issuer = api.services.issuers._issuers["test"]
        automatic = attrs.evolve(issuer.config, http_challenge="", is_stored=True)
        api.services.issuers._issuers["test"] = type(issuer)(automatic, api.harness.ca)
        assert "acme-manager dns create" in await find_reason(api, propose("*.example.com"))


@pytest.mark.parametrize(
    ("profile", "is_required", "ordered"), [("short", True, "short"), ("other", True, ""), ("other", False, "")]
)
async def test_new_certificate_keeps_its_key_and_an_offered_profile(profile, is_required, ordered):
    async with open_api(lookup=make_lookup()) as api:
        api.harness.ca.said = replace(api.harness.ca.said, profiles={"short": ""})
        host = await MigratingHost.create(api.client, names=[SHOP])
        status = await host.submit(propose(SHOP, reuse_key=True, profile=profile, requires_profile=is_required))
        assert bool(status["unselected_reasons"]) == (is_required and not ordered)
        assert not status["warnings"], "a warning would change the host's exit code"
        issued = (await host.order(SHOP))[SHOP]
        assert (issued["reuse_key"], issued["entry"].get("profile", "")) == (True, ordered)
        assert [request.profile for request in api.harness.ca.requests] == [ordered]


@pytest.mark.parametrize(("profile", "ordered"), [("", "default"), ("other", "default"), ("short", "short")])
async def test_issuer_default_applies_unless_the_old_client_has_an_offered_profile(profile, ordered):
    async with open_api(lookup=make_lookup()) as api:
        api.harness.ca.said = replace(api.harness.ca.said, profiles={"short": "", "default": ""})
        settings = api.services.settings
        issuers = {**settings.issuers, "test": attrs.evolve(settings.issuers["test"], default_profile="default")}
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
        host = await MigratingHost.create(api.client, names=[SHOP])
        await host.submit(propose(SHOP, profile=profile))
        await host.order(SHOP)
        assert [request.profile for request in api.harness.ca.requests] == [ordered]
