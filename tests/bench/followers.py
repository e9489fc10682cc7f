"""A process with the connections of many agents, made by the agent's own code: a thousand whole ones need 60 GB.

`python -m tests.bench.followers` reads its hosts from its standard input. For each list that one of them gets, it
prints the host's number, when that was, and when each certificate was changed last.
"""

from __future__ import annotations

import json
import logging
import random
import ssl
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import structlog
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.daemon import watch_server_for_changes
from acme_manager.agent.run import ServerListTracker
from acme_manager.agent.server.client import ServerClient, ServerConnectionSettings, open_server_client
from acme_manager.agent.server.report import HostReportSender
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.times import format_rfc3339
from acme_manager.errors import AcmeManagerError
from acme_manager.util.clock import SystemClock
from acme_manager.util.concurrency import WakeupEvent

_AGAIN, _MOST = 5.0, 300.0  # seconds until the next run of an agent that has found no server; doubled each time


async def main(order: Mapping[str, Any]) -> None:
    """Follow for all hosts, until the process is killed."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    async with trio.open_nursery() as nursery:
        for number, token in order["tokens"].items():
            await nursery.start(
                _host, number, ServerConnectionSettings(urls=tuple(order["urls"]), token=token, tls=tls)
            )


async def _host(number: str, access: ServerConnectionSettings, task_status: trio.TaskStatus[None]) -> None:
    """Follow for one host. It has started once it has its first list: so many can't share a processor at the start."""
    last, bell, reporter, known = ServerListTracker(), WakeupEvent(), HostReportSender(), dict[str, int]()
    failures, started = 0, False
    async with open_server_client(access, CommonSection()) as manager, trio.open_nursery() as nursery:
        nursery.start_soon(watch_server_for_changes, manager.wait_for_certificate_change, last, bell.notify)
        while True:
            try:
                listed = await manager.list_certificates()
                last.record_list_read(listed)
                for one in listed:
                    if known.get(one.domain) not in {None, one.updated_at}:
                        await manager.fetch_certificate(one)
                    known[one.domain] = one.updated_at
            except AcmeManagerError:
                failures += 1
                await trio.sleep(min(_AGAIN * 2 ** (failures - 1), _MOST) * random.uniform(0.5, 1))
                continue
            failures = 0
            sys.stdout.write(json.dumps([int(number), SystemClock().now().timestamp(), known]) + "\n")
            sys.stdout.flush()
            await _report(number, manager, reporter, listed)
            if not started:
                task_status.started()
                started = True
            await bell.wait()


async def _report(
    number: str, manager: ServerClient, reporter: HostReportSender, listed: Sequence[Certificate]
) -> None:
    installed = [
        InstalledCertificate(
            issuer=one.issuer, domain=one.domain, fingerprint=one.fingerprint, installed_at=_time(one.updated_at)
        )
        for one in listed
    ]
    report = AgentHostReport(host=f"h{number}", version="bench", certificates=tuple(installed))
    await reporter.send_report_if_due(manager, report, SystemClock().now().timestamp())


def _time(milliseconds: int) -> str:
    return format_rfc3339(datetime.fromtimestamp(milliseconds / 1000, UTC))


if __name__ == "__main__":
    warnings = structlog.make_filtering_bound_logger(logging.WARNING)
    structlog.configure(wrapper_class=warnings, logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    trio.run(main, json.load(sys.stdin))
