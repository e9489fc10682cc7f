"""Login at third-party identity providers: OpenBao, and a mock provider with a login page."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import attrs
import httpx
import pytest

from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.errors import IdentityProviderUnavailable, LoginFailed
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.access.session import OidcIdentity
from acme_manager.server.oidc.attempt import OidcLoginAttempt, extract_authorization_code, generate_login_attempt
from acme_manager.server.oidc.provider import OidcClient
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.oidc import oidc_provider
from tests.support.servers.openbao import OpenBao, openbao

REDIRECT_URI = "https://acme.example/ui/login-callback"


async def link(provider: OidcClient, attempt: OidcLoginAttempt) -> str:
    return await provider.build_authorization_url(attempt.state, attempt.nonce, attempt.challenge, REDIRECT_URI)


async def identify(
    provider: OidcClient, attempt: OidcLoginAttempt, answer: Mapping[str, str], verifier: str = ""
) -> OidcIdentity:
    code = extract_authorization_code(answer, state=attempt.state, issuer=provider.config.issuer_url)
    return (await provider.exchange_code_for_identity(code, verifier or attempt.verifier, REDIRECT_URI, attempt.nonce))[
        0
    ]


async def test_login_at_provider_with_login_page(tmp_path: Path) -> None:
    async with oidc_provider(tmp_path) as part:
        config = OidcConfig(issuer_url=part.issuer, client_id="acme", client_secret="any")
        provider, attempt = OidcClient(config, {}, SystemClock()), generate_login_attempt()
        alice = await identify(provider, attempt, await part.log_in(await link(provider, attempt), "id-alice"))
        assert (alice.subject, alice.username) == ("id-alice", "alice")
        assert alice.groups == ("web-team",)
        assert str(await provider.build_logout_url("https://acme.example/ui/")).startswith(
            f"{part.issuer}/oauth2/end_session?"
        )

    config = attrs.evolve(config, label="asked anew")
    with pytest.raises(IdentityProviderUnavailable, match="can't be reached: Connection refused"):
        await link(OidcClient(config, {}, SystemClock()), attempt)


# --- OpenBao -----------------------------------------------------------------------------------------------------

_TEMPLATES = {
    "profile": '{"preferred_username": {{identity.entity.name}}}',
    "groups": '{"groups": {{identity.entity.groups.names}}}',
}


async def prepare(bao: OpenBao) -> dict[str, str]:
    """Alice, who is in a group, and our registration. Returns her token, and the client's id and secret."""
    await bao.api("POST", "sys/auth/userpass", {"type": "userpass"})
    await bao.api("POST", "auth/userpass/users/alice", {"password": "secret"})
    accessor = (await bao.api("GET", "sys/auth"))["data"]["userpass/"]["accessor"]
    entity = (await bao.api("POST", "identity/entity", {"name": "alice"}))["data"]["id"]
    alias = {"name": "alice", "canonical_id": entity, "mount_accessor": accessor}
    await bao.api("POST", "identity/entity-alias", alias)
    await bao.api("POST", "identity/group", {"name": "web-team", "member_entity_ids": [entity]})
    for name, template in _TEMPLATES.items():
        await bao.api("POST", f"identity/oidc/scope/{name}", {"template": template})
    client = {"redirect_uris": [REDIRECT_URI], "assignments": ["allow_all"], "id_token_ttl": "10m"}
    await bao.api("POST", "identity/oidc/client/acme", client)
    made = (await bao.api("GET", "identity/oidc/client/acme"))["data"]
    offered = {"allowed_client_ids": [made["client_id"]], "scopes_supported": list(_TEMPLATES)}
    await bao.api("POST", "identity/oidc/provider/people", offered)
    login = await bao.api("POST", "auth/userpass/login/alice", {"password": "secret"})
    return {"token": login["auth"]["client_token"], "id": made["client_id"], "secret": made["client_secret"]}


async def authorize(bao: OpenBao, token: str, url: str) -> dict[str, Any]:
    """Authorize as OpenBao's page does after alice has logged in. The API takes the same query as the page."""
    query = dict(parse_qsl(urlsplit(url).query))
    path = f"{bao.url}/v1/identity/oidc/provider/people/authorize"
    async with httpx.AsyncClient(verify=False, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        answer = await client.get(path, params=query, headers={"X-Vault-Token": token})
    body: dict[str, Any] = answer.raise_for_status().json()
    return body


async def test_login_at_openbao(tmp_path: Path) -> None:
    async with openbao(tmp_path) as bao:
        credentials = await prepare(bao)
        issuer = f"{bao.url}/v1/identity/oidc/provider/people"
        config = OidcConfig(issuer_url=issuer, client_id=credentials["id"], client_secret=credentials["secret"])
        provider = OidcClient(config, {}, SystemClock())

        attempt = generate_login_attempt()
        answer = await authorize(bao, credentials["token"], await link(provider, attempt))
        alice = await identify(provider, attempt, answer)
        assert (alice.username, alice.groups) == ("alice", ("web-team",))

        with pytest.raises(LoginFailed, match="its page was loaded twice"):  # a code works only once
            await identify(provider, attempt, answer)

        other = generate_login_attempt()
        answer = await authorize(bao, credentials["token"], await link(provider, other))
        with pytest.raises(LoginFailed, match="invalid_grant"):  # and only with its own verifier
            await identify(provider, other, answer, verifier=attempt.verifier)

        answer = await authorize(bao, credentials["token"], await link(provider, other))
        with pytest.raises(LoginFailed, match="belongs to a different login"):
            await provider.exchange_code_for_identity(answer["code"], other.verifier, REDIRECT_URI, attempt.nonce)

        await bao.api("POST", "identity/oidc/key/default/rotate", {})  # the new key is fetched when it is first seen
        answer = await authorize(bao, credentials["token"], await link(provider, other))
        assert (await identify(provider, other, answer)).username == "alice"

        stranger = OidcClient(attrs.evolve(config, client_secret="wrong"), {}, SystemClock())
        answer = await authorize(bao, credentials["token"], await link(stranger, other))
        with pytest.raises(LoginFailed, match=r"check ui\.oidc\.client_id and ui\.oidc\.client_secret"):
            await identify(stranger, other, answer)

        elsewhere = OidcClient(attrs.evolve(config, issuer_url=f"{issuer}/"), {}, SystemClock())
        with pytest.raises(IdentityProviderUnavailable, match=r"set ui\.oidc\.issuer_url to exactly that URL"):
            await link(elsewhere, other)
