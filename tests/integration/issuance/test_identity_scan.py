"""Certificates that an earlier release has issued with unrequested identities raise an alert until they are revoked."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial

import pytest
from structlog.testing import capture_logs

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.versions.model import Verdict
from acme_manager.server.services.certificates import identity_scan
from acme_manager.server.services.certificates.identity_scan import IdentityScan
from tests.fakes import unusual_csr as csrs
from tests.integration.issuance.helpers import without_csr_checks
from tests.integration.issuance.pki_site import open_pki_site
from tests.integration.site import case
from tests.unit.server.web.browser import administrator, owner


@contextmanager
def as_earlier_release():
    with without_csr_checks(), pytest.MonkeyPatch.context() as patch:
        patch.setattr("acme_manager.server.services.impact.version_check.check_version", lambda *_: Verdict())
        yield


def request_for(name, *, hidden=""):
    subject = [csrs.rdn((csrs.CN, text)) for text in (name, hidden) if text]
    csr = csrs.build_csr(subject, [csrs.extension_request(csrs.san(name))])
    return {"issuer": "private", "domain": name, "csr": csrs.as_parameter(csr)}


async def alerts(browser):
    """Return the texts of these alerts on the home page, by their titles."""
    active = (await browser.json()).json["troubles"]
    return {alert["title"]: alert["detail"] for alert in active if alert["key"].startswith("identities")}


async def issue_some(site, headers):
    """Fill storage, and return the certificates with a hidden name by their domain."""
    misissued = {}
    with as_earlier_release():
        for name in ("current", "earlier", "deleted"):
            _, misissued[name] = await site.call("POST", "", headers, **request_for(name, hidden=f"admin-{name}"))
    assert (await site.call("PUT", "", headers, **request_for("earlier")))[0] == 200
    assert (await site.call("DELETE", "/private/deleted?revoke=false", headers))[0] == 204
    # Its earlier version rightly has a name that the record no longer has.
    assert (await site.call("POST", "", headers, issuer="private", domain="edited", san="removed"))[0] == 201
    assert (await site.call("PUT", "", headers, issuer="private", domain="edited"))[0] == 200
    return misissued


async def test_wrongly_issued_certificates_raise_alerts_until_revoked(tmp_path, monkeypatch):
    async with open_pki_site(tmp_path) as site:
        harness, admin = site.acme_server.harness, await administrator(site.api)
        revocations = harness.removal.revocations
        make_scan = partial(
            IdentityScan,
            deps=harness.base,
            revocations=revocations,
            unrevoked=revocations.unrevoked,
            versions=revocations.versions,
        )
        misissued = await issue_some(site, site.api.token())
        scan = make_scan()

        with case("a scan continues after a storage outage"):
            read, reads = harness.storage.get, []

            async def failing_once(key, version=None):
                reads.append(key)
                if len(reads) == 2:
                    raise StorageUnavailable("sealed")
                return await read(key, version)

            monkeypatch.setattr(harness.storage, "get", failing_once)
            with pytest.raises(StorageUnavailable):
                await scan.run_once()
            with capture_logs() as logs:
                assert await scan.run_once() == {"findings": 3}
            assert {line["serial"] for line in logs if "serial" in line} == {
                issued["serial"] for issued in misissued.values()
            }

        details = await alerts(admin)
        assert len(details) == 3
        for name, issued in misissued.items():
            detail = details[get_runbook_entry("identities").format_title(f"alice/private/{name}")]
            assert f"{issued['serial']} from the issuer private also certifies CN=admin-{name}, DNS:admin" in detail
            assert get_runbook_entry("identities").advice in detail
        assert await alerts(await owner(site.api)) == {}

        with case("the report is limited, and says how many it leaves out"), monkeypatch.context() as patch:
            patch.setattr(identity_scan, "MAX_LISTED_FINDINGS", 1)
            await scan.run_once()
            assert "Unrequested identities in 2 more certificates" in await alerts(admin)

        with case("revoked here, or directly in the engine"):
            await site.bao.api("POST", "pki/revoke", {"certificate": misissued["deleted"]["cert"]})
            await site.bao.api("GET", "pki/crl/rotate")
            await revocations.revoke_replaced(CertificateId("alice", "private", "earlier"), None)
            assert await scan.run_once() == {"findings": 1}
            await harness.removal.delete(CertificateId("alice", "private", "current"), revoke=True)

        await scan.run_once()
        reads.clear()
        assert await make_scan().run_once() == {}
        assert reads == [], "a clean result is final"
