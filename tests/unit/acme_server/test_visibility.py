"""What people see of ACME clients and of their certificates."""

from __future__ import annotations

from datetime import timedelta

import attrs
import pytest

from acme_manager.domain.access import ALL_CERTIFICATES
from acme_manager.domain.certificate import CertificateParams
from acme_manager.domain.condition import ConditionCode
from acme_manager.errors import InvalidRequest
from acme_manager.services.catalogue.views import CatalogueQuery
from tests.unit.acme_server.world import Client, House, open_house
from tests.unit.services.world import MovableClock

CADDY = "Caddy/2.6.2 CertMagic acmez (linux; amd64)"


@attrs.define
class Program:
    """HTTP as one program speaks it."""

    http: object
    agent: str = CADDY
    host: str = ""  # where it runs, as a proxy says

    async def head(self, path: str) -> object:
        return await self.http.head(path, headers={"User-Agent": self.agent})  # type: ignore[attr-defined]

    async def post(self, path: str, *, data: bytes, headers: dict[str, str]) -> object:
        more = {"User-Agent": self.agent, **({"X-Forwarded-For": self.host} if self.host else {})}
        return await self.http.post(path, data=data, headers=headers | more)  # type: ignore[attr-defined]


async def test_a_certificate_shows_the_client_that_got_it_and_where_that_runs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async with open_house() as house:
        client = house.client()
        client.http = Program(house.http)
        await client.register(await house.eab(await house.token()))
        await client.certificate("www.example.com")
        services, account = house.world.services, client.account.rpartition("/")[2]
        catalogue = services.catalogue
        with catalogue.watch_state():
            for word in ("caddy", account):
                (found,) = (await catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery(q=word))).rows
            assert found.certificate.acme_client == "Caddy/2.6.2"
            assert (await catalogue.build_crypto_inventory(ALL_CERTIFICATES)).clients == {"Caddy/2.6.2": 1}
            assert (
                await catalogue.query_page(ALL_CERTIFICATES, CatalogueQuery(traits={"client": "Caddy/2.6.2"}))
            ).total == 1
        await services.fetches.flush()
        (fetch,) = services.fetches.latest_fetches(found.id)
        assert (fetch.by, fetch.program) == (f"ACME account {account}", "Caddy/2.6.2")
        said = capsys.readouterr().out
        for action in ("acme_account.create", "acme_order.create"):
            assert f"action={action} actor='ACME account {account} with Caddy/2.6.2'" in said


async def test_a_client_that_registers_anew_at_each_start_has_one_certificate() -> None:
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        services, certificates = house.world.services, house.world.state.certificates
        eab = await house.eab(await house.token())

        async def start(after: timedelta, program: object = None) -> Client:
            clock.at += after
            client = house.client()
            client.http = program or Program(house.http)
            await client.register(eab)
            await client.certificate("www.example.com")
            await services.fetches.flush()
            return client

        first = await start(timedelta())
        await start(timedelta(days=1))
        latest = await start(timedelta(days=1))
        ((_, one),) = certificates.items()
        assert (one.renewal_count, one.acme_account) == (2, latest.account.rpartition("/")[2])
        assert [bool(request.replaces) for request in house.world.ca.requests] == [False, True, True]

        await first.certificate("www.example.com")  # it was another client after all
        await latest.certificate("www.example.com")
        assert sorted(one.renewal_count for _, one in certificates.items()) == [0, 3]
        await start(timedelta(days=1))
        assert len(certificates) == 3  # several clients have these names


async def test_hosts_with_the_same_names_have_their_own_certificates() -> None:
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        eab = await house.eab(await house.token())
        for program, after in ((Program(house.http), 0), (Program(house.http), 10), (house.http, 100)):
            clock.at += timedelta(minutes=after)
            client = house.client()
            client.http = program
            await client.register(eab)
            await client.certificate("www.example.com")
            await house.world.services.fetches.flush()
        assert len(house.world.state.certificates) == 3


@pytest.mark.parametrize("apart_by", ["address", "token"])
async def test_hosts_behind_one_proxy_have_their_own_certificates(apart_by: str) -> None:
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        certificates, tokens = house.world.state.certificates, [await house.token(), await house.token()]
        for host in (0, 0, 1):  # the first one has lost its account
            clock.at += timedelta(days=1)
            client = house.client()
            client.http = Program(house.http, host=f"10.1.0.{host}" if apart_by == "address" else "")
            await client.register(await house.eab(tokens[host if apart_by == "token" else 0]))
            await client.certificate("www.example.com")
            await house.world.services.fetches.flush()
        assert sorted(one.renewal_count for _, one in certificates.items()) == [0, 1]
        fetched = [one for _, it in certificates.items() for one in house.world.services.fetches.latest_fetches(it.id)]
        seen = {one.address.partition(" via ")[0] for one in fetched}
        assert seen == ({"10.1.0.0", "10.1.0.1"} if apart_by == "address" else {""})


async def test_a_client_that_is_late_is_reported() -> None:
    clock = MovableClock()
    async with open_house(clock=clock) as house:
        await (await house.registered()).certificate("www.example.com")
        catalogue = house.world.services.catalogue
        with catalogue.watch_state():
            ((_, certificate),) = house.world.state.certificates.items()
            entry = await catalogue.get_entry(certificate.id)
            assert entry.plan is not None
            assert entry.timeline is not None
            assert await late(house) == [0]
            clock.at = max(entry.plan.end, entry.timeline.expiry - timedelta(days=30)) + timedelta(hours=23)
            assert (await catalogue.get_entry(certificate.id)).condition.code is ConditionCode.DUE
            assert await late(house) == [0]
            clock.at += timedelta(hours=1)
            said = (await catalogue.build_overview(ALL_CERTIFICATES)).wrong[0].condition
            assert said.code is ConditionCode.LATE
            assert "the ACME client has not renewed" in said.sentence
            assert await late(house) == [1]


async def late(house: House) -> list[int]:
    """The metric, for each certificate of an ACME client."""
    text = b"".join(await house.world.services.certificate_metrics.render_metrics(openmetrics=False)).decode()
    lines = [line for line in text.splitlines() if line.startswith("acme_manager_certificate_client_late{")]
    return [int(line.rpartition(" ")[2]) for line in lines]


async def test_people_can_label_such_a_certificate_but_only_its_client_gets_another() -> None:
    async with open_house() as house:
        token = await house.token()
        client = house.client()
        await client.register(await house.eab(token))
        await client.certificate("www.example.com")
        world = house.world
        ((_, before),) = world.state.certificates.items()
        same = {"issuer": before.issuer, "domain": before.domain, "name": before.name, "csr": before.csr}
        await world.certificates.update(token, CertificateParams(**same, labels="team=web"))
        ((_, after),) = world.state.certificates.items()
        assert (after.labels, after.acme_account, after.acme_client) == (
            "team=web",
            before.acme_account,
            before.acme_client,
        )
        with pytest.raises(InvalidRequest, match="managed by an ACME client"):
            await world.certificates.update(token, CertificateParams(**same, days=30))
        assert len(world.ca.placed) == 1
