"""The agent's packaged systemd unit. tests/integration/installation/test_systemd.py checks it with systemd itself."""

from __future__ import annotations

import re
from pathlib import Path

import yaml

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.run.daemon import STOP_TIMEOUT_SECONDS
from acme_manager.agent.server.credentials import TOKEN_CREDENTIAL_NAME
from acme_manager.common.cli.goflags import parse_flags_or_exit

ROOT = Path(__file__).parents[3]
UNIT = (ROOT / "config/systemd/acme-manager-client.service").read_text()
SETTINGS = dict(re.findall(r"(?m)^(\w+)=(.*)$", UNIT.replace("\\\n", "")))


def test_command_line_is_valid_and_has_no_token() -> None:
    program, *arguments, further = SETTINGS["ExecStart"].split()
    assert further == "$FLAGS"
    flags = parse_flags_or_exit(AgentFlags, program, arguments)
    assert (flags.config_path, flags.manager_token) == ("/etc/acme-manager/client-config.yml", "")
    assert SETTINGS["LoadCredential"] == f"{TOKEN_CREDENTIAL_NAME}:{flags.token_file}"


def test_stop_timeout_exceeds_the_shutdown_time_of_a_run() -> None:
    assert int(SETTINGS["TimeoutStopSec"].removesuffix("s")) > STOP_TIMEOUT_SECONDS


def test_certificate_dir_of_the_example_is_writable() -> None:
    common = yaml.safe_load((ROOT / "config/examples/example-client.yml").read_text())["common"]
    assert common["certificate_dir"].startswith(f"/var/lib/{SETTINGS['StateDirectory']}/")
