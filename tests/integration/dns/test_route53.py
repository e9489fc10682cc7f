"""Route 53, whose SDK reads variables that lego doesn't list, and which signals throttling with status 400."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import dns.tsig
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dev.zone import run_dev_nameserver
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.lego import LegoProviderSource
from tests.integration.dns.shipped import runner
from tests.support.faults import Answer, faulty_server
from tests.support.servers.dns_mocks.base import publish_txt
from tests.support.servers.dns_mocks.route53 import Route53Mock
from tests.support.servers.dns_server import txt_values

TOO_FAST = (
    b"<ErrorResponse><Error><Type>Sender</Type><Code>Throttling</Code><Message>Rate exceeded</Message></Error>"
    b"</ErrorResponse>"
)


async def test_order_survives_throttling_with_credentials_from_files(tmp_path: Path, no_validation_delay: None) -> None:
    files = {f"{name}_FILE": f"{value}\n" for name, value in Route53Mock.fields.items()}
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    key = dns.tsig.Key("key", b"key")
    async with (
        run_dev_nameserver(key) as resolver,
        faulty_server(Route53Mock("example.test", partial(publish_txt, resolver, key)).answer) as proxy,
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
        names = [f"www{number}.example.test" for number in range(3)]
        traces = await solver.plan_records(
            [Challenge(parse_identifier(name), "dns-01", "token", f"token.{name}") for name in names]
        )
        proxy.plan(Answer(400, ((b"Content-Type", b"text/xml"),), TOO_FAST), on="POST .*rrset", times=4)
        async with solver.present(traces):
            assert [await txt_values(record["name"], resolver) for record in traces] == [
                {record["value"]} for record in traces
            ]
        assert [await txt_values(record["name"], resolver) for record in traces] == [set(), set(), set()]
        assert proxy.count("POST .*rrset") == 4 + 2 * len(names)
