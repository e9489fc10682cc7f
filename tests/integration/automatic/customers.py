"""The company's first day, and the stories of its customers, whose days and hosts a seed can choose."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import trio

from tests.integration.automatic.company import REPAIR_LIMIT, Company
from tests.integration.automatic.web_hosts import WebHost
from tests.integration.migration.lab import ZONE, run_on

_SHARED_NAMES = (f"shop.{ZONE}", f"choir.{ZONE}", f"club.{ZONE}")  # three customers with one certificate from certbot
_WIKI_NAMES = (f"wiki.{ZONE}", f"www.wiki.{ZONE}")
_FORUM_NAME = f"forum.{ZONE}"
_EXCLUDED_NAME = f"intranet.{ZONE}"
_LAST_DAY_WITHOUT_RENEWAL = 45
_DEFAULT_SEED = 1  # chooses only the hosts


class Event(NamedTuple):
    day: int
    description: str
    apply: Callable[[], Awaitable[None]]


async def set_up_first_day(company: Company) -> None:
    """Migrate the nginx host from certbot, enroll the Apache host, and turn automatic sync on."""
    lab = company.lab

    async def migrate_nginx_host() -> None:
        for name in _SHARED_NAMES:
            await company.create_site(lab.nginx, name)
        await lab.nginx.reload()
        await run_on(lab.nginx.machine, f"certbot --nginx -d {','.join(_SHARED_NAMES)}")
        await lab.enroll(lab.nginx, "--allow-sync")
        await run_on(lab.nginx.machine, "acme-manager-client setup --stop-old-client --yes")
        await run_on(lab.nginx.machine, "acme-manager-client sync --automatic --yes")

    async def enroll_apache_host() -> None:
        await company.create_site(lab.apache, _FORUM_NAME)
        await company.create_site(lab.apache, *_WIKI_NAMES)
        await lab.apache.reload()
        await lab.enroll(lab.apache, "--automatic-sync")

    async with trio.open_nursery() as nursery:
        nursery.start_soon(migrate_nginx_host)
        nursery.start_soon(enroll_apache_host)


def deal_events(company: Company, seed: int | None, further_customer_count: int) -> Sequence[Event]:
    """Return the events of a year in order.

    Without a seed, the stories share a few fixed days and one expiry, because each step of the clock takes CPU time.
    """
    chance = random.Random(_DEFAULT_SEED if seed is None else seed)
    stories = _Stories(company, chance, has_fixed_days=seed is None)
    first_host, second_host = chance.sample(company.lab.hosts, 2)
    events = [
        *stories.arrive_during_edit(first_host),
        *stories.arrive_after_chmod(second_host),
        *stories.keep_reverting(second_host),
        *stories.leave_shared_certificate(),
        *stories.leave_with_all_names(),
    ]
    for number in range(further_customer_count):
        events += stories.arrive_and_add_names(chance.choice(company.lab.hosts), f"florist{number}.{ZONE}")
    return sorted(events, key=lambda event: event.day)


class _Stories:
    """Each method yields the events of one customer."""

    def __init__(self, company: Company, chance: random.Random, *, has_fixed_days: bool) -> None:
        self._chance = chance
        self._company = company
        self._has_fixed_days = has_fixed_days

    def arrive_during_edit(self, host: WebHost) -> Iterator[Event]:
        """Bring a name without DNS. The edit is early, because the reload after a renewal would load the edit."""
        name = f"dentist.{ZONE}"

        async def arrive() -> None:
            await self._company.create_site(host, _EXCLUDED_NAME, is_ignored=True)
            await self._company.add_site(host, name, is_late=True)

        yield Event(0, f"{name} arrives without DNS, and {_EXCLUDED_NAME} is excluded", arrive)
        point_here = partial(self._company.point_here_during_edit, self._get_old_site(host), name)
        day = self._choose_day(1, _LAST_DAY_WITHOUT_RENEWAL, fixed=25)
        yield Event(day, f"{name} gets DNS during an edit", point_here)

    def arrive_after_chmod(self, host: WebHost) -> Iterator[Event]:
        """Bring a name that still points to the previous provider, and add a name with working DNS later."""
        name = f"baker.{ZONE}"
        alias = f"www.{name}"

        async def arrive() -> None:
            await self._company.point_away(name)
            await self._company.add_site(host, name, is_late=True)

        day = self._choose_day(1, 200, fixed=50)
        yield Event(day, f"{name} arrives with DNS at another provider", arrive)
        day += self._choose_day(1, 30, fixed=25)
        point_here = partial(self._company.point_here_after_chmod, self._get_old_site(host), name)
        yield Event(day, f"{name} gets DNS after a chmod", point_here)
        day += self._choose_day(1, 30, fixed=25)
        yield Event(day, f"{alias} is added", partial(self._company.add_name, name, alias))

    def arrive_and_add_names(self, host: WebHost, name: str) -> Iterator[Event]:
        """Bring a site with working DNS, and add a name whose DNS is late for longer than a renewal period."""
        alias = f"www.{name}"
        late_alias = f"order.{name}"
        day = self._chance.randint(1, 150)
        yield Event(day, f"{name} arrives", partial(self._company.add_site, host, name))
        day += self._chance.randint(1, 30)
        yield Event(day, f"{late_alias} is added", partial(self._company.add_name, name, late_alias, is_late=True))
        yield Event(day, f"{alias} is added", partial(self._company.add_name, name, alias))
        day += self._chance.randint(90, 150)
        yield Event(day, f"{late_alias} gets DNS", partial(self._company.point_here, late_alias))

    def keep_reverting(self, host: WebHost) -> Iterator[Event]:
        """Apply a template until automatic sync gives up, and again when all reverts are older than 30 days."""
        name = f"agency.{ZONE}"
        day = self._choose_day(1, 250, fixed=200)
        yield Event(day, f"{name} arrives", partial(self._company.add_site, host, name))
        revert_days = [day + self._choose_day(0, 25, fixed=delay) for delay in [0] * REPAIR_LIMIT + [25]]
        for revert_day in (*revert_days, day + self._choose_day(70, 100, fixed=100)):
            yield Event(revert_day, f"a template is applied to {name}", partial(self._company.apply_template, name))

    def leave_shared_certificate(self) -> Iterator[Event]:
        """Let one customer stay away across the certificate's expiry, and another while a neighbor adds a name."""
        first, second, neighbor = _SHARED_NAMES if self._has_fixed_days else self._chance.sample(_SHARED_NAMES, 3)
        alias = f"www.{neighbor}"
        leave_day = self._choose_day(_LAST_DAY_WITHOUT_RENEWAL + 1, 55, fixed=50)
        yield Event(leave_day, f"{first} leaves", partial(self._company.point_away, first))
        return_day = self._choose_day(95, 190, fixed=150)
        yield Event(return_day, f"{first} returns", partial(self._company.point_here, first))
        day = self._choose_day(200, 250, fixed=175)
        yield Event(day, f"{second} is deleted", partial(self._company.point_away, second, is_deleted=True))
        day += self._choose_day(5, 30, fixed=25)
        yield Event(day, f"{alias} is added", partial(self._company.add_name, neighbor, alias, is_held_back=True))
        day += self._choose_day(1, 80, fixed=25)
        yield Event(day, f"{second} returns", partial(self._company.point_here, second))

    def leave_with_all_names(self) -> Iterator[Event]:
        """Let a customer return after the customer's own certificate has expired."""
        day = self._choose_day(1, 200, fixed=50)
        yield Event(day, f"{_WIKI_NAMES[0]} leaves", partial(self._company.point_away, *_WIKI_NAMES))
        day += self._choose_day(95, 150, fixed=100)
        yield Event(day, f"{_WIKI_NAMES[0]} returns", partial(self._company.point_here, *_WIKI_NAMES))

    def _choose_day(self, first: int, last: int, *, fixed: int) -> int:
        """Return a random number of days from `first` to `last`, or `fixed` in a year without a seed."""
        return fixed if self._has_fixed_days else self._chance.randint(first, last)

    def _get_old_site(self, host: WebHost) -> str:
        return _SHARED_NAMES[0] if host is self._company.lab.nginx else _FORUM_NAME
