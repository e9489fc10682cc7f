"""The manual covers every variable and preset, and the example configuration covers every key with its default."""

from __future__ import annotations

import inspect
import re
from pathlib import Path

import attrs
import pytest
import yaml

from acme_manager.common.config import dns_environment, environment
from acme_manager.common.config.load import load_config
from acme_manager.common.config.model import CommonConfig
from acme_manager.common.config.schema import list_section_keys
from acme_manager.common.errors import ConfigInvalid
from acme_manager.domain.limits import ca_rate_limits as rate_limits
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS
from scripts.generators.reference_tables import SECTIONS
from scripts.support.markdown_pages import blocks

ROOT = Path(__file__).parents[4]
DOCUMENT = (ROOT / "docs/reference/server-configuration.md").read_text(encoding="utf-8")
EXAMPLE = (ROOT / "config/examples/example.yml").read_text(encoding="utf-8")


def rows(heading: str) -> dict[str, list[str]]:
    """Return the rows of the table below a heading, keyed by the first cell."""
    _, _, below = DOCUMENT.partition(f"## {heading}\n")
    lines = re.split(r"\n#", below)[0].splitlines()
    cells = [[cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines if line.startswith("| `")]
    return {first: others for first, *others in cells}


@pytest.mark.parametrize("name", RATE_LIMIT_PRESETS)
def test_the_presets_of_limits_are_documented_with_their_figures(name: str) -> None:
    preset = RATE_LIMIT_PRESETS[name]
    figures = [str(preset.get_limit(kind) or "none") for kind in rate_limits.RateLimitKind]
    assert f"| {name} | {' | '.join(figures)} | {preset.renewals_exempt} |\n" in DOCUMENT


def test_every_variable_is_documented() -> None:
    source = inspect.getsource(environment) + inspect.getsource(dns_environment)
    names = {f"ACME_MANAGER_DNS_{name}" for name in re.findall(r'_PREFIX \+ "(\w+)"', source)}
    names |= set(re.findall(r'"(LEGO_\w+)"', source))
    names |= {f"VAULT_{name}" for name in re.findall(r'_vault_variable\("(\w+)"', source)}
    assert len(names) >= 9
    assert names <= set(rows("Environment variables"))


def test_example_config_loads() -> None:
    config = load_config(ROOT / "config/examples/example.yml", {})
    assert list(config.issuers) == ["letsencrypt", "sectigo", "internal"]


def test_example_config_mentions_every_key() -> None:
    documented_keys = set(re.findall(r"^[ #-]*(\w+):", EXAMPLE, re.MULTILINE))
    for section in SECTIONS["docs/reference/server-configuration.md"].values():
        assert set(list_section_keys(section)) <= documented_keys


@pytest.mark.exhaustive
def test_uncommented_example_config_loads(tmp_path: Path) -> None:
    text = re.sub(r"^( *)# ((?:  )*(?:- )?[a-zA-Z_.-]+:( |$))", r"\1\2", EXAMPLE, flags=re.MULTILINE)
    bundle, path = tmp_path / "ca.pem", tmp_path / "config.yml"
    bundle.write_text("-----BEGIN CERTIFICATE-----\n")
    text = re.sub(r"/etc/acme-manager/\S+\.pem", str(bundle), text)
    path.write_text(text)
    # The example names a missing plugin, and shows alternatives together.
    with pytest.raises(ConfigInvalid) as caught:
        load_config(path, {}, strict=True)
    assert {error.where for error in caught.value.validation_errors} == {
        "common.plugins[0].path",
        "common.plugins[0].checksum",
        "storage.embedded",
        "storage.embedded.members",
    }
    content = yaml.safe_load(text)
    documented = content["common"]
    for field in attrs.fields(CommonConfig):
        if f"# {field.name}:" in EXAMPLE and type(field.default) in {bool, int, float, str}:
            expected = "1h" if field.name == "rate_limit_window" else field.default
            assert documented[field.name] == expected, field.name


@pytest.mark.parametrize("has_vault", [False, True], ids=["embedded", "vault"])
def test_complete_example_passes_the_strict_check(tmp_path: Path, has_vault: bool) -> None:
    examples = blocks("docs/installation/storage.md")
    complete, vault = (
        yaml.safe_load(block.text) for block in examples if (block.language, block.run) == ("yaml", "tested")
    )
    text = yaml.safe_dump(complete | vault if has_vault else complete)
    secret = tmp_path / "storage.secret"
    secret.write_bytes(bytes(range(32)))
    path = tmp_path / "config.yml"
    path.write_text(text.replace("/etc/acme-manager", str(tmp_path)))
    config = load_config(path, {}, strict=True)
    assert "letsencrypt" in config.issuers
