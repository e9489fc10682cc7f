"""Simulates many agents' connections with the agent's own code, since 1,000 real agents need 60 GB.

`python -m tests.bench.followers` reads its hosts from standard input. For each certificate list that a host receives,
it prints the host's number, the time, and each certificate's last modification time.
"""

from __future__ import annotations

import json
import logging
import random
import ssl
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

import structlog
import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.run.daemon import watch_server_for_changes
from acme_manager.agent.run.report import HostReportSender
from acme_manager.agent.server.client import ServerClient, open_server_client
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.server.event_stream import EventStreamFollower
from acme_manager.agent.server.list_cache import ServerListCache
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.times import format_rfc3339

# seconds until the next run of an agent that has found no server; doubled each time
_AGAIN = 5.0
_MAX_BACKOFF_SECONDS = 300.0


async def main(order: Mapping[str, Any]) -> None:
    """Follow for all hosts, until the process is killed."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    async with trio.open_nursery() as nursery:
        for number, token in order["tokens"].items():
            await nursery.start(
                _host, number, ServerConnectionSettings(urls=tuple(order["urls"]), token=token, tls=tls)
            )


async def _host(number: str, access: ServerConnectionSettings, task_status: trio.TaskStatus[None]) -> None:
    """Follow changes for one host. It counts as started after its first list, so that startups are staggered."""
    last = ServerListTracker()
    wakeup = WakeupEvent()
    reporter = HostReportSender()
    updates = dict[str, int]()
    failures = 0
    started = False
    async with open_server_client(access, CommonSection()) as manager, trio.open_nursery() as nursery:
        follower = EventStreamFollower(last, ServerListCache())
        wait_for_change = partial(follower.wait_for_change, manager, f"h{number}", lambda _redeliveries: False)
        nursery.start_soon(watch_server_for_changes, wait_for_change, last, wakeup.notify)
        while True:
            try:
                listed = await manager.list_certificates()
                last.record_list_read(listed)
                for certificate in listed:
                    if updates.get(certificate.domain) not in {None, certificate.updated_at}:
                        await manager.fetch_certificate(certificate)
                    updates[certificate.domain] = certificate.updated_at
            except AcmeManagerError:
                failures += 1
                await trio.sleep(min(_AGAIN * 2 ** (failures - 1), _MAX_BACKOFF_SECONDS) * random.uniform(0.5, 1))
                continue
            failures = 0
            sys.stdout.write(json.dumps([int(number), SystemClock().now().timestamp(), updates]) + "\n")
            sys.stdout.flush()
            await _report(number, manager, reporter, listed)
            if not started:
                task_status.started()
                started = True
            await wakeup.wait()


async def _report(
    number: str, manager: ServerClient, reporter: HostReportSender, listed: Sequence[Certificate]
) -> None:
    installed = [
        InstalledCertificate(
            issuer=certificate.issuer,
            domain=certificate.domain,
            fingerprint=certificate.fingerprint,
            installed_at=_time(certificate.updated_at),
        )
        for certificate in listed
    ]
    report = AgentHostReport(host=f"h{number}", version="bench", certificates=tuple(installed))
    await reporter.send_report_if_due(manager, report, SystemClock().now().timestamp())


def _time(milliseconds: int) -> str:
    return format_rfc3339(datetime.fromtimestamp(milliseconds / 1000, UTC))


if __name__ == "__main__":
    warnings = structlog.make_filtering_bound_logger(logging.WARNING)
    structlog.configure(wrapper_class=warnings, logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    trio.run(main, json.load(sys.stdin))
