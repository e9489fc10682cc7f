from __future__ import annotations

from pathlib import Path

import httpx
import pytest
import trio.testing

from acme_manager.common.errors import AcmeDirectoryUnavailable, IssuanceFailed
from tests.unit.server.issuance.fake_ca import FakeCa, problem
from tests.unit.server.issuance.harness import open_test_issuer


async def test_a_check_asks_the_ca_for_the_account_each_time() -> None:
    ca = FakeCa()
    async with open_test_issuer(ca) as issuer:
        await issuer.check_account()
        ca.requests.clear()
        await issuer.check_account()
        assert [(method, path.split("/")[1]) for method, path in ca.requests] == [("GET", "dir"), ("POST", "account")]
        ca.faults = [lambda _: None, lambda _: httpx.Response(200, json={"status": "deactivated"})]
        with pytest.raises(IssuanceFailed, match=r"the ACME account .* is deactivated; to register a new"):
            await issuer.check_account()
        ca.faults = [lambda _: None, lambda _: problem("unauthorized", 401, detail="account is revoked")]
        with pytest.raises(IssuanceFailed, match=r"account is revoked\. To register a new"):
            await issuer.check_account()


async def test_unreadable_directory_is_reported_as_directory_error(
    autojump_clock: trio.testing.MockClock,
) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca) as issuer:
        for response, message in (
            (httpx.Response(503), "503"),
            (httpx.Response(200, text="<html>"), "correct its ca_dir_url"),
            (
                httpx.Response(200, html="<title>Log in"),
                "200 with a web page; .* correct its ca_dir_url",
            ),
            (httpx.Response(404), "correct its ca_dir_url"),
            (httpx.Response(403, html="<title>Blocked by\n IT"), "403 with a web page"),
            (httpx.Response(403, html="<title>Blocked by\n IT</title>"), "403 with the web page 'Blocked by IT'"),
        ):
            ca.faults = [lambda _, response=response: response] * 10  # type: ignore[misc]
            with pytest.raises(AcmeDirectoryUnavailable, match=message):
                await issuer.check_account()


async def test_invalid_local_account_is_detected_without_ca_request(tmp_path: Path) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca, tmp_path) as issuer:
        await issuer.check_stored_account()  # there is none yet
        (tmp_path / "ca").mkdir()
        (tmp_path / "ca" / "private_key.pem").write_text("precious")
        with pytest.raises(IssuanceFailed, match=r"private_key\.pem is not a usable private key"):
            await issuer.check_stored_account()
        assert ca.requests == []
