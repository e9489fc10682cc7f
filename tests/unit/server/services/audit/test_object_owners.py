"""Resolves the owner of an audit entry whose actor has no owner."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.audit.subjects import build_requested_subject
from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind, CertificateSelector
from tests.unit.server.services.harness import ALICE, Harness, certificate_params, open_harness, token_params


def _get_owner(harness: Harness, action: str, target: str) -> str:
    return harness.audit.build_entry(action=action, subject=build_requested_subject(action, target)).owner


async def test_existing_objects_resolve_to_their_owner() -> None:
    async with open_harness() as harness:
        stored = await harness.certificates.request(ALICE, certificate_params())
        token, _ = await harness.tokens.create_token(token_params(username="bob"))
        assert _get_owner(harness, "key.removed", stored.certificate.key) == "alice"
        assert _get_owner(harness, "token.revoke", token.id) == "bob"
        assert _get_owner(harness, "team.change", "bob") == "bob"
        assert _get_owner(harness, "team.answer", "bob/pay.example") == "bob"


@pytest.mark.exhaustive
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
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        assert _get_owner(harness, action, object) == ""


async def test_an_operation_belongs_to_the_only_owner_that_it_selects() -> None:
    async with open_harness() as harness:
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
            harness.operations.directives.table.publish("1", attrs.evolve(operation, selector=selector))
            assert _get_owner(harness, "operation.pause", "1") == owner


async def test_a_writer_cannot_choose_the_object() -> None:
    async with open_harness() as harness:
        with pytest.raises(TypeError, match="takes a subject"):
            harness.audit.record_action(action="token.revoke", subject=None, object="1")
