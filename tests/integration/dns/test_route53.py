"""Route 53, whose SDK reads variables that lego doesn't list, and which signals throttling with status 400."""

from __future__ import annotations

from pathlib import Path

import dns.tsig
from prometheus_client import CollectorRegistry

from acme_manager.config.model import DnsConfig
from acme_manager.dev.zone import run_dev_nameserver
from acme_manager.dns.metrics import DnsMetrics
from acme_manager.dns.registry import DnsProviderRegistry
from acme_manager.dns.solver import DnsSolverFactory
from acme_manager.dns.sources.lego import LegoProviderSource
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.ports.challenges import Challenge
from tests.integration.dns.shipped import runner
from tests.parts.faults import Answer, fault_proxy
from tests.parts.route53 import route53

TOO_FAST = (
    b"<ErrorResponse><Error><Type>Sender</Type><Code>Throttling</Code><Message>Rate exceeded</Message></Error>"
    b"</ErrorResponse>"
)


async def test_order_survives_throttling_with_credentials_from_files(tmp_path: Path) -> None:
    files = {"AWS_ACCESS_KEY_ID_FILE": "AKIAEXAMPLE\n", "AWS_SECRET_ACCESS_KEY_FILE": "made-up\n"}
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    async with (
        run_dev_nameserver(dns.tsig.Key("key", b"key")) as resolver,
        route53(tmp_path) as aws,
        fault_proxy(aws.url) as proxy,
    ):
        environ = {
            **{name: str(tmp_path / name) for name in files},
            "AWS_ENDPOINT_URL": proxy.url,
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_REGION": "us-east-1",
            "AWS_MAX_RETRIES": "1",  # lego's own; what comes after them is what we test
        }
        config = DnsConfig(resolvers=(resolver,), ask_authoritative=False, follow_cname=False)
        registry = DnsProviderRegistry([LegoProviderSource(runner())])
        solver = DnsSolverFactory(config, environ, DnsMetrics(CollectorRegistry()), registry).create_solver("route53")
        names = [f"www.zone{number}.test" for number in range(3)]
        for name in names:
            await aws.create(name.removeprefix("www."))
        traces = await solver.plan_records(
            [Challenge(parse_identifier(name), "dns-01", "token", f"token.{name}") for name in names]
        )
        proxy.plan(Answer(400, ((b"Content-Type", b"text/xml"),), TOO_FAST), on="POST .*rrset", times=4)
        async with solver.present(traces):
            assert [await aws.txt(record["name"]) for record in traces] == [{record["value"]} for record in traces]
        assert [await aws.txt(record["name"]) for record in traces] == [set(), set(), set()]
        assert proxy.count("POST .*rrset") == 4 + 2 * len(names)
