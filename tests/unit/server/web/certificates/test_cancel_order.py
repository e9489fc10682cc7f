"""The button that cancels a running order."""

from __future__ import annotations

import pytest
import trio

from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import owner
from tests.unit.server.web.certificates.sample_certificate import EXAMPLE_QUERY

pytestmark = pytest.mark.exhaustive


async def hang_in_validation(step: str) -> None:
    if step == "validate":
        await trio.sleep_forever()


@pytest.mark.parametrize("exists", [False, True])
async def test_owner_cancels_a_running_order(exists):
    async with open_api() as api:
        certificates = api.services.certificates.actions
        if exists:
            await certificates.request(ALICE, certificate_params())
        api.harness.ca._before = hang_in_validation
        begin = certificates.begin_update if exists else certificates.begin_request
        await begin(ALICE, certificate_params(san="www.example.com"))
        alice = await owner(api)
        form = (await alice.get(f"certificate?{EXAMPLE_QUERY}")).form("certificate-cancel-order")
        page = await alice.get((await alice.submit(form)).goes_to)
        assert "The order has been cancelled" in page.text
        assert "Cancel order" not in page.text
        assert not api.harness.jobs.running_keys()
