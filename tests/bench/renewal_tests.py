"""`scripts/bench renewal-tests`: the CPU time of the daily renewal tests of 10,000 certificates.

A real node tests one certificate repeatedly, through DNS, nginx and the relay. These tests are requested through the
API, so they cost more than the worker's tests. An in-memory node with all certificates gives the cost of the schedule.
"""

from __future__ import annotations

import tempfile
import time
from datetime import timedelta
from pathlib import Path

from msgspec.structs import replace

from acme_manager.domain.renewal.renewal_tests import TEST_INTERVAL
from acme_manager.server.services.renewal.tester import RUN_INTERVAL_SECONDS
from tests.bench import machine
from tests.bench.figures import say
from tests.bench.servers import BenchFailed
from tests.integration.migration.lab import ISSUER, OWNER, ZONE, add_nginx_site, open_lab, run_on
from tests.support.namespace_hosts import why_no_hosts
from tests.support.node import AS_ADMINISTRATOR
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, open_harness

_CERTIFICATE_COUNT = 10_000
_TEST_COUNT = 200
_RUN_COUNT = 10
_NAMES = (f"shop.{ZONE}", f"www.shop.{ZONE}")
_TARGET_CORES = 0.05


async def bench_renewal_tests() -> None:
    """Print the cost of a test and of the schedule, and the resulting share of a core. Raises BenchFailed."""
    if reason := why_no_hosts():
        raise BenchFailed(reason)
    say(f"renewal-tests: certificates with {len(_NAMES)} names, validated by HTTP-01")
    test_seconds = await _measure_test()
    run_seconds = await _measure_schedule()
    cores = test_seconds * _CERTIFICATE_COUNT / TEST_INTERVAL.total_seconds() + run_seconds / RUN_INTERVAL_SECONDS
    say(f"  one test: {1000 * test_seconds:.0f} ms of CPU time")
    say(f"  finding the due certificates: {1000 * run_seconds:.0f} ms every {RUN_INTERVAL_SECONDS:g} s")
    say(f"  {_CERTIFICATE_COUNT:,} certificates take {cores:.4f} cores (target: {_TARGET_CORES})")


async def _measure_test() -> float:
    """Return the node's CPU seconds for each test, including the node's other work."""
    with tempfile.TemporaryDirectory(prefix="acme-manager-bench-") as folder:
        async with open_lab(Path(folder), ["web"]) as lab:
            host = lab.machines["web"]
            add_nginx_site(host, *_NAMES)
            await lab.publish(host, *_NAMES)
            options = (f"--owner={OWNER}", f"--issuer={ISSUER}", "--unattended", f"--domain={','.join(_NAMES)}")
            command = await lab.run_admin_cli("host", "add", *options)
            await run_on(host, f"systemctl restart nginx; {command.stdout.replace('sudo ', '')}")
            async with lab.server.anonymous(**AS_ADMINISTRATOR) as admin:
                cpu_before = machine.cpu_of(lab.server.program.pid)
                for _ in range(_TEST_COUNT):
                    body = {"issuer": ISSUER, "domain": _NAMES[0]}
                    response = await admin.post(f"/api/v1/certificate/renew/check?owner={OWNER}", json=body)
                    if not all(finding["ok"] for finding in response.raise_for_status().json()["findings"]):
                        raise BenchFailed(f"a check has not passed: {response.text}")
                return (machine.cpu_of(lab.server.program.pid) - cpu_before) / _TEST_COUNT


async def _measure_schedule() -> float:
    """Return the CPU seconds of a run of the worker in which no certificate is due."""
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        sample = (await harness.certificates.request(ALICE, certificate_params())).certificate
        clock.at += timedelta(hours=1)
        for number in range(_CERTIFICATE_COUNT - 1):
            certificate = replace(sample, domain=f"site{number}.{ZONE}", serial=f"{number + 1:x}", uid="")
            harness.state.publish_certificate(certificate)
        for certificate in harness.state.certificates.records():
            harness.services.orders.renewal_tests.record(certificate, [], is_manual=False)
        cpu_before = time.process_time()
        for _ in range(_RUN_COUNT):
            await harness.services.renewal_tester.test_due_certificates()
        return (time.process_time() - cpu_before) / _RUN_COUNT
