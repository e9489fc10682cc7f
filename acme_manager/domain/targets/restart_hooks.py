"""Recognizes the restart hooks that the install command writes for an export, and those of release 0.4.0.

A configuration doesn't record who wrote a hook, so the same text counts as ours if a user has typed it.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from acme_manager.domain.targets.catalogue import require_target
from acme_manager.domain.targets.model import fill_template, list_placeholders

# By target. These hooks also start a service that was stopped. local.toml has the current hooks.
_OUTDATED_HOOKS = {"container": "{engine} restart {container}", "java": "systemctl restart {service}"}
_NAME_PATTERN = "[A-Za-z0-9][A-Za-z0-9_.@-]*"
_ANSWER_PATTERNS = {"engine": "docker|podman", "container": _NAME_PATTERN, "service": _NAME_PATTERN}


def is_restart_hook(hook: str) -> bool:
    """Return True if a hook is one of our restart hooks, in its current or its outdated form."""
    return any(read_hook_answers(target_id, hook) for target_id in _OUTDATED_HOOKS)


def correct_outdated_hook(hook: str) -> str | None:
    """Return the current form of one of our hooks that would start a stopped service; None for any other hook."""
    for target_id, template in _OUTDATED_HOOKS.items():
        answers = _match_template(template, hook)
        if answers:
            return fill_template(require_target(target_id).hook, answers)
    return None


def read_hook_answers(target_id: str, hook: str) -> Mapping[str, str]:
    """Return the answers from which a target's restart hook was built, in either form; empty for any other hook."""
    if target_id not in _OUTDATED_HOOKS:
        return {}
    return _match_template(require_target(target_id).hook, hook) or _match_template(_OUTDATED_HOOKS[target_id], hook)


def _match_template(template: str, hook: str) -> Mapping[str, str]:
    pattern = re.escape(template)
    for name in set(list_placeholders(template)):
        placeholder = re.escape(f"{{{name}}}")
        pattern = pattern.replace(placeholder, f"(?P<{name}>{_ANSWER_PATTERNS[name]})", 1)
        pattern = pattern.replace(placeholder, f"(?P={name})")
    match = re.fullmatch(pattern, hook)
    return match.groupdict() if match else {}
