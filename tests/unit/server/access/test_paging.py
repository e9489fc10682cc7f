"""Following the links to the next page yields every unchanged row once, in all lists of the API and the web UI."""

from __future__ import annotations

import html
import re
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

from acme_manager.server.http_server.openapi import build_openapi_document
from acme_manager.server.http_server.responses import list_snapshots
from acme_manager.server.http_server.responses.page_cursor import PageCursor, encode_cursor
from acme_manager.server.services.monitoring.catalogue.row import SORT_KEYS
from acme_manager.server.web.rendering import paging as web_paging
from tests.unit.server.access import paged_rows as rows
from tests.unit.server.access.harness import DOMAIN, HOST, Scene, open_scene
from tests.unit.server.access.principals import Principal
from tests.unit.server.services.monitoring.catalogue.harness import certificate

pytestmark = pytest.mark.exhaustive

PAGE_SIZE = 2
MAX_PAGES = 60


class RowKind(NamedTuple):
    """The lists that show one kind of row. `add` returns a text that identifies the new row."""

    add: Callable[[Scene, str], Awaitable[str]]
    remove: Callable[[Scene, str], Awaitable[None]] | None
    api_lists: Sequence[str]
    ui_lists: Sequence[str] = ()


ROW_KINDS = {
    "teams": RowKind(rows.add_team, rows.remove_team, ["team"], ["teams"]),
    "tokens": RowKind(rows.add_token, rows.remove_token, ["token"], ["tokens"]),
    "restored tokens": RowKind(rows.add_restored_token, rows.remove_token, [], ["restore-review"]),
    "certificates": RowKind(
        rows.add_certificate,
        rows.remove_certificate,
        ["certificates", "certificates?sort=-expires", "certificate/metadata", "certificate/metadata?sort=-domain"],
        ["certificates", "certificates?sort=-issuer"],
    ),
    "health": RowKind(rows.add_expired_certificate, rows.remove_certificate, ["health"], ["health"]),
    "deleted": RowKind(
        rows.add_deleted, None, ["certificates/deleted", "certificates/deleted?q=row"], ["certificates-deleted"]
    ),
    "CSRs": RowKind(rows.add_csr, None, ["csrs"], ["csrs"]),
    "orders": RowKind(rows.add_order, None, ["rate-limits"], ["ratelimits"]),
    "hosts": RowKind(
        rows.add_host,
        rows.remove_host,
        ["hosts"],
        ["hosts", f"certificate?owner=shop&issuer=test&domain={DOMAIN}&tab=deployments"],
    ),
    "certificates of a host": RowKind(rows.add_installed_certificate, None, [], [f"host?owner=shop&host={HOST}"]),
    "unreported hosts": RowKind(
        rows.add_unreported_host, rows.remove_token, ["hosts/unreported", "hosts/tokens-without-host"]
    ),
    "migrations": RowKind(rows.add_migration, None, ["migrations"], []),
    "enrollments": RowKind(rows.add_enrollment, None, ["enrollments"], ["install-commands"]),
    "users": RowKind(rows.add_offboarded_user, None, ["users/offboarded"], ["offboarding"]),
    "receivers": RowKind(rows.add_receiver, None, ["receivers"]),
    "issuer-settings": RowKind(rows.add_issuer, rows.remove_issuer, ["issuer-settings"]),
    "dns/credentials": RowKind(rows.add_dns_credentials, rows.remove_dns_credentials, ["dns/credentials"]),
    "operations": RowKind(rows.add_operation, None, ["operations"]),
    "queued requests": RowKind(rows.add_queued_request, None, ["approvals/queued"]),
    "approvals": RowKind(rows.add_approval_request, None, ["approvals", "alerts"], ["approvals"]),
    "discovery": RowKind(rows.add_discovered_certificate, None, ["discovery"], ["findings"]),
    "endpoints": RowKind(rows.add_endpoint, None, ["endpoints"], ["endpoints"]),
    "accounts": RowKind(
        rows.add_acme_account, None, ["token/{token_id}/acme-accounts", "token/{token_id}/acme-accounts/active"]
    ),
}


class ListPage(NamedTuple):
    text: str
    next_url: str


async def read_page(
    scene: Scene, url: str, principal: Principal = Principal.ADMINISTRATOR, status: int = 200
) -> ListPage:
    client = scene.acme_test_server.http.app.test_client(use_cookies=False)
    response = await client.get(url, headers=await scene.credentials(principal, url))
    text = await response.get_data(as_text=True)
    assert response.status_code == status, (url, text)
    if url.startswith("/api/"):
        link = re.search(r'<([^>]*)>; rel="next"', response.headers.get("Link", ""))
        return ListPage(text, link[1] if link else "")
    link = re.search(r'rel="next" href="([^"]*)"', text)
    return ListPage(text.replace("<wbr>", ""), f"/ui/{html.unescape(link[1])}" if link else "")


async def read_all_pages(
    scene: Scene, url: str, between_pages: Callable[[str], Awaitable[None]] | None = None
) -> list[str]:
    texts = []
    while url:
        assert len(texts) < MAX_PAGES, f"{url} does not end"
        text, url = await read_page(scene, url)
        texts.append(text)
        if between_pages is not None:
            await between_pages(text)
    return texts


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 6))])
@pytest.mark.parametrize("kind", ROW_KINDS.values(), ids=ROW_KINDS)
async def test_unchanged_rows_appear_once_while_other_rows_come_and_go(
    kind: RowKind, seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web_paging, "PAGE_SIZE", PAGE_SIZE)
    random = Random(seed)
    names = [f"row{number}" for number in random.sample(range(1000, 10_000), 200)]
    async with open_scene(tmp_path) as scene:
        existing = [await kind.add(scene, names.pop()) for _ in range(6)]
        changes = list[str]()

        async def change_rows(text: str) -> None:
            listed = [row for row in existing if row in text]
            if not (changes and listed):
                return
            if changes.pop() == "remove" and kind.remove is not None:
                existing.remove(listed[0])  # shifts the offsets of all later pages
                await kind.remove(scene, listed[0])
            else:
                existing.append(await kind.add(scene, names.pop()))

        for url in (*(f"/api/v1/{name}" for name in kind.api_lists), *(f"/ui/{name}" for name in kind.ui_lists)):
            changes[:] = random.sample(["add", "remove"] * 2, 4)
            before = set(existing)
            first_url = (
                f"{url.format(token_id=scene.values['acme_token'])}{'&' if '?' in url else '?'}limit={PAGE_SIZE}"
            )
            texts = await read_all_pages(scene, first_url, change_rows)
            appearances = {row: sum(row in text for text in texts) for row in before.intersection(existing)}
            assert len(texts) > 2, url
            assert set(appearances.values()) == {1}, (url, appearances)


async def test_every_paged_list_is_tested(tmp_path: Path) -> None:
    async with open_scene(tmp_path) as scene:
        paths = build_openapi_document(scene.acme_test_server.http.app)["paths"]
    paged_routes = {
        path.removeprefix("/api/v1/")
        for path, operations in paths.items()
        if any(parameter["name"] == "offset" for parameter in operations.get("get", {}).get("parameters", ()))
    }
    assert paged_routes == {name.partition("?")[0] for kind in ROW_KINDS.values() for name in kind.api_lists}
    templates = "".join(path.read_text() for path in Path(web_paging.__file__).parents[1].rglob("*.html"))
    paged_pages = set(re.findall(r"ui\.pagination\('([\w-]+)'", templates)) - {"dns"}  # the providers never change
    assert paged_pages == {name.partition("?")[0] for kind in ROW_KINDS.values() for name in kind.ui_lists}


def find_rows(*texts: str) -> list[str]:
    return [name for text in texts for name in dict.fromkeys(re.findall(r"\brow\d{4}\b", text))]


async def test_pages_have_the_order_of_the_whole_list_for_every_sort_field(tmp_path: Path) -> None:
    async with open_scene(tmp_path) as scene:
        for number in range(1000, 1004):
            await rows.add_certificate(scene, f"row{number}")
        long_names = ",".join(f"name{number}.shop.example" for number in range(100))
        scene.harness.state.publish_certificate(certificate("row2000.shop.example", "shop", expires="", san=long_names))
        for field in {*SORT_KEYS, "status"} - {"condition"}:
            for url in (f"/api/v1/certificates?sort={field}", f"/api/v1/certificates?sort=-{field}"):
                whole_list = await read_page(scene, url)
                assert find_rows(*await read_all_pages(scene, f"{url}&limit=2")) == find_rows(whole_list.text), url
        assert len((await read_page(scene, "/api/v1/certificates?sort=-san&limit=1")).next_url) < 600


async def test_client_that_renews_every_listed_certificate_reaches_the_end(tmp_path: Path) -> None:
    async with open_scene(tmp_path) as scene:
        names = [await rows.add_certificate(scene, f"row{number}") for number in range(1000, 1006)]
        renewed = list[str]()

        async def renew(text: str) -> None:
            for name in find_rows(text):
                renewed.append(name)
                renewal = certificate(f"{name}.shop.example", "shop", issuer="test", age=-len(renewed) / 86400)
                scene.harness.state.publish_certificate(renewal)

        await read_all_pages(scene, "/api/v1/certificates?sort=expires&limit=2", renew)
        assert sorted(renewed) == names


async def test_next_link_works_on_another_node_and_without_its_cursor(tmp_path: Path) -> None:
    async with open_scene(tmp_path) as scene, open_scene(tmp_path) as other_node:
        for number in range(1000, 1006):
            await rows.add_team(scene, f"row{number}")
            await rows.add_team(other_node, f"row{number}")
        first = await read_page(scene, "/api/v1/team?limit=3")
        assert find_rows(first.text) == ["row1000", "row1001"]
        await rows.remove_team(other_node, "row1001")
        as_read_by_earlier_release = first.next_url.partition("&after=")[0]
        for node, url in ((other_node, first.next_url), (scene, as_read_by_earlier_release)):
            assert find_rows((await read_page(node, url)).text) == ["row1002", "row1003", "row1004"]


async def test_damaged_or_foreign_cursor_is_refused(tmp_path: Path) -> None:
    async with open_scene(tmp_path) as scene:
        cursor = (await read_page(scene, "/api/v1/team?limit=1")).next_url.partition("&after=")[2]
        cursor_by_name = encode_cursor(PageCursor(("a",)), "/api/v1/certificates", "name")
        for url in (
            "/api/v1/team?after=%C3%A4",
            f"/api/v1/team?after={cursor[:-2]}",
            f"/api/v1/token?after={cursor}",
            f"/ui/teams?after={cursor}",
            f"/api/v1/team?after={encode_cursor(PageCursor((1,)), '/api/v1/team', '')}",
            f"/api/v1/certificates?sort=owner&after={cursor_by_name}",
        ):
            assert "must be a paging cursor" in (await read_page(scene, url, status=400)).text


async def test_snapshot_serves_no_other_caller_and_hides_no_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_snapshots, "_MIN_ROWS", 0)
    async with open_scene(tmp_path) as scene:
        for number in range(1000, 1006):
            await rows.add_certificate(scene, f"row{number}")
        first = await read_page(scene, "/api/v1/certificates?q=row&sort=domain&limit=1")
        second = await read_page(scene, first.next_url)
        assert find_rows((await read_page(scene, second.next_url, Principal.OTHER_TOKEN)).text) == []
        await rows.remove_certificate(scene, "row1002")
        assert find_rows((await read_page(scene, second.next_url)).text) == ["row1003"]


async def count_calls_for_third_page(scene: Scene, url: str) -> int:
    for _ in range(2):
        url = (await read_page(scene, url)).next_url
    return min([await count_calls(scene, url) for _ in range(3)])  # a background task may run during one request


async def count_calls(scene: Scene, url: str) -> int:
    events = Counter[str]()
    sys.setprofile(lambda _frame, event, _argument: events.update((event,)))
    try:
        await read_page(scene, url)
    finally:
        sys.setprofile(None)
    return events["call"] + events["c_call"]


@pytest.mark.parametrize("name", ["approvals", "certificates", "hosts", "teams", "tokens"])
async def test_cost_of_a_later_page_does_not_grow_with_the_list(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(list_snapshots, "_MIN_ROWS", 0)
    monkeypatch.setattr(list_snapshots, "_MAX_AGE_SECONDS", 3600)
    kind = ROW_KINDS[name]
    urls = [f"/api/v1/{url}{'&' if '?' in url else '?'}limit={PAGE_SIZE}" for url in kind.api_lists]
    async with open_scene(tmp_path) as scene:
        for number in range(1000, 1015):
            await kind.add(scene, f"row{number}")
        before = {url: await count_calls_for_third_page(scene, url) for url in urls}
        for number in range(1015, 1150):
            await kind.add(scene, f"row{number}")
        for url in urls:
            assert await count_calls_for_third_page(scene, url) < before[url] + 400, url
