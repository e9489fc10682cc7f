"""The catalogue of targets is consistent, its labels come from tests, and a new device needs no code."""

from __future__ import annotations

import ast
import re
from collections import Counter
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from acme_manager.agent.config.destination_checks import describe_missing_variables, describe_unsupported_key_type
from acme_manager.agent.config.model import Destination
from acme_manager.agent.setup.targets.dialogue import declare_question_flags
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.targets import catalogue
from acme_manager.domain.targets.catalogue import load_targets, parse_targets, require_target, search_targets
from acme_manager.domain.targets.model import Target, TargetGroup
from scripts.generators.reference_tables import render_updated_page
from tests.integration.cluster.acme_recipes import LARGE, PROGRAMS
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

ROOT = Path(__file__).parents[4]
NEW_DEVICE = """
[shelf]
name = "Shelf NAS"
program = "acmesh"
acmesh_hook = "shelf"
key_types = ["ec256", "rsa2048"]
required_variables = ["SHELF_PIN"]
questions = [{ name = "shelf-pin", prompt = "PIN", secret = true }]
env.SHELF_PIN = "{shelf-pin}"
"""


def has_test(target: Target) -> bool:
    """Return True if `tested_by` names a test that is not disabled, in a file that uses the target."""
    path, _, function_name = target.tested_by.partition("::")
    if not path.startswith(("tests/", "scripts/packages/check")) or not (ROOT / path).is_file():
        return False
    source = (ROOT / path).read_text()
    functions = [node for node in ast.parse(source).body if getattr(node, "name", None) == function_name]
    if not functions or (path.startswith("tests/") and not function_name.startswith("test_")):
        return False
    if any(re.search(r"mark\.(skip|xfail)\b", ast.unparse(decorator)) for decorator in functions[0].decorator_list):
        return False
    if target.group is TargetGroup.ACME:
        return target.name in PROGRAMS | LARGE
    names = "|".join(filter(None, (target.id, target.acmesh_hook or target.program)))
    return bool(re.search(rf"""(["'=]|program: |destinations/)({names})\b""", source))


@pytest.mark.exhaustive
def test_every_label_has_a_test() -> None:
    assert [target.id for target in load_targets() if (target.tested != "no") != has_test(target)] == []


def test_label_cannot_borrow_or_invent_a_test() -> None:
    ssh = require_target("ssh")
    assert not has_test(replace(ssh, tested_by=f"{ssh.tested_by}_renamed"))
    assert not has_test(replace(require_target("peplink"), tested_by=ssh.tested_by))
    assert not has_test(replace(require_target("f5-big-ip"), tested_by=require_target("certbot").tested_by))


def test_every_acme_client_that_a_test_runs_is_labelled() -> None:
    assert {target.name for target in load_targets(TargetGroup.ACME) if target.tested == "yes"} == {*PROGRAMS, *LARGE}


def test_notes_of_untested_targets_claim_no_test() -> None:
    for target in load_targets():
        if target.tested == "no":
            assert not re.search(r"(?i)(?<!not )\btested", f"{target.note} {target.limitations}"), target.id


def test_ids_are_unique_across_files() -> None:
    counts = Counter(target.id for target in load_targets())
    assert [target_id for target_id, count in counts.items() if count > 1] == []


def test_every_acme_sh_hook_states_its_side_effects() -> None:
    assert [target.id for target in load_targets() if target.acmesh_hook and not target.side_effects] == []


@pytest.mark.parametrize("target_id", ["ruckus", "gcore"])
def test_withdrawn_target_is_not_offered_but_still_known(target_id: str) -> None:
    assert search_targets(target_id) == []
    target = require_target(target_id)
    assert "no longer recommended" in target.warnings[-1]
    destination = Destination(name="old", program="acmesh", env={"ACMESH_HOOK": target.acmesh_hook})
    assert target.required_variables[0] in describe_missing_variables(destination)


def test_misspelt_key_is_rejected() -> None:
    with pytest.raises(msgspec.ValidationError, match="secert"):
        parse_targets(NEW_DEVICE.replace("secret", "secert"), TargetGroup.REMOTE)


@pytest.mark.parametrize(
    ("typed", "meant"), [("docker", "container"), ("nginx", "web-server"), ("synolgy", "synology")]
)
def test_unknown_target_gets_a_suggestion(typed: str, meant: str) -> None:
    with pytest.raises(InvalidRequest, match=f"use {meant}"):
        require_target(typed)


@pytest.mark.exhaustive
async def test_further_acme_sh_device_needs_only_an_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    groups = {group: load_targets(group) for group in TargetGroup}
    groups[TargetGroup.REMOTE] += parse_targets(NEW_DEVICE, TargetGroup.REMOTE)
    monkeypatch.setattr(catalogue, "_load_group", groups.get)

    assert [target.id for target in search_targets("SHELF nas")] == ["shelf"]
    assert "| Shelf NAS | `shelf`: [destination]" in render_updated_page("docs/deployment/systems.md")
    assert "| `shelf` | `--shelf-pin-file`" in render_updated_page("docs/reference/agent-rules.md")
    assert "`SHELF_PIN`" in render_updated_page("docs/reference/destination-programs.md")
    assert "shelf-pin-file" in str(declare_question_flags())
    destination = Destination(name="nas", program="acmesh", env={"ACMESH_HOOK": "shelf"})
    assert "SHELF_PIN" in describe_missing_variables(destination)
    assert "key_type: ec256" in describe_unsupported_key_type(destination, "ec384")
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        form = (await admin.get("host-add?target=shelf")).form("host-add")
        page = await admin.submit(form, certificate="alice/test/example.com")
        assert "| sudo sh -s -- --target=shelf" in page.id("install-command").text
        assert "--shelf-pin-file=FILE" in page.id("install-command").text
