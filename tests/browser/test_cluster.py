"""Node and storage failures while a page is open."""

from __future__ import annotations

from playwright.sync_api import expect

from tests.browser.axe import violations
from tests.browser.browser_user import PHONE, BrowserUser
from tests.browser.conftest import NewPerson
from tests.browser.environment import Stage
from tests.browser.server_thread import ServerThread
from tests.integration.site import eventually
from tests.support.node import API_KEY, AS_ADMINISTRATOR


def test_dead_node_is_shown_without_reloading(admin: BrowserUser, behind: ServerThread[Stage]) -> None:
    page, cluster = admin.page, behind.value.cluster
    stopped_node = next(node for node in cluster.nodes if node not in {behind.value.leader, behind.value.node})
    admin.go()
    expect(page.locator("#system")).to_contain_text("3 nodes")
    row = page.get_by_role("row").filter(has_text=stopped_node.name)
    admin.stay()
    stopped_node.program.kill()
    try:
        expect(page.locator("#system")).to_contain_text("2 of 3 nodes")
        expect(page.locator("#alerts")).to_contain_text(f"No contact with {stopped_node.name}")
        assert admin.stayed()
        page.locator("#system").get_by_role("link", name="Cluster").click()
        assert admin.clicks() == 1
        admin.stay()
        expect(row.locator(".status.bad, .status.warn").first).to_be_visible()
        assert admin.stayed()
        page.get_by_role("link", name=f"Remove… {stopped_node.name}").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text(stopped_node.name)
        assert violations(page) == []
        page.go_back()
        admin.stay()
    finally:
        behind.call(lambda: cluster.start(stopped_node))
        behind.call(cluster.wait_until_formed)
    expect(row.locator(".status.good").first).to_be_visible()
    assert admin.stayed()


def test_sealed_vault_is_shown(new_person: NewPerson, behind: ServerThread[Stage]) -> None:
    person, bao = new_person(viewport=PHONE), behind.value.cluster.bao
    person.log_in(API_KEY)
    person.stay()
    sealed = person.page.locator("#alerts .alert", has_text="sealed")
    behind.call(bao.seal)
    try:
        expect(sealed.first).to_be_visible()
    finally:
        behind.call(bao.unseal)
    expect(sealed).to_have_count(0)
    assert person.stayed()
    behind.call(wait_until_writable, behind.value)  # for the next test


async def wait_until_writable(stage: Stage) -> None:
    async def all_nodes_accept_writes() -> bool:
        for node in stage.cluster.nodes:
            async with node.anonymous(**AS_ADMINISTRATOR) as client:
                response = await client.post("/api/v1/token", json={"username": "alice", "scope": ["read"]})
            if not response.is_success:
                return False
        return True

    await eventually(all_nodes_accept_writes)
    await stage.cluster.wait_until_formed()
