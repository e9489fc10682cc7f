"""Edits of a certificate whose key is on its host, on every interface, and the time while the host has not answered."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest
import yaml

from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.server.services.orders import host_csrs, runner
from acme_manager.server.services.runtime import jobs
from tests.unit.host_keys.status.site import HOST_NAME, QUERY, SHOP, WWW, wait_until
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


def forbid_server_keys(site):
    settings = site.api.services.settings
    common = attrs.evolve(settings.common, server_managed_keys=False)
    settings.apply_config(attrs.evolve(settings.config, common=common))


async def edit_in_ui(site):
    browser = await administrator(site.api)
    form = (await browser.get(f"certificate-update?{QUERY}")).form("certificate-update")
    assert {"csr", "key"}.isdisjoint(form.values)
    changes = {"san": WWW, "key_type": "EC384", "reuse_key": "on"}
    assert "server_managed_keys" not in (await browser.post("certificate-update-check", form.with_(changes))).text
    confirmation = await browser.submit(form, **changes)  # the host gets a key for another name
    response = await browser.submit(confirmation.form("certificate-update"))
    assert response.status == 303, response.said
    await wait_until(lambda: site.is_waiting)
    page = await browser.follow(response)
    assert page.has_form("certificate-cancel-order")
    return page.text


async def edit_in_cli(site):
    output = await site.cli(f"certificate update {SHOP} --add-domain {WWW} --key-type ec384 --reuse-key --yes", 4)
    assert "certificate cancel-order" in output
    return output


async def edit_with_apply(site):
    document = yaml.safe_load((await site.run_cli("export")).stdout)
    (certificate,) = document["certificates"]
    certificate.update(san=[WWW], key_type="ec384", reuse_key=True)
    file = site.world.folder / "certificates.yml"
    file.write_text(yaml.safe_dump({"version": 1, "certificates": [certificate]}))
    output = await site.cli(f"apply -f {file} --yes", 4)
    assert "Waiting for its host" in output
    assert "certificate cancel-order" in output
    return output


async def edit_in_api(site):
    problem = await site.world.send("PUT", "", 503, san=WWW, key_type="ec384", reuse_key=True)
    assert "cancel the order" in problem["remedy"]
    return problem["detail"]


@pytest.mark.parametrize("edit", [edit_in_ui, edit_in_cli, edit_with_apply, edit_in_api])
async def test_edit_is_pending_until_the_host_answers_also_without_server_keys(site, edit):
    forbid_server_keys(site)
    output = await edit(site)
    assert f"a CSR from the host {HOST_NAME} for {SHOP}" in output
    assert not site.world.certificate.san
    await site.answer()
    certificate = site.world.certificate
    assert (certificate.san, certificate.encryption, certificate.reuse_key) == (WWW, "ECDSA-384", True)
    assert site.world.read_served_key(site.host)


async def test_cli_changes_the_primary_domain(site):
    uid = site.world.certificate.uid
    await site.cli(f"certificate update {SHOP} --domain {WWW} --allow-in-use --yes", 4)
    await site.host.run()
    (certificate,) = site.api.harness.state.certificates.records()
    assert (certificate.domain, certificate.uid, bool(certificate.key_token)) == (WWW, uid, True)


@pytest.mark.parametrize("interface", ["ui", "cli"])
async def test_edit_stays_pending_after_an_hour_and_can_be_cancelled(site, interface, monkeypatch):
    before = site.world.certificate
    await site.start_pending_edit()
    site.advance(minutes=90)
    monkeypatch.setattr(jobs, "MAX_ATTEMPT_DURATION", timedelta())
    assert not site.api.harness.jobs.is_stalled(before.key)
    assert await site.list_alerts() == []
    if interface == "cli":
        assert "An edit is pending" in await site.cli(f"certificate show {SHOP}")
        await site.cli(f"certificate cancel-order {SHOP} --yes")
    else:
        browser = await administrator(site.api)
        assert "Waiting for its host" in (await browser.get()).text
        assert "Interrupted" not in (await browser.get(f"certificate?{QUERY}&tab=history")).text
        page = await browser.get(f"certificate?{QUERY}")
        assert "An edit is pending" in page.text
        assert (await browser.submit(page.form("certificate-cancel-order"))).goes_to
    await site.world.run(site.host)
    assert site.world.certificate == before
    assert "csr_wait" not in (await site.get_details())["attempts"][0]


async def test_timeout_blames_the_host_and_not_the_ca(site, monkeypatch):
    monkeypatch.setattr(runner, "_MAX_BACKGROUND_SECONDS", 0.0)
    monkeypatch.setattr(host_csrs, "_MIN_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(host_csrs, "_CALLER_WAIT_SECONDS", 60.0)
    problem = await site.world.send("PUT", "", 500, san=WWW)
    assert "Start the agent" in problem["remedy"]
    details = await site.get_details()
    assert details["attempts"][0]["cause"] == "host_csr"
    assert f"{HOST_NAME} has not sent a CSR" in details["message"]


async def test_interfaces_say_where_the_key_is_and_since_when(site):
    first = await site.get_details()
    assert (first["key_host"], first["key_certified_at"]) == (HOST_NAME, first["issued_at"])
    assert f"Key kept on: {HOST_NAME}" in " ".join((await site.cli(f"certificate show {SHOP}")).split())
    assert f"host,{HOST_NAME},{first['key_certified_at']}" in await site.cli("certificate list --csv")
    page = await (await administrator(site.api)).get(f"certificate?{QUERY}")
    assert f"Key kept on {HOST_NAME} Key first used" in page.text

    site.advance(days=1)
    await site.world.send("POST", "/renew")
    rotated = await site.get_details()
    assert rotated["key_certified_at"] == rotated["issued_at"] != first["issued_at"]

    site.advance(days=1)
    await site.world.send("POST", "/renew")  # with the last CSR, because the host has not run
    kept = await site.get_details()
    assert kept["key_certified_at"] == rotated["issued_at"] != kept["issued_at"]


async def test_queued_edit_with_a_repeated_csr_survives_a_renewal(site):
    services = site.api.services
    edited = site.world.certificate
    caller = build_administrator_token("alice")
    params = CertificateParams(issuer="test", domain=SHOP, san=WWW, csr=edited.csr)
    queued = await services.features.queued_requests.add(caller, None, params, ["approval"], edited)
    await site.world.send("POST", "/renew")
    assert site.world.certificate.csr != edited.csr
    assert services.certificates.actions.find_changes_requiring_reissue(caller, queued.params) == ["san"]


async def test_prune_keeps_an_undeclared_certificate_until_its_key_is_on_the_server(site):
    file = site.world.folder / "certificates.yml"
    file.write_text("version: 1\ncertificates: []\n")
    output = await site.cli(f"apply -f {file} --prune --yes --allow-in-use")
    assert f"left on the server: certificate alice/test/{SHOP}" in output
    await site.world.send("POST", "/move-key", to="server")
    assert "1 to delete" in await site.cli(f"diff -f {file} --prune", 1)
