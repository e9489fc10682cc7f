"""Sites that the web server gives no requests, or only some, are explained by their real cause."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from acme_manager.agent.setup.challenges import apache as apache_route
from acme_manager.agent.setup.challenges.files import FilesWithoutMarkedLines
from acme_manager.agent.setup.challenges.model import RouteRequest
from acme_manager.agent.setup.sync import planning
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.sync.tasks import describe_unchanged_sites
from acme_manager.agent.setup.web_servers import apache
from acme_manager.agent.site_changes.blocks import list_site_blocks
from acme_manager.agent.site_changes.comparison import compare_sites
from acme_manager.agent.site_changes.model import HostBlocks, SiteComparison, SiteHistory, SiteSource
from acme_manager.agent.verification import name_lookup
from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.files import ConfigFiles
from tests.unit.agent.setup.apache_host import ApacheHost, plain_site

IPV6 = "[2001:db8::10]:80"


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ApacheHost:
    return ApacheHost(tmp_path, monkeypatch)


def compare(host: ApacheHost) -> SiteComparison:
    source = SiteSource("apache", str(host.config))
    files = ConfigFiles()
    blocks = list_site_blocks(files, source, read_apache_sites(files, host.config, server_root=host.folder), Mock())
    return compare_sites(HostBlocks(blocks=blocks, sources=[source]), [], SiteHistory())


def test_block_for_one_address_does_not_hold_back_the_block_for_any_address(host: ApacheHost) -> None:
    other = plain_site("other.test", *host.tls_lines("other.test"), address="*:443")
    host.write(other=other, shop=plain_site("shop.test", address=IPV6))
    assert "give the site the same addresses" in host.plan("shop.test").left_out["shop.test"]
    host.write(shop=plain_site("shop.test") + plain_site("shop.test", address=IPV6))
    assert "one block of shop.test stays without TLS" in host.plan("shop.test").warnings[0]
    host.install("shop.test")
    assert host.list_https_files() == ["other", "shop"]


@pytest.mark.parametrize(("other_address", "is_hidden"), [("*:80", True), ("*", False), ("127.0.0.1:80", False)])
def test_route_names_the_site_that_hides_a_site_without_a_port(
    host: ApacheHost, monkeypatch: pytest.MonkeyPatch, other_address: str, is_hidden: bool
) -> None:
    monkeypatch.setattr(apache, "list_modules_to_enable", lambda _names: [])
    host.write(other=plain_site("other.test", address=other_address), shop=plain_site("shop.test", address="*"))
    files = FilesWithoutMarkedLines(apache.WEB_SERVER)
    placement = apache_route.place_route(files, RouteRequest(add=["shop.test"], needs_relay=True))
    assert ("other.conf hides `<VirtualHost *>`" in placement.left_out.get("shop.test", "")) is is_hidden
    assert bool(placement.replacements) is not is_hidden


def test_sync_names_the_hiding_site_only_for_names_that_point_to_its_address(
    host: ApacheHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = {"hidden.test": "192.0.2.10", "own.test": "192.0.2.10", "beside.test": "192.0.2.11"}

    async def look_up(queries: set[tuple[str, int]]) -> dict[tuple[str, int], list[str]]:
        return {query: [addresses[query[0]]] for query in queries}

    monkeypatch.setattr(name_lookup, "_look_up_addresses", look_up)
    host.write(any="".join(map(plain_site, addresses)), own=plain_site("own.test", address="192.0.2.10:80"))
    hidden_names = planning._select_hidden_names(compare(host), addresses)
    (notice,) = planning._describe_hidden_names(hidden_names, names_without_order=set())
    assert notice.subjects == ["hidden.test"]
    assert f"gets the site in {host.sites}/own.conf on port 80" in notice.message


def test_name_in_unicode_gets_advice_and_no_certificate(host: ApacheHost) -> None:
    ascii_name = "xn--mbel-5qa.test"
    host.write(default="<VirtualHost *:80>\nDocumentRoot /tmp\n</VirtualHost>\n", shop=plain_site("möbel.test"))
    comparison = compare(host)
    assert not comparison.changes
    assert not comparison.unchanged_names
    (notice,) = describe_unchanged_sites(comparison, SyncOptions())
    assert f"Write {ascii_name} in {host.sites}/shop.conf" in notice.message
    change = host.plan(ascii_name)
    assert not change.edits
    assert f"write {ascii_name}" in change.left_out[ascii_name]
    host.write(shop=plain_site("möbel.test", f"ServerAlias {ascii_name}"))
    assert [change.added_names for change in compare(host).changes] == [[ascii_name]]
    assert not list(describe_unchanged_sites(compare(host), SyncOptions()))
