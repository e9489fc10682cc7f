from __future__ import annotations

import attrs
import trio
from trio.testing import MockClock

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed
from acme_manager.domain.access.team import Team
from acme_manager.server.services.certificates.server_certificate import ManagedServerCertificate
from tests.fakes.ca import MemoryCa
from tests.unit.server.services.harness import certificate_params, open_harness

HOUR = 3600.0


async def test_refused_server_certificate_is_retried_within_ca_rate_limits(
    autojump_clock: MockClock,
) -> None:
    request_times: list[float] = []

    class Refusing:
        async def request(self, *_: object, **__: object) -> None:
            request_times.append(trio.current_time())
            raise IssuanceFailed(
                "refused", AcmeProblemDocument(type="urn:ietf:params:acme:error:connection", detail="refused")
            )

    async with open_harness() as harness:
        own = ManagedServerCertificate(
            purpose="API",
            state=harness.state,
            settings=harness.services.settings,
            certificates=Refusing(),
            preflight=harness.services.preflight,
            desired_params=lambda: certificate_params(domain="acme.example.com", issuer="test", name="API"),
            install=trio.lowlevel.checkpoint,
        )
        with trio.move_on_after(3 * HOUR):
            await own.run_order_loop()
    # Let's Encrypt: failed validations of a name, of which one comes back every 12 minutes.
    left, at = (
        5.0,
        request_times[0],
    )
    for time in request_times:
        left, at = min(5.0, left + (time - at) / 720) - 1, time
        assert left >= 0
    assert len(request_times) > 9


async def test_server_certificate_keeps_its_issuer_when_the_default_changes(
    autojump_clock: MockClock,
) -> None:
    async with open_harness(fallback={"second": (second := MemoryCa())}) as harness:
        # No approver is available.
        await harness.services.access.teams.save_team("security", Team(protected_names=("*.example.com",)))
        settings = harness.services.settings
        own = ManagedServerCertificate(
            purpose="API",
            state=harness.state,
            settings=settings,
            certificates=harness.certificates,
            preflight=harness.services.preflight,
            desired_params=lambda: certificate_params(domain="acme.example.com", issuer="", name="API"),
            install=trio.lowlevel.checkpoint,
        )
        for names in (("test", "second"), ("second", "test")):
            settings.apply_config(
                attrs.evolve(settings.config, issuers={name: settings.issuers[name] for name in names})
            )
            with trio.move_on_after(HOUR):
                await own.run_order_loop()
        assert (len(harness.ca.placed), len(second.placed)) == (1, 0)
