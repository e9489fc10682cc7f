from __future__ import annotations

import attrs
import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, Config, DnsConfig, IssuerConfig, VaultConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.server.dns.challenge import TxtRecord
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.solver_factory import DnsSolverFactory

VARIABLES = {"RFC2136_NAMESERVER": "127.0.0.1:53"}
CA = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", dns_challenge="rfc2136")
CONFIG = Config(
    common=CommonConfig(),
    issuers={"le": CA},
    vault=VaultConfig(url="https://v", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c"),
    environ=VARIABLES,
)


def solvers(config: Config = CONFIG) -> DnsSolverFactory:
    return DnsSolverFactory(config.dns, config.environ, DnsMetrics(CollectorRegistry()))


async def test_new_variables_apply_on_commit_and_record_references_are_kept() -> None:
    factory = solvers()
    record = TxtRecord("rfc2136", "_acme-challenge.example.com", "value")
    factory.record_state.ref_counts.add_reference(record)
    lookup = factory.lookup
    other = {**VARIABLES, "RFC2136_POLLING_INTERVAL": "7"}
    async with factory.prepare_reconfiguration(CONFIG, attrs.evolve(CONFIG, environ=other)) as step:
        assert factory.create_provider_from_environment("rfc2136").timing.interval == 2
        step()
    assert factory.create_provider_from_environment("rfc2136").timing.interval == 7
    assert factory.lookup is lookup
    async with factory.prepare_reconfiguration(CONFIG, attrs.evolve(CONFIG, dns=DnsConfig(timeout=1.0))) as step:
        step()
    assert factory.lookup is not lookup
    assert record in factory.record_state.ref_counts


@pytest.mark.parametrize(
    ("config", "where"),
    [
        (attrs.evolve(CONFIG, environ={}), "RFC2136_NAMESERVER"),
        (attrs.evolve(CONFIG, environ={"RFC2136_NAMESERVER": "127.0.0.1:dns"}), "RFC2136_NAMESERVER"),
        (attrs.evolve(CONFIG, issuers={"le": attrs.evolve(CA, dns_challenge="nope")}), "issuer.le.dns_challenge"),
    ],
)
async def test_a_change_that_takes_a_provider_away_is_refused(config: Config, where: str) -> None:
    with pytest.raises(ConfigInvalid) as caught:
        async with solvers().prepare_reconfiguration(CONFIG, config):
            pytest.fail("it was taken to be ready")
    assert [error.where for error in caught.value.validation_errors] == [where]


async def test_already_broken_provider_does_not_block_other_changes() -> None:
    broken = attrs.evolve(CONFIG, environ={})
    async with solvers(broken).prepare_reconfiguration(
        broken, attrs.evolve(broken, common=CommonConfig(cert_timeout=9.0))
    ) as step:
        step()
