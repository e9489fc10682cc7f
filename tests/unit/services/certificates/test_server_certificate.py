from __future__ import annotations

import attrs
import trio
from trio.testing import MockClock

from acme_manager.domain.team import Team
from acme_manager.errors import AcmeProblemDocument, IssuanceFailed
from acme_manager.services.certificates.server_certificate import ManagedServerCertificate
from tests.fakes.ca import MemoryCa
from tests.unit.services.world import open_world, wish

HOUR = 3600.0


async def test_a_ca_that_refuses_the_server_s_own_certificate_is_asked_as_often_as_it_allows(
    autojump_clock: MockClock,
) -> None:
    asked: list[float] = []

    class Refusing:
        async def request(self, *_: object, **__: object) -> None:
            asked.append(trio.current_time())
            raise IssuanceFailed(
                "refused", AcmeProblemDocument(type="urn:ietf:params:acme:error:connection", detail="refused")
            )

    async with open_world() as world:
        own = ManagedServerCertificate(
            purpose="API",
            state=world.state,
            settings=world.services.settings,
            certificates=Refusing(),
            desired_params=lambda: wish(domain="acme.example.com", issuer="test", name="API"),
            install=trio.lowlevel.checkpoint,
        )
        with trio.move_on_after(3 * HOUR):
            await own.run_order_loop()
    left, at = 5.0, asked[0]  # Let's Encrypt: failed validations of a name, of which one comes back every 12 minutes
    for one in asked:
        left, at = min(5.0, left + (one - at) / 720) - 1, one
        assert left >= 0
    assert len(asked) > 9


async def test_the_server_s_own_certificate_stays_with_its_ca_though_another_one_is_the_first_by_now(
    autojump_clock: MockClock,
) -> None:
    async with open_world(fallback={"second": (second := MemoryCa())}) as world:
        await world.services.teams.save_team("security", Team(guards=("*.example.com",)))  # nobody could agree
        settings = world.services.settings
        own = ManagedServerCertificate(
            purpose="API",
            state=world.state,
            settings=settings,
            certificates=world.certificates,
            desired_params=lambda: wish(domain="acme.example.com", issuer="", name="API"),
            install=trio.lowlevel.checkpoint,
        )
        for names in (("test", "second"), ("second", "test")):
            settings.apply_config(
                attrs.evolve(settings.config, issuers={name: settings.issuers[name] for name in names})
            )
            with trio.move_on_after(HOUR):
                await own.run_order_loop()
        assert (len(world.ca.placed), len(second.placed)) == (1, 0)
