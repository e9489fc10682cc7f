"""Manages the API token of one host with `acme-manager token`.

The token is identified by its owner and purpose. It has no name, because `acme-manager apply --prune` revokes named
tokens that no resource file declares.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.admin_cli import (
    CONNECTION_ARGUMENTS,
    format_token_purpose,
    run_cli,
)

DOCUMENTATION = """
module: host_token
short_description: Manage the API token of a host (internal)
description: Creates, updates or rotates a token. The result can contain the secret, so the task needs C(no_log).
author: The developers of ACME Manager
options:
  url: {description: The server's URL., type: str, required: true}
  pin: {description: The server's public key pin., type: str, default: ""}
  api_key: {description: An admin API key., type: str, required: true}
  owner: {description: The owner of the token., type: str, required: true}
  host: {description: The host's name in the inventory., type: str, required: true}
  installed_id: {description: The ID of the token that the host has., type: str, default: ""}
  rights: {description: "The lists C(scope), C(domains) and C(issuers).", type: dict, required: true}
  exclusive: {description: Whether to remove other rights., type: bool, default: false}
  reenroll: {description: Whether to issue a new secret in any case., type: bool, default: false}
  duration: {description: The lifetime of a new secret., type: str, required: true}
  renewable_for: {description: How long the agent can renew a new secret., type: str, required: true}
  hostname: {description: The name under which the host reports., type: str, default: ""}
  unshared: {description: Certificates that no other host may have., type: list, elements: str, default: []}
"""

_OPTIONS_BY_RIGHT = {"scope": "--scope", "domains": "--domain", "issuers": "--issuer"}


def find_token(module: AnsibleModule, purpose: str) -> dict[str, Any]:
    """Return the host's token; empty if the server has none. Fails if the host has another token."""
    owner = module.params["owner"]
    installed_id = module.params["installed_id"]
    candidates = run_cli(module, "token", "list", f"--owner={owner}", module.params["host"])
    tokens = {token["id"]: token for token in candidates if token.get("purpose") == purpose}
    if installed_id in tokens:
        return tokens[installed_id]
    if installed_id and not module.params["reenroll"]:
        module.fail_json(
            msg=f"The host has a token that the server does not list as '{purpose}' of the owner '{owner}'. The token "
            "was revoked or not created by this role, or agent_owner or the inventory name has changed. If the "
            "cluster was rebuilt, restore its backup, which has the token: see docs/reference/ansible.md. Otherwise, "
            "if you trust the host, run the playbook once for this host with '-e agent_reenroll=true'."
        )
    return next(iter(tokens.values()), {})


def require_unshared_certificates(module: AnsibleModule, token_id: str | None) -> None:
    """Fail if the agent would replace another host's certificate with a certificate for its own key."""
    owner = module.params["owner"]
    certificate_ids = {f"{owner}/{identity}" for identity in module.params["unshared"]}
    if not certificate_ids:
        return
    for host in run_cli(module, "host", "list", f"--owner={owner}"):
        shared_ids = certificate_ids & {deployment["certificate"]["id"] for deployment in host["deployments"]}
        if shared_ids and host["name"] != module.params["hostname"] and token_id not in host["token_ids"]:
            module.fail_json(
                msg=f"The host {host['name']} already uses {', '.join(sorted(shared_ids))}. Give the entry in "
                "agent_certificates a 'name' of its own, or set agent_pull_only. To move a certificate, run the "
                "playbook again after that host has deleted the certificate. If that host no longer exists, run "
                f"'acme-manager host remove {host['name']}'."
            )


def format_rights(rights: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the options that set a token's rights."""
    return [f"{option}={value}" for right, option in _OPTIONS_BY_RIGHT.items() for value in rights[right]]


def main() -> None:
    """Run the module."""
    arguments = {
        **CONNECTION_ARGUMENTS,
        "owner": {"type": "str", "required": True},
        "host": {"type": "str", "required": True},
        "installed_id": {"type": "str", "default": ""},
        "rights": {"type": "dict", "required": True},
        "exclusive": {"type": "bool", "default": False},
        "reenroll": {"type": "bool", "default": False},
        "duration": {"type": "str", "required": True},
        "renewable_for": {"type": "str", "required": True},
        "hostname": {"type": "str", "default": ""},
        "unshared": {"type": "list", "elements": "str", "default": []},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    params = module.params
    purpose = format_token_purpose(params["host"])
    token = find_token(module, purpose)
    require_unshared_certificates(module, token.get("id"))
    current = {right: sorted(token.get(right) or ()) for right in _OPTIONS_BY_RIGHT}
    # An empty list would remove the restriction.
    declared = {right: sorted(set(params["rights"][right])) or current[right] for right in _OPTIONS_BY_RIGHT}
    wanted = declared
    if not params["exclusive"]:
        wanted = {right: sorted({*current[right], *declared[right]}) for right in _OPTIONS_BY_RIGHT}
    needs_secret = params["reenroll"] or not params["installed_id"]
    result = {"changed": needs_secret or wanted != current, "has_other_rights": wanted != declared, "secret": ""}
    if module.check_mode:
        module.exit_json(id=token.get("id", ""), **result)
    duration = f"--duration={params['duration']}"
    renewal = [f"--renewable-for={params['renewable_for']}"] if params["renewable_for"] else []
    if not token:
        settings = [f"--owner={params['owner']}", f"--purpose={purpose}", duration, *renewal, *format_rights(wanted)]
        token = run_cli(module, "token", "create", *settings)
        result["secret"] = token["token"]
    else:
        if wanted != current:
            run_cli(module, "token", "update", token["id"], *format_rights(wanted))
        if needs_secret:
            result["secret"] = run_cli(module, "token", "rotate", token["id"], duration, "--yes")["token"]
        if needs_secret and renewal:
            run_cli(module, "token", "update", token["id"], *renewal)
    module.exit_json(id=token["id"], **result)


if __name__ == "__main__":
    main()
