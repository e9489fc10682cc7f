from __future__ import annotations

import re
import ssl
import warnings
from pathlib import Path
from typing import Any

import attrs
import httpx
import pytest
import trustme
from joserfc.errors import SecurityWarning
from joserfc.jwk import ECKey, OctKey, OKPKey, RSAKey
from trio.testing import MockClock

from acme_manager.common.config.ui import OidcConfig
from acme_manager.common.errors import IdentityProviderUnavailable, LoginFailed
from acme_manager.domain.access.session import OidcIdentity
from acme_manager.server.oidc.attempt import OidcLoginAttempt, generate_login_attempt
from acme_manager.server.oidc.provider import OidcClient, create_provider_tls_context
from acme_manager.server.oidc.providers import OidcClientCache
from tests.fakes.oidc import CLIENT_ID, CLIENT_SECRET, ISSUER, NOW, REDIRECT_URI, FakeProvider, FixedClock

CONFIG = OidcConfig(issuer_url=ISSUER, client_id=CLIENT_ID, client_secret=CLIENT_SECRET)
P256 = ECKey.generate_key("P-256", {"kid": "first"})


@attrs.define
class Bench:
    """An OIDC client connected to a fake identity provider."""

    fake: FakeProvider = attrs.field(factory=lambda: FakeProvider(key=P256))
    config: OidcConfig = CONFIG
    attempt: OidcLoginAttempt = attrs.field(factory=generate_login_attempt)
    provider: OidcClient = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.provider = OidcClient(self.config, {}, FixedClock(), self.fake)

    async def link(self) -> str:
        attempt = self.attempt
        return await self.provider.build_authorization_url(
            attempt.state, attempt.nonce, attempt.challenge, REDIRECT_URI
        )

    async def log_in(self, *, verifier: str = "") -> OidcIdentity:
        code = self.fake.authorize(await self.link())
        attempt = self.attempt
        return (
            await self.provider.exchange_code_for_identity(
                code, verifier or attempt.verifier, REDIRECT_URI, attempt.nonce
            )
        )[0]


@pytest.fixture
def bench() -> Bench:
    return Bench()


# --- successful logins ---


async def test_login_returns_username_and_groups(bench: Bench) -> None:
    identity = await bench.log_in()
    assert identity == OidcIdentity(
        subject="alice-1",
        username="alice",
        groups=("web-team", "admins"),
    )
    assert bench.fake.asked("userinfo") == []


async def test_authorization_url_has_parameters_and_keeps_existing_query(bench: Bench) -> None:
    url = httpx.URL(await bench.link())
    assert dict(url.params) == {
        "tenant": "1",
        "response_type": "code",
        "client_id": CLIENT_ID,
        "redirect_uri": REDIRECT_URI,
        "scope": "openid profile email groups",
        "state": bench.attempt.state,
        "nonce": bench.attempt.nonce,
        "code_challenge": bench.attempt.challenge,
        "code_challenge_method": "S256",
    }


@pytest.mark.parametrize(
    ("configured", "offered", "requested"),
    [
        (CONFIG.scopes, ["openid", "profile", "email"], "openid profile email"),  # some refuse a scope that they lack
        (CONFIG.scopes, ["profile"], "openid profile"),
        (("openid", "roles"), ["openid"], "openid roles"),  # providers need not advertise all scopes
    ],
)
async def test_default_scopes_are_limited_to_those_offered(
    configured: tuple[str, ...], offered: list[str], requested: str
) -> None:
    fake = FakeProvider(metadata={"scopes_supported": offered})
    url = await Bench(fake, attrs.evolve(CONFIG, scopes=configured)).link()
    assert httpx.URL(url).params["scope"] == requested


@pytest.mark.parametrize(
    ("secret", "metadata"),
    [
        (CLIENT_SECRET, {}),
        (CLIENT_SECRET, {"token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"]}),
        (CLIENT_SECRET, {"token_endpoint_auth_methods_supported": ["private_key_jwt", "client_secret_post"]}),
        ("", {"token_endpoint_auth_methods_supported": ["none"]}),
    ],
)
async def test_client_authenticates_with_supported_method(secret: str, metadata: dict[str, Any]) -> None:
    fake = FakeProvider(metadata=metadata, public=not secret)
    assert (await Bench(fake, attrs.evolve(CONFIG, client_secret=secret)).log_in()).username == "alice"


@pytest.mark.parametrize("auth_method", ["client_secret_basic", "client_secret_post"])
@pytest.mark.parametrize("metadata", [{}, {"token_endpoint_auth_methods_supported": ["client_secret_post"]}])
async def test_a_client_may_be_registered_for_one_way_to_authenticate(
    auth_method: str, metadata: dict[str, Any]
) -> None:
    assert (await Bench(FakeProvider(metadata=metadata, registered_for=auth_method)).log_in()).username == "alice"


@pytest.mark.parametrize(
    ("alg", "key"),
    [
        ("RS256", RSAKey.generate_key(2048, {"kid": "first"})),
        ("PS256", RSAKey.generate_key(2048, {"kid": "first", "alg": "PS256"})),
        ("ES384", ECKey.generate_key("P-384", {"kid": "first"})),
        ("RS512", RSAKey.generate_key(2048, {"kid": "first"})),
        ("EdDSA", OKPKey.generate_key("Ed25519", {"kid": "first", "alg": "EdDSA"})),
    ],
)
async def test_the_usual_signatures_are_read(alg: str, key: RSAKey | OKPKey) -> None:
    with warnings.catch_warnings(action="ignore", category=SecurityWarning):  # the fake's own use of EdDSA
        assert (await Bench(FakeProvider(key=key, alg=alg)).log_in()).username == "alice"


async def test_missing_groups_are_fetched_from_userinfo(bench: Bench) -> None:
    bench.fake.claims = {"groups": None}
    assert (await bench.log_in()).groups == ("from-userinfo",)


async def test_login_succeeds_without_groups(bench: Bench) -> None:
    bench.fake.claims = {"groups": None}
    bench.fake.metadata = {"userinfo_endpoint": None}
    assert (await bench.log_in()).groups == ()


async def test_one_group_may_be_a_text(bench: Bench) -> None:
    bench.fake.claims = {"groups": "web-team"}
    assert (await bench.log_in()).groups == ("web-team",)


async def test_text_is_split_into_groups_only_if_configured() -> None:
    fake = FakeProvider(claims={"groups": "Web Team, staff,"})
    assert (await Bench(fake, CONFIG).log_in()).groups == ("Web Team, staff,",)
    assert (await Bench(fake, attrs.evolve(CONFIG, groups_separator=",")).log_in()).groups == ("Web Team", "staff")


async def test_claims_have_the_names_of_the_configuration() -> None:
    fake = FakeProvider(claims={"upn": "alice@corp", "roles": ["r"]})
    identity = await Bench(fake, attrs.evolve(CONFIG, username_claim="upn", groups_claim="roles")).log_in()
    assert (identity.username, identity.groups) == ("alice@corp", ("r",))


async def test_groups_may_be_the_roles_of_zitadel() -> None:
    claim = "urn:zitadel:iam:org:project:roles"
    fake = FakeProvider(claims={claim: {"admins": {"1234": "example.zitadel.cloud"}}})
    assert (await Bench(fake, attrs.evolve(CONFIG, groups_claim=claim)).log_in()).groups == ("admins",)


@pytest.mark.parametrize("where", ["ID token", "userinfo"])
async def test_groups_may_be_roles_inside_another_claim_as_at_keycloak(where: str) -> None:
    roles = {"resource_access": {"acme.manager": {"roles": ["admins"]}}}
    others = {"groups": None, "resource_access": {"account": {"roles": ["view-profile"]}}}
    fake = FakeProvider(claims=roles if where == "ID token" else others, userinfo={"sub": "alice-1", **roles})
    identity = await Bench(fake, attrs.evolve(CONFIG, groups_claim="resource_access.acme.manager.roles")).log_in()
    assert identity.groups == ("admins",)


@pytest.mark.parametrize("more", [{}, {"azp": CLIENT_ID}])
async def test_a_token_may_be_for_other_applications_too(bench: Bench, more: dict[str, str]) -> None:
    bench.fake.claims = {"aud": ["other", CLIENT_ID], **more}  # as at Zitadel, for all of a project
    assert (await bench.log_in()).username == "alice"


async def test_clocks_may_differ_by_a_minute(bench: Bench) -> None:
    bench.fake.claims = {"exp": NOW.timestamp() - 59, "iat": NOW.timestamp() + 59, "nbf": NOW.timestamp() + 59}
    assert (await bench.log_in()).username == "alice"


async def test_unknown_token_header_members_are_accepted(bench: Bench) -> None:
    bench.fake.header = {"x5c": ["A" * 4000], "nonce": "n", "typ": "JWT"}
    assert (await bench.log_in()).username == "alice"


async def test_logging_out_goes_to_the_provider_where_it_offers_that(bench: Bench) -> None:
    url = await bench.provider.build_logout_url("https://acme.example/ui/")
    assert url is not None
    assert httpx.URL(url).path == "/realm/logout"
    expected = {"client_id": CLIENT_ID, "post_logout_redirect_uri": "https://acme.example/ui/"}
    assert dict(httpx.URL(url).params) == expected
    with_hint = await bench.provider.build_logout_url("https://acme.example/ui/", "e30.e30.x")
    assert dict(httpx.URL(str(with_hint)).params) == expected | {"id_token_hint": "e30.e30.x"}
    assert await Bench(FakeProvider(metadata={"end_session_endpoint": None})).provider.build_logout_url("x") is None


# --- caching ---


async def test_discovery_document_and_keys_are_cached_for_an_hour(bench: Bench, mock_clock: MockClock) -> None:
    await bench.log_in()
    await bench.log_in()
    assert len(bench.fake.asked("openid-configuration")) == len(bench.fake.asked("keys")) == 1
    mock_clock.jump(3601)
    await bench.log_in()
    assert len(bench.fake.asked("openid-configuration")) == len(bench.fake.asked("keys")) == 2


async def test_cached_discovery_document_is_used_during_outage(bench: Bench, mock_clock: MockClock) -> None:
    await bench.link()
    mock_clock.jump(3601)
    bench.fake.answers["openid-configuration"] = httpx.Response(503)
    assert (await bench.log_in()).username == "alice"


async def test_unknown_key_id_refreshes_keys(bench: Bench) -> None:
    await bench.log_in()
    bench.fake.key = ECKey.generate_key("P-256", {"kid": "second"})
    assert (await bench.log_in()).username == "alice"
    assert len(bench.fake.asked("keys")) == 2


async def test_a_new_key_is_noticed_where_keys_have_no_names(bench: Bench) -> None:
    bench.fake.key = ECKey.generate_key("P-256")
    await bench.log_in()
    bench.fake.key = ECKey.generate_key("P-256")
    assert (await bench.log_in()).username == "alice"


async def test_unpublished_key_is_looked_up_once(bench: Bench) -> None:
    bench.fake.published = [ECKey.generate_key("P-256", {"kid": "other"})]
    with pytest.raises(LoginFailed, match="signed with a key that the identity provider does not publish"):
        await bench.log_in()
    assert len(bench.fake.asked("keys")) == 2


async def test_changed_configuration_creates_new_client() -> None:
    providers = OidcClientCache(FixedClock(), FakeProvider())
    first = providers.get_client(CONFIG, {})
    assert providers.get_client(attrs.evolve(CONFIG), {}) is first
    assert providers.get_client(attrs.evolve(CONFIG, label="new"), {}) is not first
    assert providers.get_client(CONFIG, {"HTTPS_PROXY": "p"}) is not providers.get_client(CONFIG, {})


# --- ID tokens that are refused ----------------------------------------------------------------------------------


def _hs256() -> FakeProvider:
    """Return a provider for the algorithm confusion attack: a MAC that uses the public key as its secret."""
    numbers = P256.as_dict(private=False)
    mac = OctKey.import_key({"kty": "oct", "k": numbers["x"], "kid": "first"})
    return FakeProvider(key=mac, alg="HS256", published=[P256])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("fake", "message"),
    [
        (
            FakeProvider(claims={"iss": f"{ISSUER}/"}),
            "by 'https://login.example/realm/', which differs from ui.oidc.issuer_url",
        ),
        (FakeProvider(claims={"iss": None}), "by None"),
        (FakeProvider(claims={"aud": "other"}), "is for a different application"),
        (FakeProvider(claims={"aud": []}), "is for a different application"),
        (FakeProvider(claims={"aud": None}), "is for a different application"),
        (FakeProvider(claims={"aud": ["other", CLIENT_ID], "azp": "other"}), "issued to a different application"),
        (FakeProvider(claims={"azp": "other"}), "issued to a different application"),
        (FakeProvider(claims={"nonce": "another"}), "belongs to a different login"),
        (FakeProvider(claims={"nonce": None}), "belongs to a different login"),
        (FakeProvider(claims={"nonce": ["a", "list"]}), "belongs to a different login"),
        (FakeProvider(claims={"exp": NOW.timestamp() - 61}), "expired 61 s ago: synchronize the clocks"),
        (FakeProvider(claims={"exp": None}), "no valid time in the claim 'exp'"),
        (FakeProvider(claims={"exp": True}), "no valid time in the claim 'exp'"),
        (FakeProvider(claims={"exp": 1e300}), "no valid time in the claim 'exp'"),
        (FakeProvider(claims={"exp": float("nan")}), "no valid time in the claim 'exp'"),
        (FakeProvider(claims={"iat": NOW.timestamp() + 61}), r"61 s in the future \(claim 'iat'\)"),
        (FakeProvider(claims={"iat": None}), "no valid time in the claim 'iat'"),
        (FakeProvider(claims={"nbf": NOW.timestamp() + 61}), r"61 s in the future \(claim 'nbf'\)"),
        (FakeProvider(claims={"sub": None}), "does not identify a user"),
        (FakeProvider(claims={"sub": 5}), "does not identify a user"),
        (FakeProvider(claims={"preferred_username": None}), "no user name in the claim 'preferred_username'"),
        (FakeProvider(claims={"preferred_username": ""}), "no user name in the claim 'preferred_username'"),
        (FakeProvider(claims={"groups": {"a": 1}}), "not a list of group names: set ui.oidc.groups_claim"),
        (FakeProvider(claims={"groups": [1]}), "not a list of group names"),
        (
            FakeProvider(claims={"groups": None, "_claim_names": {"groups": "src1"}}, userinfo={"sub": "alice-1"}),
            "too many",
        ),
        (FakeProvider(claims={"groups": None}, userinfo={"sub": "bob-2"}), "is about a different user"),
        (
            FakeProvider(claims={"groups": None}, answers={"userinfo": httpx.Response(401)}),
            "userinfo endpoint returned status 401",
        ),
        (FakeProvider(claims={"padding": "x" * 140_000}), "is too large"),
        (FakeProvider(key=ECKey.generate_key("P-256", {"kid": "first"}), published=[P256]), "its signature is invalid"),
        (FakeProvider(header={"crit": ["b64"], "b64": False}), "is not valid"),
        (_hs256(), "use one of ES256, ES384, ES512, Ed25519, EdDSA, PS256"),
    ],
    ids=lambda value: re.sub(r"\W+", "-", value)[:40] if isinstance(value, str) else "",
)
async def test_invalid_id_token_is_rejected(fake: FakeProvider, message: str) -> None:
    bench = Bench(attrs.evolve(fake))
    with pytest.raises(LoginFailed, match=message) as caught:
        await bench.log_in()
    assert_no_secret(bench, str(caught.value))


async def test_an_unsigned_token_is_refused(bench: Bench) -> None:
    head, payload, _ = bench.fake.id_token(bench.attempt.nonce).split(".")
    none = "eyJhbGciOiJub25lIiwia2lkIjoiZmlyc3QifQ"  # {"alg":"none","kid":"first"}
    for token in (f"{none}.{payload}.", f"{head}.{payload}.", f"{head}.{payload}", "no token", "", "[[[[.[[[[.[[["):
        bench.fake.answers["token"] = httpx.Response(200, json={"id_token": token})
        with pytest.raises(LoginFailed, match=r"not signed with a supported algorithm|is not valid"):
            await bench.log_in()


async def test_encrypted_id_token_is_reported_as_unsupported(bench: Bench) -> None:
    bench.fake.answers["token"] = httpx.Response(200, json={"id_token": "e30.a2V5.aXY.dGV4dA.dGFn"})
    with pytest.raises(LoginFailed, match="is encrypted, which is not supported: configure"):
        await bench.log_in()


@pytest.mark.exhaustive
async def test_short_and_encryption_keys_are_ignored() -> None:
    with warnings.catch_warnings(action="ignore", category=SecurityWarning):
        short = RSAKey.generate_key(1024, {"kid": "first"})
    long = RSAKey.generate_key(2048, {"kid": "first"})
    for_encryption = RSAKey.import_key(long.as_dict(private=True) | {"use": "enc"})
    for key, published in ((short, short), (long, for_encryption)):
        with pytest.raises(LoginFailed, match="a key that the identity provider does not publish"):
            await Bench(FakeProvider(key=key, alg="RS256", published=[published])).log_in()


@pytest.mark.parametrize("access_token", [None, 5, "ä", "a\r\nb"])
async def test_an_access_token_that_no_header_can_carry_is_not_used(bench: Bench, access_token: object) -> None:
    bench.fake.claims = {"groups": None}
    body = {"id_token": bench.fake.id_token(bench.attempt.nonce), "access_token": access_token}
    bench.fake.answers["token"] = httpx.Response(200, json=body)
    with pytest.raises(LoginFailed, match="no usable access token"):
        await bench.log_in()


async def test_unverified_email_is_rejected_as_username_or_group() -> None:
    for claim in ("username_claim", "groups_claim"):
        config = attrs.evolve(CONFIG, **{claim: "email"})
        for no in (False, "false"):
            with pytest.raises(LoginFailed, match="not verified your email address"):
                await Bench(FakeProvider(claims={"email_verified": no}), config).log_in()
        identity = await Bench(FakeProvider(claims={"email_verified": True}), config).log_in()
        assert "alice@example.com" in {identity.username, *identity.groups}


# --- provider errors and outages ---


async def test_code_is_rejected_with_wrong_pkce_verifier(bench: Bench) -> None:
    with pytest.raises(
        LoginFailed, match=r"its page was loaded twice: log in again \(invalid_grant: no such"
    ) as caught:
        await bench.log_in(verifier=generate_login_attempt().verifier)
    assert_no_secret(bench, str(caught.value))
    assert "code-0" not in str(caught.value)


async def test_wrong_client_secret_error_names_the_settings() -> None:
    bench = Bench(config=attrs.evolve(CONFIG, client_secret="wrong"))
    with pytest.raises(LoginFailed, match=r"check ui\.oidc\.client_id and ui\.oidc\.client_secret"):
        await bench.log_in()


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (httpx.Response(200, json={"access_token": "access-token"}), "sent no ID token"),
        (httpx.Response(403, text="<html>"), r"refused the login: .* \(status 403\)"),
        (httpx.Response(400, json={"error": {"a": 1}, "error_description": "x\n" * 900}), "refused the login"),
    ],
)
async def test_token_endpoint_error_is_one_short_line(bench: Bench, response: httpx.Response, message: str) -> None:
    bench.fake.answers["token"] = response
    with pytest.raises(LoginFailed, match=message) as caught:
        await bench.log_in()
    assert len(str(caught.value)) < 300
    assert "\n" not in str(caught.value)


@pytest.mark.exhaustive
@pytest.mark.parametrize("last", ["openid-configuration", "token", "keys", "userinfo"])
@pytest.mark.parametrize(
    ("response", "message"),
    [
        (httpx.ConnectError("Connection refused"), "can't be reached: Connection refused"),
        (httpx.ReadTimeout(""), "did not respond within 10 s"),
        (httpx.Response(500), "responded with status 500"),
        (httpx.Response(302, headers={"location": "https://elsewhere.example"}), "responded with status 302"),
        (httpx.Response(200, text="<html>"), "did not respond with a JSON object"),
        (httpx.Response(200, text="[" * 100_000), "did not respond with a JSON object"),
        (httpx.Response(200, json=["a list"]), "did not respond with a JSON object"),
        (httpx.Response(200, text="x" * 300_000), "responded with more than 262144 bytes"),
    ],
)
async def test_unavailable_provider_error_names_the_url(
    bench: Bench, last: str, response: httpx.Response | Exception, message: str
) -> None:
    bench.fake.claims = {"groups": None}
    bench.fake.answers[last] = response
    with pytest.raises(IdentityProviderUnavailable, match=message) as caught:
        await bench.log_in()
    assert "https://login.example/realm/" in str(caught.value)
    assert_no_secret(bench, str(caught.value))


async def test_slow_provider_times_out(bench: Bench, autojump_clock: MockClock) -> None:
    bench.fake.delay = 3600
    with pytest.raises(IdentityProviderUnavailable, match="did not respond within 10 s"):
        await bench.link()


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        (
            {"issuer": f"{ISSUER}/"},
            "names the issuer 'https://login.example/realm/'; set ui.oidc.issuer_url to exactly that URL",
        ),
        ({"issuer": None}, "names the issuer None"),
        ({"issuer": "https://login.example/{tenantid}/v2.0"}, "set ui.oidc.issuer_url to that URL with your tenant ID"),
        ({"token_endpoint": None}, "'token_endpoint' in its discovery document is not an https URL"),
        ({"token_endpoint": "http://login.example/token"}, "'token_endpoint'"),
        ({"jwks_uri": "http://127.0.0.1/keys"}, "'jwks_uri'"),
        ({"jwks_uri": "https://user:password@login.example/keys"}, "'jwks_uri'"),
        ({"userinfo_endpoint": ["https://login.example/"]}, "'userinfo_endpoint'"),
        ({"end_session_endpoint": "javascript:alert(1)"}, "'end_session_endpoint'"),
        ({"authorization_endpoint": "https://[broken/"}, "'authorization_endpoint'"),
        ({"code_challenge_methods_supported": ["plain"]}, "does not offer the PKCE method S256"),
        ({"id_token_signing_alg_values_supported": ["HS256", "none"]}, "signs ID tokens with HS256, none only"),
    ],
)
async def test_unusable_discovery_document_is_rejected(metadata: dict[str, Any], message: str) -> None:
    with pytest.raises(IdentityProviderUnavailable, match=re.escape(message)):
        await Bench(FakeProvider(metadata=metadata)).link()


async def test_missing_discovery_document_error_names_issuer_url(bench: Bench) -> None:
    bench.fake.answers["openid-configuration"] = httpx.Response(404, text="not here")
    with pytest.raises(
        IdentityProviderUnavailable, match=r"returned status 404 for GET .*: check ui\.oidc\.issuer_url"
    ):
        await bench.link()


async def test_proxy_error_page_title_is_quoted(bench: Bench) -> None:
    page = httpx.Response(403, html="<title>Blocked by IT</title>")
    message = "status 403 and the web page 'Blocked by IT'"
    bench.fake.answers["token"] = page
    with pytest.raises(LoginFailed, match=message):
        await bench.log_in()
    fresh = Bench(FakeProvider(answers={"openid-configuration": page}))
    with pytest.raises(IdentityProviderUnavailable, match=message):
        await fresh.link()


async def test_signed_userinfo_is_reported_as_unsupported() -> None:
    signed = httpx.Response(200, text="eyJhbGciOiJSUzI1NiJ9.eyJzdWIiOiJhIn0.c2ln")
    bench = Bench(FakeProvider(claims={"groups": None}, answers={"userinfo": signed}))
    with pytest.raises(
        IdentityProviderUnavailable, match="signed or encrypted token: configure the provider to send userinfo"
    ):
        await bench.log_in()


def test_system_roots_and_ca_file_are_both_trusted(tmp_path: Path) -> None:
    path = tmp_path / "ca.pem"
    trustme.CA(organization_name="Login").cert_pem.write_to_path(str(path))
    with_file = create_provider_tls_context(attrs.evolve(CONFIG, ca_file=path)).get_ca_certs()
    without = create_provider_tls_context(CONFIG).get_ca_certs()
    assert len(with_file) == len(without) + 1


async def test_missing_ca_file_is_named_in_the_error(tmp_path: Path) -> None:
    provider = OidcClient(attrs.evolve(CONFIG, ca_file=tmp_path / "gone.pem"), {}, FixedClock())
    with pytest.raises(IdentityProviderUnavailable, match="No such file"):
        await provider.build_logout_url("x")


def assert_no_secret(bench: Bench, text: str) -> None:
    attempt = bench.attempt
    for secret in (attempt.state, attempt.nonce, attempt.verifier, CLIENT_SECRET, "access-token", "eyJ"):
        assert secret not in text


async def test_untrusted_certificate_error_names_ca_file() -> None:
    error = httpx.ConnectError("")
    untrusted = ssl.SSLCertVerificationError(1, "certificate verify failed")
    untrusted.verify_code = 20
    untrusted.verify_message = "unable to get local issuer certificate"
    error.__cause__ = untrusted
    bench = Bench(FakeProvider(answers={"openid-configuration": error}))
    with pytest.raises(
        IdentityProviderUnavailable, match=r"set ui\.oidc\.ca_file to a file with that CA's root certificate$"
    ):
        await bench.log_in()
