"""Installation guides: the snippets work unchanged, whatever the certificate's name is."""

from __future__ import annotations

import shlex
from typing import Any

import pytest
import yaml
from msgspec.structs import replace

from acme_manager.agent.config.load import load_agent_config
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import (
    API_CERTIFICATE_NAME,
    SERVER_OWNER,
    Certificate,
    encode_quoted_text,
)
from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER
from acme_manager.server.http_server.endpoint import ServerEndpoint
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.certificates.actions import SERVER_CALLER
from acme_manager.server.web.hosts.guides import SetupGuide, build_installation_guides
from tests.support.program import find_program
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Page, administrator, owner

PAGE = "certificate?owner=alice&issuer=test&domain=example.com&tab=installation"
PLAIN = Certificate(owner="web", issuer="le", domain="*.example.com", san="example.com", key_type="rsa2048")
ODD = Certificate(owner="web", issuer="le", domain="example.com", name="no: 'a' $b; #{c} \"d\"")


PIN = "sha256//5FLH+cLeZ36j+La8Gu0zaHLX3t1hgj3Lu/g8Jz2L4j4="


def guide(certificate: Certificate, name: str) -> SetupGuide:
    return next(
        candidate
        for candidate in build_installation_guides(certificate, ServerEndpoint("https://acme.test", PIN))
        if candidate.name == name
    )


def copied(page: Page) -> str:
    """Return the texts that the card's copy buttons copy."""
    return "\n".join(
        button["data-copy"] for button in page.id("install").all("button") if "data-copy" in button.attributes
    )


@pytest.mark.parametrize("certificate", [PLAIN, ODD], ids=["plain", "odd"])
def test_agent_config_is_valid_and_web_server_paths_are_safe(certificate: Certificate, tmp_path: Any) -> None:
    find_program("systemctl")
    _, config, settings, commands, lines = guide(certificate, "nginx").steps
    path = tmp_path / "client-config.yml"
    path.write_text(config.text)
    loaded = load_agent_config(path, {}, pull=True)
    assert not loaded.warnings
    (entry,) = loaded.config.certificates
    assert (entry.domain, entry.issuer, entry.name) == (certificate.domain, certificate.issuer, certificate.name)
    assert (entry.san, entry.key_type) == (certificate.san, certificate.key_type)
    flags = f"FLAGS=-client.pull-only -client.tls-pinned-key={PIN}"
    assert shlex.split(settings.text) == ["ACME_MANAGER_URL=https://acme.test/api/v1", flags]
    identity = certificate.name or f"{certificate.issuer}/{certificate.domain}"
    installed = f"{yaml.safe_load(config.text)['common']['certificate_dir']}{identity}.fullchain.pem"
    used = lines.text.split("ssl_certificate ")[1].split(";")[0]
    links = {words[3]: words[2] for line in commands.text.splitlines() if (words := shlex.split(line))[0] == "ln"}
    assert links.get(used, used) == installed
    assert not set(used) & set(" '\"$;#{}")


def test_host_generated_key_stays_on_host_and_uninstallable_certificate_has_no_guide() -> None:
    own = replace(PLAIN, quoted_csr=encode_quoted_text("x"))
    assert [guide.name for guide in build_installation_guides(own, ServerEndpoint("https://acme.test"))] == [
        "Windows, IIS",
        "With curl, for anything else",
    ]
    assert "private_key" not in str(build_installation_guides(own, ServerEndpoint("https://acme.test")))
    for others in ({"acme_account": "a"}, {"owner": SERVER_OWNER, "name": API_CERTIFICATE_NAME}):
        assert not build_installation_guides(replace(PLAIN, **others), ServerEndpoint("https://acme.test"))


@pytest.mark.usefixtures("full_layout")
async def test_admin_gets_complete_snippets_with_a_token_for_the_owner() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        page = await admin.get(PAGE)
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


async def test_no_guide_without_read_permission() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        reader = await owner(api, Scope.READ)
        assert "TOKEN" in copied(await reader.get(PAGE))
        assert not (await (await owner(api, Scope.UPDATE)).get(PAGE)).root.all(id="install")


def test_recipes_have_the_client_certificate_if_the_server_requires_one() -> None:
    recipes = {
        recipe.name: recipe
        for recipe in build_installation_guides(PLAIN, ServerEndpoint("https://acme.test", PIN, True))
    }
    assert "-client.tls-cert-file=/etc/acme-manager/client.crt -client.tls-key-file=" in recipes["nginx"].steps[2].text
    assert "--cert /etc/acme-manager/client.crt --key " in recipes["With curl, for anything else"].steps[1].text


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
        assert "admin_key_downloads" in page.id("download-menu").text
        recipes = copied(page)
        assert "curl --cert example.com.fullchain.pem" in recipes
        assert f"curl --cert {AGENT_CERTIFICATE_FOLDER}test/example.com.fullchain.pem" in recipes
        assert "proxy_ssl_certificate_key" in recipes
        assert "listen 443" not in recipes
        code, _ = await api.services.hosts.enrollment.create_enrollment_code(
            certificate, InstallCommandCreator(actor="API key")
        )
        assert "web_server=none\n" in await (await api.client.get(f"/install/{code.text}")).get_data(as_text=True)

        leaf = replace(leaf, usages=("server auth", "client auth"))
        admin = await administrator(api)
        assert "listen 443" in copied(await admin.get(PAGE))
        assert "listen 443" not in copied(await admin.get(f"{PAGE}&usage=client"))


async def test_add_host_page_asks_for_a_certificate_if_only_the_server_has_one() -> None:
    async with open_api() as api:
        params = certificate_params(name=API_CERTIFICATE_NAME, csr=csr_for("example.com"))
        await api.harness.certificates.request(SERVER_CALLER, params)
        page = await (await administrator(api)).get("host-add")
        assert "No certificates yet" in page.text
        assert "No install command" not in page.text


async def test_pages_explain_second_host_for_host_generated_key() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        admin = await administrator(api)
        adding = await admin.get("host-add")
        assert "No certificates yet" not in adding.text
        assert "makes the certificate shareable" in adding.id("key-on-host").text
        advice = (await admin.get(PAGE)).id("second-host").text
        assert "acme-manager certificate update alice/test/example.com --clear csr" in advice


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
