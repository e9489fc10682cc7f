"""Validates a destination against its entry in the catalogue of targets, for `--config-check` and before a delivery."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.agent.config.model import Destination
from acme_manager.common.config.schema import describe_misspelled_variable
from acme_manager.domain.targets.catalogue import load_targets
from acme_manager.domain.targets.model import ACMESH_HOOK_VARIABLE, ACMESH_PROGRAM, Target, TargetGroup


def find_catalogue_entry(destination: Destination) -> Target | None:
    """Return the first target with a destination's program and acme.sh hook, or None if the catalogue has none."""
    hook = destination.env.get(ACMESH_HOOK_VARIABLE, "") if destination.program == ACMESH_PROGRAM else ""
    for target in load_targets(TargetGroup.REMOTE):
        if (target.program, target.acmesh_hook) == (destination.program, hook):
            return target
    return None


def gets_chain(destination: Destination) -> bool:
    """Return False if a destination's program is known to deliver no intermediate CA certificates."""
    target = find_catalogue_entry(destination)
    return target is None or target.delivers_chain


def get_certificate_slots(destination: Destination) -> Mapping[str, tuple[str, ...]]:
    """Return the slots that a destination deploys to, by variable name. Each slot holds one certificate."""
    target = find_catalogue_entry(destination)
    env = destination.env
    if target is None:
        return {}
    scope = (target.program, target.acmesh_hook, *(env.get(variable, "") for variable in target.scope_variables))
    slots = {name: (env[name], *scope) for name in target.slot_variables if env.get(name)}
    return {name: slot for name, slot in slots.items() if "{name}" not in env[name]}  # one file for each DNS name


def describe_missing_variables(destination: Destination) -> str:
    """Describe the variables of an acme.sh hook that are missing or misspelt; "" if none is.

    The other programs describe their variables themselves.
    """
    target = find_catalogue_entry(destination)
    if target is None or not target.acmesh_hook:
        return ""
    missing = [name for name in target.required_variables if name not in destination.env]
    if missing:
        return f"needs {', '.join(missing)} in 'env'"
    return describe_misspelled_variable(destination.env, list(target.env))


def describe_unsupported_key_type(destination: Destination, key_type: str) -> str:
    """Return the reason why the destination's device rejects this key type; "" if it may accept the type."""
    target = find_catalogue_entry(destination)
    if target is None or target.accepts_key_type(key_type):
        return ""
    return (
        f"{target.name} does not support {key_type.lower()} keys: set 'key_type: {target.key_types[0]}' on the "
        "certificate"
    )
