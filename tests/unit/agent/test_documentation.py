"""The example configuration covers every agent key, and docs/reference/agent-configuration.md covers every step."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.hooks.command import HookCommand
from acme_manager.agent.run.plan.model import StepAction
from acme_manager.common.config.model import VaultConfig
from acme_manager.common.config.schema import list_section_keys
from scripts.generators.reference_tables import SECTIONS

ROOT = Path(__file__).parents[3]
DOCUMENT = (ROOT / "docs/reference/agent-configuration.md").read_text(encoding="utf-8")
EXAMPLE = (ROOT / "config/examples/example-client.yml").read_text(encoding="utf-8")


def rows(heading: str) -> dict[str, list[str]]:
    """Return the rows of the table below a heading, keyed by the first cell."""
    _, _, below = DOCUMENT.partition(f"# {heading}\n")
    lines = re.split(r"\n#", below)[0].splitlines()
    cells = [[cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines if line.startswith("| `")]
    return {first: others for first, *others in cells}


def test_the_steps_of_a_plan_are_documented() -> None:
    assert sorted(rows("Steps")) == sorted(StepAction)


@pytest.fixture
def programs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that all programs of the example are installed."""
    monkeypatch.setattr(HookCommand, "explain_why_unrunnable", lambda _command: "")


@pytest.mark.usefixtures("programs")
def test_example_config_loads_without_warnings() -> None:
    loaded = load_agent_config(ROOT / "config/examples/example-client.yml", {})
    assert loaded.warnings == ()
    assert list(loaded.config.certificates_by_identity) == ["letsencrypt/www.example.com", "wildcard"]


@pytest.mark.usefixtures("programs")
def test_uncommented_example_config_loads_and_has_every_key(tmp_path: Path) -> None:
    text = re.sub(r"^( *)# ((?:  )*(?:- )?[a-z_]+:( |$))", r"\1\2", EXAMPLE, flags=re.MULTILINE)
    text = re.sub(r"^( +)# ([a-z_]+:( |$))", r"\1\2", text, flags=re.MULTILINE)
    bundle, path = tmp_path / "ca.pem", tmp_path / "client-config.yml"
    bundle.write_text("-----BEGIN CERTIFICATE-----\n")
    path.write_text(text.replace("/etc/acme-manager/vault-ca.pem", str(bundle)))
    loaded = load_agent_config(path, {})
    assert loaded.warnings == ()
    assert loaded.config.vault is not None
    documented_keys = set(re.findall(r"^[ #-]*(\w+):", EXAMPLE, re.MULTILINE))
    for section in (*SECTIONS["docs/reference/agent-configuration.md"].values(), VaultConfig):
        # The example uses `verify` and `discover` instead.
        assert set(list_section_keys(section)) - {"look"} <= documented_keys
