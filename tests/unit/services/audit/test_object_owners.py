"""Resolves the owner of an audit entry whose actor has no owner."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind, CertificateSelector
from acme_manager.services.audit.log import AuditObjectOwnerResolver
from tests.unit.services.world import ALICE, World, certificate_params, open_world, token_params


def _owner_resolver(world: World) -> AuditObjectOwnerResolver:
    return world.audit.owners


async def test_existing_and_recently_removed_objects_resolve_to_their_owner() -> None:
    async with open_world() as world:
        stored = await world.certificates.request(ALICE, certificate_params())
        token, _ = await world.tokens.create_token(token_params(username="bob"))
        key, owner_of = stored.certificate.id.key, _owner_resolver(world).owner_of
        expected = [
            ("certificate.revoke", key, "alice"),
            ("key.removed", key, "alice"),
            ("token.revoke", token.id, "bob"),
            ("team.change", "bob", "bob"),
            ("team.answer", "bob/pay.example", "bob"),
        ]
        for removed in (False, True):
            if removed:
                await world.removal.delete(stored.certificate.id, revoke=False)
                await world.tokens.revoke_token(token.id)
                assert not world.state.certificates.keys()
                assert not world.tokens.list_tokens()
            assert [(action, object, owner_of(action, object)) for action, object, _ in expected] == expected


@pytest.mark.parametrize(
    ("action", "object"),
    [
        ("certificate.delete", "letsencrypt/www.example.com"),  # the address of a request that was refused
        ("token.revoke", "alice/test/example.com"),
        ("ring.forget", "alice/test/example.com"),
        ("config.reload", "config.yml"),
        ("host.dismiss", "silent hosts"),
        ("login", ""),
    ],
)
async def test_global_objects_have_no_owner(action: str, object: str) -> None:
    async with open_world() as world:
        await world.certificates.request(ALICE, certificate_params())
        assert _owner_resolver(world).owner_of(action, object) == ""


async def test_an_operation_belongs_to_the_only_owner_that_it_selects() -> None:
    async with open_world() as world:
        operation = BulkOperation(
            id="1",
            kind=BulkOperationKind.RENEW,
            selector=CertificateSelector(owners=("alice",)),
            started_at=1,
            total=1,
            since=1,
        )
        for selector, owner in (
            (operation.selector, "alice"),
            (CertificateSelector(owners=("alice", "bob")), ""),
            (CertificateSelector(all=True), ""),
        ):
            world.state.operations.publish("1", attrs.evolve(operation, selector=selector))
            assert _owner_resolver(world).owner_of("operation.pause", "1") == owner


async def test_only_the_last_thousand_removals_are_remembered() -> None:
    async with open_world() as world:
        tokens = [attrs.evolve(ALICE, id=f"{number}") for number in range(1001)]
        for token in tokens:
            world.state.tokens.publish(token.id, token)
            world.state.tokens.unpublish(token.id)
        owners = [_owner_resolver(world).owner_of("token.revoke", token.id) for token in tokens]
        assert owners == ["", *["alice"] * 1000]
