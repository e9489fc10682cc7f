"""The alert about a failed edit ends when the user takes the edit back, in the web UI, the CLI and the API."""

from __future__ import annotations

import pytest
from structlog.testing import capture_logs

from acme_manager.common.errors import IssuanceFailed
from tests.unit.admin_cli.cli import Cli
from tests.unit.server.access.harness import DOMAIN, open_scene
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import owner

QUERY = "owner=alice&issuer=test&domain=example.com"
TYPO = "wwww.shop.example"


async def refuse(_step):
    raise IssuanceFailed(f"the CA refuses {TYPO}")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("address", "form"),
    [
        ("", "certificate-dismiss"),
        (f"certificate?{QUERY}", "certificate-dismiss"),
        (f"certificate-update?{QUERY}", "certificate-update"),
    ],
)
async def test_form_ends_the_alert(monkeypatch, address, form):
    async with open_api() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        monkeypatch.setattr(api.harness.ca, "_before", refuse)
        with pytest.raises(IssuanceFailed):
            await api.harness.certificates.update(ALICE, certificate_params(san="wwww.example.com"))
        alice = await owner(api)
        assert "The edit was not applied" in (await alice.get()).root.text
        await alice.submit((await alice.get(address)).form(form))
        assert "Request failed" not in (await alice.get()).root.text
        assert not (await alice.get(f"certificate?{QUERY}")).has_form("certificate-dismiss")
        assert await api.harness.certificates.get(stored.certificate.id) == stored


@pytest.mark.exhaustive
async def test_commands_end_the_alert_but_an_unrelated_edit_does_not(tmp_path, monkeypatch):
    update = f"certificate update {DOMAIN} --yes"
    with capture_logs():
        async with open_scene(tmp_path) as scene, serving(scene.acme_test_server.http.app) as server:
            cli = Cli(scene, server.url)
            monkeypatch.setattr(scene.harness.ca, "_before", refuse)
            for correction in ("alert dismiss {id}", f"{update} --domain {DOMAIN}", f"{update} --remove-domain {TYPO}"):
                await cli.run(f"{update} --add-domain {TYPO}", expect=1)
                await cli.run(f"{update} --add-label run={len(correction)}")
                await cli.run(f"{update} --remove-domain {TYPO[1:]}x", expect=2)
                (alert,) = await cli.json("alert list refuses")
                await cli.run(correction.format(id=alert["id"]))
                assert await cli.json("alert list refuses") == []
            await cli.run(f"{update} --remove-domain {TYPO}", expect=2)
            # The CA is still refusing, so a check fails.
            assert "key_type: ec256 -> ec384" in await cli.text(f"{update} --key-type ec384 --dry-run", expect=4)


async def test_audit_detail_names_the_default_key_type():
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        details = []
        await api.harness.certificates.update(ALICE, certificate_params(key_type="ec384"), on_changes=details.append)
        assert "key type: ec256" in details[0]
