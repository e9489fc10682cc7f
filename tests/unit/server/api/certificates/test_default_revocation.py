"""`common.revoke_by_default` revokes for API clients that omit `revoke`, and for nobody else."""

from __future__ import annotations

from contextlib import asynccontextmanager

import attrs
import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from tests.fakes.ca import MemoryCa
from tests.unit.admin_cli.declarative.site import Site
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.socket_server import open_server
from tests.unit.server.services.features.imports.buyer import Buyer, open_buyer

COMMON = CommonConfig(revoke_by_default=True)
REQUEST = {"name": "web", "issuer": "test", "domain": "example.com"}
REISSUE = REQUEST | {"san": "www.example.com"}


@asynccontextmanager
async def open_owner(**options):
    """Yield an API client that has the certificate `alice/web`."""
    async with open_buyer(common=COMMON, **options) as owner:
        await owner.send("POST", "certificate", 201, **REQUEST)
        yield owner


async def list_preview_warnings(owner):
    update = {"id": "alice/web", "names": ["example.com", "www.example.com"]}
    previews = [
        await owner.send("POST", "impact", action="delete", certificates=["alice/web"]),
        await owner.send("POST", "impact", action="update", certificate_updates=[update]),
    ]
    return [warning for preview in previews for warning in preview["impacts"][0]["warnings"]]


@pytest.mark.exhaustive
async def test_update_and_deletion_revoke_as_previewed_and_audited():
    async with open_owner() as owner, audited(owner.api):
        assert ["revoke_by_default" in warning for warning in await list_preview_warnings(owner)] == [True, True]
        assert "still_valid" not in await owner.send("PUT", "certificate", **REISSUE)
        assert len(owner.api.harness.ca.revoked) == 1
        await owner.send("DELETE", "certificate/web", 204)
        assert len(owner.api.harness.ca.revoked) == 2
        await owner.send("POST", "certificate/restore", 404, name="web")
        noted = [entry["action"] for entry in await entries(owner.api) if "revoke_by_default" in str(entry)]
        assert noted == ["certificate.revoke", "certificate.update"]


@pytest.mark.exhaustive
async def test_explicit_false_wins_also_over_a_repeated_request():
    async with open_owner() as owner:
        await owner.send("PUT", "certificate", **REISSUE, Revoke=False)
        await owner.send("PUT", "certificate", **REISSUE)
        await owner.send("DELETE", "certificate/web?revoke=false", 204)
        await owner.send("DELETE", "certificate/web", 404)
        await owner.send("POST", "certificate/restore", name="web")
        assert owner.api.harness.ca.revoked == []


async def test_renewal_and_label_change_revoke_nothing():
    async with open_owner() as owner:
        await owner.send("POST", "certificate/renew", name="web")
        await owner.send("PUT", "certificate", **REQUEST, labels="team=web")
        assert owner.api.harness.ca.revoked == []


async def test_misplaced_revoke_and_missing_scope_are_refused():
    async with open_owner() as owner:
        await owner.send("PUT", "certificate?revoke=false", 400, **REISSUE)
        await owner.send("PUT", "certificate", 400, **REISSUE, revoke_old=False)
        await owner.send("DELETE", "certificate/web", 400, revoke=False)
        reader = Buyer(owner.api, owner.api.token(Scope.READ, Scope.CREATE))
        await reader.send("PUT", "certificate", 403, **REISSUE)
        await reader.send("DELETE", "certificate/web", 403)
        assert owner.api.harness.ca.revoked == []


async def test_certificate_stays_valid_if_the_ca_fails(autojump_clock):
    failing_steps = set()

    async def fail_step(step):
        if step in failing_steps:
            raise IssuerUnavailable("the CA is down")

    async with open_owner(ca=MemoryCa(fail_step)) as owner:
        failing_steps.add("order")
        await owner.send("PUT", "certificate", 503, **REISSUE)
        failing_steps.add("revoke")
        await owner.send("DELETE", "certificate/web", 503)
        await owner.send("GET", "certificate/web")
        await owner.send("DELETE", "certificate/web?revoke=false", 204)
        assert owner.api.harness.ca.revoked == []


async def test_certificates_from_imports_and_acme_clients_are_only_deleted():
    async with open_owner() as owner:
        await owner.buy()
        await owner.api.services.certificates.actions.modify_record(
            CertificateId("alice", name="web"),
            lambda stored: attrs.evolve(stored, certificate=replace(stored.certificate, acme_account="account")),
        )
        await owner.send("DELETE", "certificate/shop", 204)
        await owner.send("DELETE", "certificate/web", 204)
        assert owner.api.harness.ca.revoked == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("user_agent", ["acme-manager/0.6.0", "acme-manager-client/0.1.0+3914.g7dfa86b3"])
async def test_unsupported_cli_and_agent_are_refused_instead_of_revoking(user_agent):
    async with open_owner() as owner:
        owner.headers["User-Agent"] = user_agent
        for method, path, body in (("PUT", "certificate", REISSUE), ("DELETE", "certificate/web", {})):
            assert "0.7.0 or later" in (await owner.send(method, path, 400, **body))["detail"]
        assert (len(owner.api.harness.ca.issued), owner.api.harness.ca.revoked) == (1, [])


async def test_cli_and_agent_get_no_warning_because_they_send_revoke():
    async with open_owner() as owner:
        for user_agent in ("acme-manager/0.7.0 (interactive)", "acme-manager-client/0.7.0"):
            owner.headers["User-Agent"] = user_agent
            assert await list_preview_warnings(owner) == []


@pytest.mark.exhaustive
async def test_cli_revokes_nothing():
    declaration = "version: 1\ncertificates:\n- {owner: web, name: %s, issuer: test, domain: %s}\n"
    async with open_server(common=COMMON) as server:
        site = Site(server)
        with capture_logs():
            await site.apply(declaration % ("first", "a.example"))
            await site.apply(declaration % ("first", "b.example"))
            await site.apply(declaration % ("second", "c.example"), "--prune")
            await site.run("certificate", None, "update", "web/second", "--add-domain", "d.example", "--yes")
            await site.run("certificate", None, "delete", "web/second", "--yes")
        assert site.list_certificates() == []
        assert len(server.api.harness.ca.issued) == 4
        assert server.api.harness.ca.revoked == []
