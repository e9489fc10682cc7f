"""With automatic sync, visitors get valid certificates for a year in which nobody runs a command of the product."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import pytest

from tests.integration.automatic.company import Company
from tests.integration.automatic.customers import deal_events, set_up_first_day
from tests.integration.automatic.lab import HostingLab, open_hosting_lab
from tests.integration.automatic.timeline import Timeline
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

LAST_DAY = 366
PRINT_LOG_SCRIPT = (
    "journalctl -q -o cat -u 'acme-manager*' | grep -vE 'request served|Sent signal|audit|config_watcher' | tail -n 150"
)


@pytest.mark.parametrize(
    ("seed", "max_step_days", "further_customer_count"),
    [
        pytest.param(None, 50, 0, id="shared-days"),
        *(pytest.param(seed, 7, 2, marks=pytest.mark.long) for seed in (2, 3, 4)),
    ],
)
async def test_every_name_that_points_to_a_host_is_served_for_a_year(
    tmp_path: Path, seed: int | None, max_step_days: int, further_customer_count: int
) -> None:
    for program in ("systemd-nspawn", "faketime", "certbot", "nginx", "apache2", "curl"):
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_hosting_lab(tmp_path) as lab:
        company = Company(lab)
        timeline = Timeline(company, timedelta(days=max_step_days))
        with print_logs_after_failure(lab), closing_check.at_exit_sync(lab.server.get):
            await set_up_first_day(company)
            for event in deal_events(company, seed, further_customer_count):
                await timeline.run_until_day(event.day)
                company.log(event.description)
                await event.apply()
            await timeline.run_until_day(LAST_DAY)

            assert lab.ca_observer.list_failed_validations(), "the observer has missed the departed names"
            (reverted_name,) = (name.text for name in company.names.values() if name.site.is_given_up)
            closing_check.allow(
                "alert", "not_served", "old_served", about=reverted_name, reason="a template keeps reverting the site"
            )


@contextmanager
def print_logs_after_failure(lab: HostingLab) -> Iterator[None]:
    try:
        yield
    except BaseException:
        for machine in (lab.server.machine, *(host.machine for host in lab.hosts)):
            log = machine.run(PRINT_LOG_SCRIPT)
            print(f"--- the log of {machine.name}:\n{log}")  # noqa: T201
        raise
