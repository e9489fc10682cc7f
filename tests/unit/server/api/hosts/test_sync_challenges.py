"""A host adds a name to a certificate with DNS-01, and the server probes confirmed names before it orders."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
from msgspec.structs import force_setattr

from acme_manager.common.config.model import AUTO
from acme_manager.domain.orders.http_challenge import STORED_BUILTIN
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.http01.reachability import ReachabilityResult
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, UNFORWARDED, list_domains, propose
from tests.unit.server.api.hosts.syncing_host import NEWS, WWW, SyncingHost, open_sync_api
from tests.unit.server.services.orders.dns_zone import save_credentials

pytestmark = pytest.mark.exhaustive

REACHED = ReachabilityResult(True, "reaches this server", reached_addresses=("192.0.2.1",))
OTHER_MACHINE = ReachabilityResult(False, "answers with status 404", Http01Fault.NO_ROUTE)
CLOSED = ReachabilityResult(None, "accepts no connection", Http01Fault.UNREACHABLE)


@asynccontextmanager
async def open_host_with_dns_01():
    """Yield a host without grants, whose enrollment has ordered UNFORWARDED with DNS-01."""
    async with open_sync_api() as api:
        api.services.dns_solvers.lookup.zones = ["example.com"]
        await save_credentials(api.harness, "key")
        host = await SyncingHost.enroll(api, "web", UNFORWARDED)
        assert get_challenges(host) == (AUTO, "")
        yield host


def get_challenges(host):
    certificate = host.certificates[UNFORWARDED]
    return certificate.dns_challenge, certificate.http_challenge


async def test_proven_name_switches_the_certificate_to_http_01_until_an_undo():
    async with open_host_with_dns_01() as host:
        uid = host.uid(UNFORWARDED)
        examined = (await host.examine(propose(UNFORWARDED, WWW, changed_uid=uid)))["certificates"][UNFORWARDED]
        assert examined["may_switch_to_http"]
        host.answered_names.add(WWW)
        sync, result = await host.sync(UNFORWARDED, WWW, changed_uid=uid)
        assert (result["error"], result["needs_route"], get_challenges(host)) == ("", True, ("", STORED_BUILTIN))

        assert await sync.undo(UNFORWARDED) == []
        assert (host.list_names(), get_challenges(host)) == ([[UNFORWARDED]], (AUTO, ""))


async def test_host_deletes_its_certificate_with_dns_01_without_a_grant():
    async with open_host_with_dns_01() as host:
        await host.submit(removed=[host.uid(UNFORWARDED)])
        assert list_domains(host.api) == []


@pytest.mark.parametrize("proven_name", [UNFORWARDED, WWW])
async def test_switch_needs_a_proof_of_the_old_and_the_new_names(proven_name):
    async with open_host_with_dns_01() as host:
        host.answered_names = {proven_name}
        _, result = await host.sync(UNFORWARDED, WWW, changed_uid=host.uid(UNFORWARDED))
        assert "has not recently verified" in result["error"]
        assert (host.list_names(), get_challenges(host)) == ([[UNFORWARDED]], (AUTO, ""))


async def test_no_switch_is_offered_for_a_wildcard_or_without_the_permission():
    async def is_offered(name):
        proposed = propose(UNFORWARDED, name, changed_uid=host.uid(UNFORWARDED))
        return (await host.examine(proposed))["certificates"][UNFORWARDED]["may_switch_to_http"]

    async with open_host_with_dns_01() as host:
        assert not await is_offered("*.example.com")
        await host.change_token(sync_permission=None)
        assert not await is_offered(WWW)


@pytest.mark.parametrize("is_change", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "is_ordered"),
    [(REACHED, REACHED, True), (REACHED, OTHER_MACHINE, False), (REACHED, CLOSED, False), (CLOSED, CLOSED, True)],
)
async def test_confirmed_name_that_has_moved_causes_no_order(is_change, first, second, is_ordered):
    async def probe(name, _addresses, _redirect_targets):
        return second if name == NEWS else first

    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, permission=None, server_keys=True)
        proposed = propose(SHOP, NEWS, changed_uid=host.uid(SHOP)) if is_change else propose(BLOG, NEWS)
        sync = await host.submit(proposed, uses_permission=False, is_automatic=True)
        await sync.decide("confirm", keys=[proposed["key"]])
        force_setattr(api.harness.base.context, "probe_http01", probe)
        order_count = len(api.harness.ca.requests)
        status = await sync.wait_for_orders(await sync.send("orders", keys=[proposed["key"]], probes_names=True))
        (result,) = status["certificates"]
        assert len(api.harness.ca.requests) - order_count == is_ordered
        blamed_names = [name for name in proposed["names"] if name in result["error"]]
        assert blamed_names == ([] if is_ordered else [NEWS])
