"""The restart hooks of the catalogue."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest

from acme_manager.domain.targets.catalogue import require_target
from acme_manager.domain.targets.model import fill_template
from acme_manager.domain.targets.restart_hooks import correct_outdated_hook, is_restart_hook, read_hook_answers


@pytest.mark.parametrize(
    ("target_id", "outdated", "answers"),
    [
        ("java", "systemctl restart shop@1.service", {"service": "shop@1.service"}),
        ("container", "docker restart shop_app-1", {"engine": "docker", "container": "shop_app-1"}),
        ("container", "podman restart app", {"engine": "podman", "container": "app"}),
    ],
)
def test_outdated_hook_is_corrected_once(target_id: str, outdated: str, answers: dict[str, str]) -> None:
    current = fill_template(require_target(target_id).hook, answers)
    assert correct_outdated_hook(outdated) == current
    assert correct_outdated_hook(current) is None
    for hook in (outdated, current):
        assert is_restart_hook(hook)
        assert read_hook_answers(target_id, hook) == answers


@pytest.mark.parametrize(
    "hook", ["", "systemctl reload nginx", "systemctl restart a b", "docker restart -t 5 app", "lxc restart app"]
)
def test_other_hook_is_not_recognized(hook: str) -> None:
    assert not is_restart_hook(hook)
    assert correct_outdated_hook(hook) is None


@pytest.mark.parametrize(
    ("inspection", "exit_code", "output"), [("echo true", 0, "restart app\n"), ("echo false", 0, ""), ("exit 1", 1, "")]
)
def test_container_hook_restarts_only_a_running_container(tmp_path: Path, inspection, exit_code, output) -> None:
    engine = tmp_path / "engine"
    engine.write_text(f'#!/bin/sh\nif [ "$2" = inspect ]; then {inspection}; else echo "$@"; fi\n')
    engine.chmod(0o755)
    hook = fill_template(require_target("container").hook, {"engine": str(engine), "container": "app"})
    result = subprocess.run(shlex.split(hook), capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stdout) == (exit_code, output)
