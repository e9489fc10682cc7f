"""`--dns.list` and `--dns.show`: no configuration is needed."""

from __future__ import annotations

import pytest

from acme_manager.common.config.dotenv import parse_dotenv
from acme_manager.server.cli import dns_commands
from acme_manager.server.cli import main as server


def test_the_providers_are_listed_with_their_tier_and_the_totals(capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--dns.list"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) > 200
    assert any(line.split()[:3] == ["rfc2136", "verified", "built"] for line in lines)
    assert any(line.split()[:3] == ["ovh", "recorded", "lego"] for line in lines)
    assert " verified, " in lines[-2]


def test_all_variables_of_a_provider_are_shown(capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--dns.show", "ovh"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0] == "# OVH. In config.yml: dns_challenge: ovh"
    assert {"OVH_ENDPOINT=", "OVH_APPLICATION_KEY=", "# OVH_TTL="} <= set(lines)


def test_shown_variables_can_be_pasted_into_an_env_file() -> None:
    for provider in dns_commands.build_dns_provider_registry().list_providers():
        variables = parse_dotenv("\n".join(dns_commands.format_provider_env_template(provider)))
        assert variables, provider.name
        assert set(variables) <= set(provider.variables)
        assert set(variables.values()) == {""}


def test_unknown_provider_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--dns.show", "ohv"]) == 1
    assert "DNS provider 'ohv' does not exist; did you mean 'ovh'?" in capsys.readouterr().err
