"""Tests the warnings about requests that arrive without TLS."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import pytest

from acme_manager.common.config.model import Flags, TlsConfig
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.http_server.endpoint import TLS_EXTENSION
from acme_manager.server.http_server.tls import contexts
from acme_manager.server.http_server.tls.certificate_order import TlsStatusMonitor
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.fakes.single_node import SingleNode
from tests.support.tls import self_signed
from tests.unit.server.api.harness import open_api
from tests.unit.server.http_server.forwarding.helpers import eventually
from tests.unit.server.http_server.tls.server_certificates import issue_server_certificate
from tests.unit.server.services.harness import Harness, open_harness
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.monitoring.alerts.viewers import compute_viewed_alerts

ON = TlsConfig(secret=bytes(32))


class Ring(SingleNode):
    """A cluster of this node and other nodes with the given URLs."""

    def __init__(self, *urls: str) -> None:
        super().__init__("n0")
        self.urls = urls

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": f"n{number}", "state": "ACTIVE", "url": url} for number, url in enumerate(self.urls)]


def watch(harness: Harness, tls: TlsConfig, ring: SingleNode | None = None, **flags: Any) -> TlsStatusMonitor:
    settings = harness.services.settings
    settings.apply_config(attrs.evolve(settings.config, tls=tls))
    parsed_flags = Flags(**flags)
    return TlsStatusMonitor(
        tls=ServerTlsManager(parsed_flags, tls),
        flags=parsed_flags,
        settings=settings,
        cluster=ring or Ring(),
        plain_http=harness.services.activity.plain_http,
    )


async def test_unusable_changed_files_are_reported_until_they_are_fixed(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(contexts, "_POLL_INTERVAL_SECONDS", 0.01)
    certificate, key = self_signed(tmp_path)
    valid_key = key.read_bytes()
    async with open_harness() as harness:
        monitor = watch(harness, TlsConfig(cert_file=certificate, key_file=key))
        async with run_in_background(lambda: monitor.tls.watch_and_reload(lambda: None)):
            key.write_text("truncated")
            await eventually(lambda: monitor.tls.reload_error)
            assert list(await monitor.check_tls_status()) == ["TLS files"]
            key.write_bytes(valid_key)
            await eventually(lambda: not monitor.tls.reload_error)
            assert not await monitor.check_tls_status()


async def get_alert_codes(harness: Harness) -> list[str]:
    return [alert.runbook_key for alert in await compute_viewed_alerts(harness.services)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("tls", "address", "exposed"),
    [
        (TlsConfig(), ":8989", True),
        (TlsConfig(), "10.0.0.1:8989", True),
        (TlsConfig(), "127.0.0.1:8989", False),
        (TlsConfig(allow_plain_http=True), ":8989", False),
        (ON, ":8989", False),
        (attrs.evolve(ON, allow_plain_http=True), ":8989", False),
    ],
)
async def test_exposed_api_is_measured_but_raises_no_alert(tls: TlsConfig, address: str, *, exposed: bool) -> None:
    async with open_harness() as harness:
        assert await watch(harness, tls, listen_address=address).check_tls_status() == {}
        assert harness.registry.get_sample_value("acme_manager_api_unencrypted") == exposed
        assert "plain http" not in await get_alert_codes(harness)


async def test_only_node_without_tls_reports_it_immediately() -> None:
    async with open_harness() as harness:
        plain, secure = "http://10.0.0.1:8989", "https://10.0.0.1:8989"
        for urls, alone in (((plain, secure), True), ((plain, plain), False), ((secure, secure), False)):
            status = await watch(harness, TlsConfig(), Ring(*urls)).check_tls_status()
            assert ("tls" in status) is alone
        assert await watch(harness, ON, Ring(plain, secure)).check_tls_status() == {}


async def test_plain_http_callers_are_listed_during_transition() -> None:
    async with open_api() as api:
        await watch(api.harness, attrs.evolve(ON, allow_plain_http=True)).check_tls_status()
        headers = {**api.token(username="alice"), "User-Agent": "acme-manager-client/0.1"}
        await api.client.get("/api/v1/certificate/metadata", headers=headers)
        await api.client.get("/.well-known/acme-challenge/x")
        await api.client.get("/ready", headers={"X-Forwarded-Proto": "https"})
        assert [
            (caller.owner, caller.program) for caller in api.harness.services.activity.plain_http.recent_callers()
        ] == [("alice", "acme-manager-client/0.1")]
        assert "plain callers" in await get_alert_codes(api.harness)
        needs = api.harness.services.monitoring.alerts.collector
        assert await compute_notified_alerts(needs, None) == {}, "people are at it"


async def test_login_page_explains_browser_certificate_warning() -> None:
    async with open_api() as api:

        async def page(scheme: str, host: str = "10.0.0.1:8989") -> str:
            response = await api.client.get("/ui/login", scheme=scheme, headers={"Host": host})
            return await response.get_data(as_text=True)

        warned = "uses a self-signed certificate"
        watched = watch(api.harness, attrs.evolve(ON, names=("acme.example.com",)))
        api.app.extensions[TLS_EXTENSION] = watched.tls
        await watched.check_tls_status()
        assert warned in await page("https")
        assert warned in await page("https", "acme.example.com:8989")
        watched.tls.install_ordered_certificate(issue_server_certificate(ON.secret, "acme.example.com"))
        assert warned in await page("https")
        assert warned not in await page("https", "acme.example.com:8989")
