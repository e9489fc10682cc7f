"""The deletions that a host's removal, undo or rollback causes revoke a certificate that can log in as a client."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.common.errors import IssuanceFailed, IssuerUnavailable
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, list_domains, propose
from tests.unit.server.api.hosts.syncing_host import SyncingHost, open_sync_api
from tests.unit.server.services.certificates.helpers import use_as_private_client_ca

pytestmark = pytest.mark.exhaustive


@asynccontextmanager
async def open_host(*, can_log_in=True):
    async with open_sync_api() as api:
        use_as_private_client_ca(api.harness)
        api.harness.ca.purposes = [ExtendedKeyUsageOID.SERVER_AUTH]
        if can_log_in:
            api.harness.ca.purposes.append(ExtendedKeyUsageOID.CLIENT_AUTH)
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(BLOG)
        yield host


def list_revocations(host) -> list[bool]:
    """Return whether the CA has revoked each of its certificates, the oldest first."""
    ca = host.api.harness.ca
    return [ca.has_revoked(issued.chain) for issued in ca.issued.values()]


@pytest.mark.parametrize("can_log_in", [True, False])
async def test_removal_and_undo_revoke_only_what_can_log_in(can_log_in):
    async with open_host(can_log_in=can_log_in) as host:
        sync, _ = await host.sync(BLOG)
        assert await sync.undo(BLOG) == []
        assert list_revocations(host) == [False, can_log_in]

        uid = host.uid(SHOP)
        assert (await host.examine(removed=[uid]))["removals"][uid]["revokes"] is can_log_in
        removal = await host.submit(removed=[uid])
        assert (removal.status["deleted_uids"], list_revocations(host)) == ([uid], [can_log_in, can_log_in])

        warnings = await removal.undo(f"removed:{uid}")
        assert ("was revoked" in str(warnings)) is can_log_in
        assert list_domains(host.api) == ([] if can_log_in else [SHOP])


async def test_retry_after_a_rollback_gets_a_valid_certificate():
    async with open_host() as host:
        await host.verify(BLOG)
        sync = await host.submit(propose(BLOG))
        await sync.order(BLOG)
        await sync.send("token")
        await sync.report("not_migrated", BLOG)
        assert list_revocations(host) == [False, True]

        _, result = await host.sync(BLOG)
        assert (result["order"], list_revocations(host)) == ("issued", [False, True, False])


@pytest.mark.parametrize("error", [IssuerUnavailable("the CA is down"), IssuanceFailed("the CA refuses")])
async def test_failed_revocation_is_a_warning_of_the_undo(error, monkeypatch, autojump_clock):
    async def fail(*_arguments, **_options):
        raise error

    async with open_host() as host:
        sync, _ = await host.sync(BLOG)
        monkeypatch.setattr(host.api.harness.ca, "revoke_certificate", fail)
        (warning,) = await sync.undo(BLOG)
        assert f"{BLOG} was not deleted" in warning
        assert (list_domains(host.api), list(host.certificates)) == ([BLOG, SHOP], [SHOP])
