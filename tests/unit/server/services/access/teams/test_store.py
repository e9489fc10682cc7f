"""Team limits are enforced on every interface through which an owner gets certificates."""

from __future__ import annotations

import random
from contextlib import suppress
from datetime import timedelta
from typing import Any

import attrs
import msgspec
import pytest

from acme_manager.common.errors import CertificateExists, InvalidRequest, NameNotAllowed, RateLimited
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import COMBINABLE_SCOPES
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import CertificateParams
from acme_manager.domain.request_bodies import OperationParams, RenewParams
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    MovableClock,
    certificate_params,
    open_harness,
    token_params,
)

BOB = attrs.evolve(ALICE, id="t-bob", username="bob")
SHOP = Team(names=("*.shop.example",), issuers=("test",), max_certificates=2, max_orders_per_week=3)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("params", "message"),
    [
        (
            {"domain": "blog.example"},
            "'alice' may not request blog.example. Use the team's allowed names",
        ),
        ({"domain": "a.shop.example", "san": "blog.example"}, "may not request blog.example"),
        (
            {"domain": "a.shop.example", "issuer": "other"},
            "may not use the issuer 'other'. Use one of the allowed issuers",
        ),
    ],
)
async def test_team_limits_restrict_requests(params: dict[str, Any], message: str) -> None:
    async with open_harness(fallback={"other": MemoryCa()}) as harness:
        await harness.services.access.teams.save_team("alice", SHOP)
        with pytest.raises(NameNotAllowed, match=message.replace("*", r"\*")):
            await harness.certificates.request(ALICE, certificate_params(**params))
        await harness.certificates.request(BOB, certificate_params(**params))


@pytest.mark.exhaustive
async def test_certificate_quota_and_weekly_order_limit_exempt_renewals() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        await harness.services.access.teams.save_team("alice", SHOP)
        for name in ("a", "b"):
            await harness.certificates.request(ALICE, certificate_params(domain=f"{name}.shop.example"))
        with pytest.raises(NameNotAllowed, match="has 2 certificates, and its certificate quota is"):
            await harness.certificates.request(ALICE, certificate_params(domain="c.shop.example"))
        await harness.certificates.update(ALICE, certificate_params(domain="a.shop.example", san="c.shop.example"))
        assert harness.rate_limits.count_orders_this_week("alice") == 3
        with pytest.raises(RateLimited):
            await harness.certificates.update(ALICE, certificate_params(domain="b.shop.example", san="c.shop.example"))
        await harness.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="a.shop.example"))
        (certificate, _) = harness.state.certificates.records_of_owner("alice")
        await harness.certificates.renew(certificate.id, "due")
        clock.at += timedelta(days=8)
        await harness.certificates.update(ALICE, certificate_params(domain="b.shop.example", san="c.shop.example"))


@pytest.mark.exhaustive
@pytest.mark.parametrize(("lifetime_days", "age_days"), [(90, 7), (6, 2)])
async def test_weekly_order_limit_exempts_one_order_that_only_drops_names(lifetime_days: int, age_days: int) -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        harness.ca.now = clock.now
        harness.ca.lifetime = timedelta(days=lifetime_days)

        def build_params(*labels: str) -> CertificateParams:
            san = ",".join(f"{label}.shop.example" for label in labels)
            return certificate_params(domain="a.shop.example", san=san)

        await harness.certificates.request(ALICE, build_params("b", "c", "dead"))
        clock.at += timedelta(days=age_days, hours=-1)
        await harness.services.access.teams.save_team("alice", Team(max_orders_per_week=1))
        await harness.certificates.request(ALICE, certificate_params(domain="other.shop.example"))
        with pytest.raises(RateLimited):  # the certificate is far from its renewal
            await harness.certificates.update(ALICE, build_params("b", "c"))

        clock.at += timedelta(hours=2)
        with pytest.raises(RateLimited):
            await harness.certificates.update(ALICE, build_params("b", "new"))
        await harness.certificates.update(ALICE, build_params("b", "c"))
        assert harness.rate_limits.count_orders_this_week("alice") == 1
        for labels in (["b"], ["b", "c", "dead"]):
            with pytest.raises(RateLimited):
                await harness.certificates.update(ALICE, build_params(*labels))


async def test_new_team_limits_do_not_affect_existing_certificate_settings() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params(domain="old.example"))
        await harness.services.access.teams.save_team("alice", SHOP)
        await harness.certificates.update(ALICE, certificate_params(domain="old.example", san="new.shop.example"))
        with pytest.raises(NameNotAllowed):
            await harness.certificates.update(
                ALICE, certificate_params(domain="old.example", san="new.shop.example,new.example")
            )


async def test_bulk_operations_respect_team_limits() -> None:
    async with open_harness(fallback={"other": MemoryCa()}) as harness:
        await harness.services.access.teams.save_team("alice", SHOP)
        await harness.certificates.request(ALICE, certificate_params(domain="a.shop.example"))
        await harness.certificates.request(BOB, certificate_params(domain="b.example"))
        with raises_invalid_field("to"):
            await harness.operations.preview_operation(BulkOperationKind.MOVE, OperationParams(all=True, to="other"))
        assert (
            await harness.operations.preview_operation(
                BulkOperationKind.MOVE, OperationParams(owners=("bob",), to="other")
            )
        ).total
        moved = await harness.services.features.bulk.metadata_changes.transfer_certificates(
            OperationParams(owners=("bob",), to="alice"), lambda *_: None
        )
        assert "may not request b.example" in moved.error_summary


@pytest.mark.exhaustive
async def test_token_chains_cannot_widen_team_limits() -> None:
    chance = random.Random(7)
    names = ("a.shop.example", "shop.example", "blog.example", "*.shop.example", "x.y.shop.example")
    patterns = (*names, "*", "*.example", "?.shop.example")
    async with open_harness(fallback={"other": MemoryCa()}) as harness:
        await harness.services.access.teams.save_team(
            "alice", msgspec.structs.replace(SHOP, max_certificates=0, max_orders_per_week=0)
        )
        token, _ = await harness.tokens.create_token(token_params(username="alice", scope=COMBINABLE_SCOPES))
        for _ in range(60):
            domains = tuple(chance.sample(patterns, chance.randrange(3)))
            change = token_params(id=token.id, username="alice", scope=COMBINABLE_SCOPES, domains=domains)
            make = harness.tokens.replace_token if chance.random() < 0.5 else harness.tokens.create_token
            token, _ = await make(change)
            name, issuer = chance.choice(names), chance.choice(("test", "other"))
            with suppress(NameNotAllowed, CertificateExists):
                await harness.certificates.request(
                    token, certificate_params(domain=name, issuer=issuer, dns_challenge="dns")
                )
        got = harness.state.certificates.records_of_owner("alice")
        assert {certificate.issuer for certificate in got} == {"test"}
        assert {certificate.domain for certificate in got} == {"a.shop.example", "*.shop.example", "x.y.shop.example"}


async def test_teams_survive_a_full_cluster_restart() -> None:
    storage = MemoryStorage(FixedClock())
    async with open_harness(storage) as harness:
        await harness.services.access.teams.save_team("alice", SHOP)
        await harness.services.access.teams.save_team("gone", SHOP)
        await harness.services.access.teams.remove_team("gone")
    async with open_harness(storage) as harness:
        assert harness.services.access.teams.list_teams() == {"alice": SHOP}


async def test_settings_that_can_never_apply_are_refused() -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest) as caught:
            await harness.services.access.teams.save_team(
                "alice", Team(names=("a b",), issuers=("a/b",), max_orders_per_week=-1)
            )
        assert {error.where for error in caught.value.validation_errors} == {"names", "issuers", "max_orders_per_week"}
