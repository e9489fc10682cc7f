"""The tab Installation answers for each target, and its snippets work whatever the certificate's name is."""

from __future__ import annotations

import shlex
from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import (
    API_CERTIFICATE_NAME,
    SERVER_OWNER,
    Certificate,
    encode_quoted_text,
)
from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER
from acme_manager.domain.targets.catalogue import list_offered_targets, require_target
from acme_manager.domain.targets.instructions import GuideContext, build_guides, is_installable
from acme_manager.domain.targets.model import Guide, TargetGroup
from acme_manager.server.http_server.endpoint import ServerEndpoint
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Page, administrator, owner

PAGE = "certificate?owner=alice&issuer=test&domain=example.com&tab=installation"
PLAIN = Certificate(owner="web", issuer="le", domain="*.example.com", san="example.com", key_type="rsa2048")
ODD = Certificate(owner="web", issuer="le", domain="example.com", name="no: 'a' $b; #{c} \"d\"")


PIN = "sha256//5FLH+cLeZ36j+La8Gu0zaHLX3t1hgj3Lu/g8Jz2L4j4="


def guide(certificate: Certificate, target_id: str, *, mutual_tls: bool = False) -> Guide:
    endpoint = ServerEndpoint("https://acme.test", PIN, mutual_tls)
    context = GuideContext(
        certificate=certificate,
        server_url=endpoint.url,
        curl_options=endpoint.curl_options,
        agent_flags=endpoint.agent_flags,
        is_from_private_ca=True,
        token="TOKEN",
    )
    return build_guides(require_target(target_id), context)[0]


def copied(page: Page) -> str:
    """Return the texts that the card's copy buttons copy."""
    return "\n".join(
        button["data-copy"] for button in page.id("install").all("button") if "data-copy" in button.attributes
    )


@pytest.mark.parametrize("certificate", [PLAIN, ODD], ids=["plain", "odd"])
def test_manual_agent_entry_installs_without_pull_only(certificate: Certificate, tmp_path: Any) -> None:
    _, config, settings, _ = guide(certificate, "manual-agent").steps
    path = tmp_path / "client-config.yml"
    path.write_text(config.text)
    loaded = load_agent_config(path, {}, pull=False)
    assert not loaded.warnings
    identity = certificate.name or f"{certificate.issuer}/{certificate.domain}"
    assert loaded.config.only_installs(identity)
    flags = f"FLAGS=--client.tls-pinned-key={PIN}"
    assert shlex.split(settings.text) == ["ACME_MANAGER_URL=https://acme.test/api/v1", flags]
    curl_arguments = shlex.split(guide(certificate, "tls-client").steps[1].text)
    assert f"{AGENT_CERTIFICATE_FOLDER}{identity}.fullchain.pem" in curl_arguments


def test_host_generated_key_stays_on_host_and_uninstallable_certificate_has_no_guide() -> None:
    own = replace(PLAIN, quoted_csr=encode_quoted_text("x"))
    assert "certreq -accept" in str(guide(own, "windows-import"))
    assert "private_key" not in str(guide(own, "script"))
    for others in ({"acme_account": "a"}, {"owner": SERVER_OWNER, "name": API_CERTIFICATE_NAME}):
        assert not is_installable(replace(PLAIN, **others))


def test_laptop_downloads_the_private_root_from_the_pinned_server() -> None:
    command = guide(PLAIN, "laptop").steps[0].text
    assert command.endswith(f"{PIN} -o root.crt https://acme.test/api/v1/issuers/le/root.crt")


@pytest.mark.exhaustive
async def test_tab_answers_for_every_target() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(key_type="ec256"))
        admin = await administrator(api)
        links = [link["href"] for link in (await admin.get(PAGE)).id("install").all("a")]
        for target in list_offered_targets(*set(TargetGroup) - {TargetGroup.TRUST}):
            assert f"{PAGE}&target={target.id}#target" in links
            page = await admin.get(f"{PAGE}&target={target.id}")
            answer = page.id("target")
            assert target.name in answer.text
            if not target.accepts_key_type("ec256"):
                assert f"--key-type {target.key_types[0]}" in answer.text
                assert not answer.all("form")
            elif target.has_install_command:
                assert page.form("host-add").values["target"] == target.id
            else:
                assert answer.all("pre") or target.limitations


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("word", "target_id"), [("docker", "container"), ("IIS", "simple-acme"), ("synology", "synology")]
)
async def test_search_leads_to_a_target(word: str, target_id: str) -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        link = f"host-add?target={target_id}"
        assert link in [hit["href"] for hit in (await admin.get(f"find?q={word}")).id("hits").all("a")]
        assert require_target(target_id).name in (await admin.get(link)).text


@pytest.mark.exhaustive
@pytest.mark.parametrize("target_id", ["laptop", "certbot", "zyxel-gs1900"])
async def test_add_host_form_leads_to_the_tab_if_there_is_no_command(target_id: str) -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(key_type="ec256"))
        admin = await administrator(api)
        page = await admin.submit(
            (await admin.get("host-add")).form("host-add"), certificate="alice/test/example.com", target=target_id
        )
        assert page.goes_to == f"{PAGE}&target={target_id}"
        assert not await api.services.hosts.enrollment.commands.list_open_commands()


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_admin_gets_complete_snippets_with_a_token_for_the_owner() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        page = await admin.get(f"{PAGE}&target=script")
        assert "http://localhost/api/v1/certificate/test/example.com" in copied(page)
        link = next(link for link in page.id("install").all("a") if link.text == "Create an API token")
        form = (await admin.get(link["href"])).form("token-create")
        assert (form.values["username"], form.values["scope"], form.values["certificates"]) == (
            "alice",
            "read",
            "test/example.com",
        )
        refused = await admin.submit(form, duration="soon")
        created = await admin.submit(refused.form("token-create"), duration="1y")
        bearer = created.id("secret").one("pre", aria_label="Token").text
        assert f"<<'END'\n{bearer}\nEND" in copied(created)
        assert api.services.access.tokens.authenticate(bearer).renewal is None
        assert "/etc/acme-manager/token" not in copied(created), "a script must not share the agent's token file"
        assert "TOKEN" not in created.id("install").text.replace("TOKEN_", "")
        assert "http://localhost/api/v1/certificate/metadata" in created.id("example-request").text
        response = await api.client.get(
            "/api/v1/certificate/test/example.com", headers={"Authorization": f"Bearer {bearer}"}
        )
        assert (await response.get_json())["private_key"]


@pytest.mark.exhaustive
async def test_no_guide_without_read_permission() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        reader = await owner(api, Scope.READ)
        assert "TOKEN" in copied(await reader.get(f"{PAGE}&target=script"))
        assert not (await (await owner(api, Scope.UPDATE)).get(PAGE)).root.all(id="install")


def test_recipes_have_the_client_certificate_if_the_server_requires_one() -> None:
    settings = guide(PLAIN, "manual-agent", mutual_tls=True).steps[2].text
    assert "--client.tls-cert-file=/etc/acme-manager/client.crt --client.tls-key-file=" in settings
    assert "--cert /etc/acme-manager/client.crt --key " in guide(PLAIN, "script", mutual_tls=True).steps[1].text


@pytest.mark.exhaustive
async def test_client_certificate_gets_recipes_for_calling_and_an_install_command_without_web_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        certificate = api.services.certificates.actions.list(ALL_CERTIFICATES)[0]
        leaf = replace((await api.services.certificates.actions.get_chain(certificate.id))[0], usages=("client auth",))
        monkeypatch.setattr("acme_manager.server.services.certificates.reading.describe_chain", lambda _pem: [leaf])
        page = await (await administrator(api)).get(PAGE)
        for client in ("curl", "Python", "Java", "a browser"):
            assert f"Call a service with {client}" in page.id("client-usage").text
        assert "Laptop or phone" in page.id("target").text
        assert "Run as root" not in page.id("install").text
        assert any(link["href"].startswith("certificate-file") for link in page.id("client-usage").all("a"))
        assert "admin_key_downloads" in page.id("download-menu").text
        recipes = copied(page)
        assert "curl --cert example.com.fullchain.pem" in recipes
        assert f"curl --cert {AGENT_CERTIFICATE_FOLDER}test/example.com.fullchain.pem" in recipes
        assert "proxy_ssl_certificate_key" in recipes
        assert "Web server" not in page.id("install").text
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            certificate, InstallCommandCreator(actor="API key")
        )
        assert "web_server=none\n" in await (await api.client.get(f"/install/{code.text}")).get_data(as_text=True)

        leaf = replace(leaf, usages=("server auth", "client auth"))
        admin = await administrator(api)
        assert "Web server" in (await admin.get(PAGE)).id("install").text
        assert "Web server" not in (await admin.get(f"{PAGE}&usage=client")).id("install").text


@pytest.mark.exhaustive
async def test_add_host_page_offers_no_certificate_of_the_server() -> None:
    async with open_api() as api:
        params = certificate_params(name=API_CERTIFICATE_NAME, csr=csr_for("example.com"))
        await api.harness.certificates.request(SERVER_CALLER, params)
        page = await (await administrator(api)).get("host-add")
        assert page.form("host-migrate")
        assert "Install an existing certificate" not in page.text
        assert "No install command" not in page.text


async def test_certificate_for_a_devices_csr_starts_with_the_download() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        page = await (await administrator(api)).get(PAGE)
        assert page.id("target").all("a")[0]["href"].startswith("certificate-copy?")
        assert "Run as root" not in page.id("install").text
        assert "--clear csr" not in page.id("install").text


@pytest.mark.exhaustive
async def test_pages_explain_second_host_for_host_generated_key() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        admin = await administrator(api)
        adding = await admin.get("host-add")
        assert "No certificates yet" not in adding.text
        assert "makes the certificate shareable" in adding.id("key-on-host").text
        advice = (await admin.get(f"{PAGE}&target=script")).id("second-host").text
        assert "acme-manager certificate update alice/test/example.com --clear csr" in advice


@pytest.mark.exhaustive
async def test_private_ca_pages_link_to_the_setup_of_the_verifying_server(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        certificate = api.services.certificates.actions.list(ALL_CERTIFICATES)[0]
        leaf = replace((await api.services.certificates.actions.get_chain(certificate.id))[0], usages=("client auth",))
        monkeypatch.setattr("acme_manager.server.services.certificates.reading.describe_chain", lambda _pem: [leaf])
        admin = await administrator(api)
        revoke_page = PAGE.replace("certificate?", "certificate-revoke?")
        assert "until they load a new CRL" not in (await admin.get(revoke_page)).text
        monkeypatch.setattr(type(api.services.issuers), "is_private_ca", lambda *_: True)
        assert "until they load a new CRL" in (await admin.get(revoke_page)).text
        assert "Configure the verifying server" in (await admin.get(PAGE)).id("client-usage").text
