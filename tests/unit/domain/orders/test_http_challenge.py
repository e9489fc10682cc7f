"""`http_challenge: builtin` and its older name `kvring` mean the same, and only `kvring` is stored or sent."""

from __future__ import annotations

import pytest
import yaml

from acme_manager.admin_cli.messages import text as cli_text
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.run.plan.diff import digest_configured_settings, find_differing_fields
from acme_manager.agent.server.client import build_request_params
from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.config.schema import parse_section
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.orders.http_challenge import format_challenge
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness

both_names = pytest.mark.parametrize("name", ["builtin", "kvring"])


def agent_config(folder, http_challenge):
    path = folder / "client-config.yml"
    certificate = {"domain": "example.com", "issuer": "test", "http_challenge": http_challenge}
    path.write_text(yaml.safe_dump({"certificate": [certificate]}))
    config = load_agent_config(path, {}).config
    return config.common, config.certificates[0]


@both_names
def test_an_issuer_accepts_both_names(name):
    issuer, problems = parse_section(
        {"ca_dir_url": "https://ca.test/dir", "http_challenge": name}, IssuerConfig, name="ca"
    )
    assert not problems
    assert issuer.http_challenge == "kvring"


@pytest.mark.parametrize(("first", "second"), [("builtin", "kvring"), ("kvring", "builtin")])
async def test_an_update_with_the_other_name_orders_no_certificate(first, second):
    async with open_harness() as harness:
        created = await harness.certificates.request(ALICE, certificate_params(http_challenge=first))
        updated = await harness.certificates.update(ALICE, certificate_params(http_challenge=second))
    assert updated.cert == created.cert
    assert created.certificate.http_challenge == updated.certificate.http_challenge == "kvring"


async def test_a_typo_is_answered_with_the_new_name():
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest, match=r"supports: builtin, .*did you mean 'builtin'"):
            await harness.certificates.request(ALICE, certificate_params(http_challenge="bultin"))


@both_names
def test_the_agent_sends_the_old_name_and_keeps_its_certificate(tmp_path, name):
    common, configured = agent_config(tmp_path, name)
    stored = Certificate(domain="example.com", issuer="test", days=common.cert_days, http_challenge="kvring")
    assert find_differing_fields(common, configured, stored) == []
    assert build_request_params(configured)["http_challenge"] == "kvring"


def test_the_other_name_is_no_configuration_change_for_the_agent(tmp_path):
    assert digest_configured_settings(*agent_config(tmp_path, "builtin")) == digest_configured_settings(
        *agent_config(tmp_path, "kvring")
    )


@pytest.mark.parametrize(
    ("value", "label"),
    [
        ("http: kvring", "HTTP-01 (builtin)"),
        ("http: webroot", "HTTP-01 (webroot)"),
        ("dns: route53", "DNS-01 (route53)"),
        ("", ""),
    ],
)
def test_challenge_label_names_the_type_and_the_solver(value, label):
    assert format_challenge(value) == label
    assert cli_text.format_challenge(value) == label
