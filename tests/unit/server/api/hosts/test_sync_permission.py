"""A host's permission to get certificates for the names that it answers for."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.errors import AccessDenied
from acme_manager.domain.access.origin import UNKNOWN_ADMINISTRATOR
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import Scope, token_from_json, token_to_storage_record
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import SHOP, install, make_lookup


async def test_acting_token_has_only_the_granted_issuer_and_no_secret():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP)
        tokens, permissions = api.services.access.tokens, api.services.hosts.sync_permissions
        token = tokens.authenticate(host.bearer)
        with pytest.raises(AccessDenied, match="acme-manager host update web-7 --allow-sync"):
            permissions.get_acting_token(token)

        permission = SyncPermission(issuer="test", granted_by=UNKNOWN_ADMINISTRATOR)
        await tokens.change_keeping_secret(token.id, lambda stored: attrs.evolve(stored, sync_permission=permission))
        acting = permissions.get_acting_token(token)
        assert (acting.username, acting.issuers, acting.actor_label) == ("alice", ("test",), "host web-7")
        assert set(acting.scope) == {Scope.CREATE, Scope.UPDATE, Scope.DELETE}
        assert not acting.write_access.own
        stored = tokens.authenticate(host.bearer)
        assert stored.scope == (Scope.READ,)
        assert token_from_json(stored.id, token_to_storage_record(stored)) == stored
