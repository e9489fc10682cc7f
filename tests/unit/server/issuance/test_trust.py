"""Tests which CA URLs are accepted and which roots are trusted."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest
import trustme
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.errors import ConfigInvalid, IssuanceFailed, IssuerUnavailable
from acme_manager.server.issuance.account_store import AccountStorageLocation
from acme_manager.server.issuance.issuer import open_acme_issuer
from acme_manager.server.issuance.transport import create_ca_tls_context, validate_ca_url
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.harness import FixedClock


@pytest.mark.parametrize(
    "url", ["https://ca.example/dir", "http://127.0.0.1:4000/d", "http://[::1]/d", "http://localhost:8200/v1/pki"]
)
def test_directory_url_may_be_https_or_loopback(url: str) -> None:
    assert str(validate_ca_url("ca", url)) == url


@pytest.mark.parametrize(
    "url",
    ["http://ca.example/dir", "http://10.0.0.1/", "ftp://ca.example/", "ca.example", "", "http://localhost.evil/x"],
)
def test_any_other_directory_is_refused(url: str) -> None:
    with pytest.raises(IssuanceFailed, match="https://"):
        validate_ca_url("ca", url)


def test_a_password_in_a_url_is_not_repeated() -> None:
    with pytest.raises(IssuanceFailed) as caught:
        validate_ca_url("ca", "https://me:hush@ca.example/dir")
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize("url", ["http://127.0.0.1/x", "http://ca.example/x", "//ca.example/x", "file:///etc/passwd"])
def test_urls_from_https_ca_must_be_https(url: str) -> None:
    with pytest.raises(IssuanceFailed, match="a URL from the CA"):
        validate_ca_url("ca", url, httpx.URL("https://ca.example/dir"))


def test_bundles_add_to_the_systems_roots_and_legos_variable_replaces_them(tmp_path: Path) -> None:
    bundle = tmp_path / "ours.pem"
    lego_bundle = tmp_path / "theirs.pem"
    bundle.write_bytes(trustme.CA(organization_name="ours").cert_pem.bytes())
    lego_bundle.write_bytes(trustme.CA(organization_name="theirs").cert_pem.bytes())
    config = IssuerConfig(name="ca", ca_dir_url="https://ca.example", ca_bundle=bundle)
    system = len(create_ca_tls_context(IssuerConfig(name="ca", ca_dir_url="https://ca.example"), {}).get_ca_certs())
    lego = {"LEGO_CA_CERTIFICATES": f"{lego_bundle}"}
    assert len(create_ca_tls_context(config, {}).get_ca_certs()) == system + 1
    assert len(create_ca_tls_context(config, lego).get_ca_certs()) == 2
    for word in ("true", "Yes", "1"):
        assert (
            len(create_ca_tls_context(config, lego | {"LEGO_CA_SYSTEM_CERT_POOL": word}).get_ca_certs()) == system + 2
        )


async def test_invalid_directory_url_fails_when_issuer_is_opened() -> None:
    config = IssuerConfig(name="ca", ca_dir_url="http://ca.example")
    accounts = AccountStorageLocation(MemoryStorage(FixedClock()), "ca")
    with pytest.raises(ConfigInvalid, match=r"issuer\.ca\.ca_dir_url"):
        async with open_acme_issuer(config, CommonConfig(), {}, CollectorRegistry(), FixedClock(), accounts):
            pass


async def test_a_proxy_that_can_not_be_used_is_the_reason_why_a_ca_is_unavailable() -> None:
    config = IssuerConfig(name="ca", ca_dir_url="https://ca.example")
    environ = {"ALL_PROXY": "socks5://p:1"}
    async with open_acme_issuer(
        config,
        CommonConfig(),
        environ,
        CollectorRegistry(),
        FixedClock(),
        AccountStorageLocation(MemoryStorage(FixedClock()), "ca"),
    ) as issuer:
        with pytest.raises(IssuerUnavailable, match=r"issuer 'ca': GET \S+: ALL_PROXY specifies a SOCKS proxy"):
            await issuer.check_account()
