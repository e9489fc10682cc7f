"""All programs agree on the hosts that bypass the proxy."""

from __future__ import annotations

import os
from urllib.parse import urlsplit

import pytest

from acme_manager.admin_cli.api.connection import _select_proxy
from acme_manager.common.net.proxy_config import select_proxy_for_url
from acme_manager.shipped_plugin import proxy_handlers


@pytest.mark.parametrize(
    ("no_proxy", "direct_host", "proxied_host"),
    [
        ("10.0.0.0/8", "10.1.2.3:8989", "11.1.2.3"),
        ("10.0.0.0/99 fd00::/8", "[fd00::1]", "10.1.2.3"),
        ("*.corp.test", "acme.corp.test", "othercorp.test"),
        ("corp.test:443", "corp.test", "corp.test:8989"),
        ("other.test", "acme.localhost", "localhost.test"),
    ],
)
def test_server_cli_and_plugins_agree(
    monkeypatch: pytest.MonkeyPatch, no_proxy: str, direct_host: str, proxied_host: str
) -> None:
    monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", no_proxy)
    for host, is_direct in ((direct_host, True), (proxied_host, False)):
        url = f"https://{host}/"
        assert (select_proxy_for_url(url, os.environ) is None) is is_direct
        assert (_select_proxy(urlsplit(url)) is None) is is_direct
        assert bool(proxy_handlers(urlsplit(url))) is is_direct
