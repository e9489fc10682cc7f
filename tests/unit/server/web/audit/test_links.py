"""Pages link to the audit log only for viewers who can open the audit log."""

import pytest

from tests.unit.server.access.harness import DOMAIN, open_scene
from tests.unit.server.access.principals import Principal

pytestmark = pytest.mark.exhaustive

PAGES = ("", "find?q=missing", f"certificate?owner=shop&issuer=test&domain={DOMAIN}&tab=history")


@pytest.mark.parametrize(("principal", "can_read"), [(Principal.VIEW_TOKEN, False), (Principal.MEMBER, True)])
async def test_audit_log_is_linked_only_for_its_readers(tmp_path, principal, can_read):
    async with open_scene(tmp_path) as scene:
        assert (await scene.send(principal, "GET", "/ui/audit", "", None)).status == (200 if can_read else 403)
        for address in PAGES:
            page = await scene.send(principal, "GET", f"/ui/{address}", "", None)
            assert page.status == 200, address
            assert ('href="audit' in page.text) == can_read, address
