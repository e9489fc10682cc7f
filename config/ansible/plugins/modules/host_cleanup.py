"""Revokes the tokens that a host no longer needs, and removes the host's outdated entries from the server."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.admin_cli import (
    CONNECTION_ARGUMENTS,
    parse_token_purpose,
    run_cli,
)

DOCUMENTATION = """
module: host_cleanup
short_description: Clean up after a re-enrolled or retired host (internal)
description: Revokes tokens that only this host has used, and warns about tokens and certificates that stay.
author: The developers of ACME Manager
options:
  url: {description: The server's URL., type: str, required: true}
  pin: {description: The server's public key pin., type: str, default: ""}
  api_key: {description: An admin API key., type: str, required: true}
  owner: {description: The host's owner., type: str, required: true}
  host: {description: The host's name in the inventory., type: str, required: true}
  inventory: {description: The names of all hosts in the inventory., type: list, elements: str, required: true}
  reported_names: {description: The names of the host and its destinations., type: list, elements: str, required: true}
  old_id: {description: The ID of the token that the host had., type: str, required: true}
  new_id: {description: The ID of the token that the host keeps. Empty for a retired host., type: str, required: true}
"""

Resource = Mapping[str, Any]


def is_outdated_token(params: Resource, token: Resource) -> bool:
    """Return True if a token was installed on the host or created for the host, and is not the host's new token."""
    created_for = (token["username"], parse_token_purpose(token.get("purpose") or ""))
    belongs_to_host = token["id"] == params["old_id"] or created_for == (params["owner"], params["host"])
    return belongs_to_host and token["id"] != params["new_id"]


def is_enrollment_of(module: AnsibleModule, token: Resource, entries: Sequence[Resource]) -> bool:
    """Return True if one of these entries of the host list has got the token from an install command."""
    if not any(token["id"] in entry["token_ids"] for entry in entries):
        return False
    return bool(run_cli(module, "token", "show", token["id"])["usage"].get("enrolled_host"))


def explain_shared_token(params: Resource, token: Resource, hosts: Sequence[Resource], *, is_enrolled: bool) -> str:
    """Return why something else may use a token, as after cloning a machine; empty if only this host does."""
    users = {host["name"] for host in hosts if token["id"] in host["token_ids"]}
    other_users = sorted(users - set(params["reported_names"]))
    created_for = parse_token_purpose(token.get("purpose") or "")
    if other_users:
        return f"these hosts have also used the token: {', '.join(other_users)}"
    if not (created_for or is_enrolled):
        return "the role has not created the token"
    if created_for != params["host"] and created_for in params["inventory"]:
        return f"the token belongs to {created_for}"
    return ""


def is_outdated_entry(params: Resource, host: Resource, token_ids: set[str]) -> bool:
    """Return True if an entry in the server's host list is this host's, and gets no further reports."""
    keeps_reporting = params["new_id"] and host["owner"] == params["owner"]
    is_own_entry = host["name"] in params["reported_names"] and not token_ids.isdisjoint(host["token_ids"])
    return is_own_entry and not keeps_reporting


def collect_certificate_ids(hosts: Sequence[Resource]) -> set[str]:
    """Return the IDs of the certificates that these hosts have reported."""
    return {deployment["certificate"]["id"] for host in hosts for deployment in host["deployments"]}


def main() -> None:
    """Run the module."""
    arguments = {
        **CONNECTION_ARGUMENTS,
        "owner": {"type": "str", "required": True},
        "host": {"type": "str", "required": True},
        "inventory": {"type": "list", "elements": "str", "required": True},
        "reported_names": {"type": "list", "elements": "str", "required": True},
        "old_id": {"type": "str", "required": True},
        "new_id": {"type": "str", "required": True},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    params = module.params
    tokens = [token for token in run_cli(module, "token", "list") if is_outdated_token(params, token)]
    hosts = run_cli(module, "host", "list")
    token_ids = {params["old_id"], *(token["id"] for token in tokens)}
    entries = [host for host in hosts if is_outdated_entry(params, host, token_ids)]
    commands = []
    for token in tokens:
        reason = explain_shared_token(params, token, hosts, is_enrolled=is_enrollment_of(module, token, entries))
        if reason:
            module.warn(
                f"The previous token of {params['host']} stays valid, because {reason}. If nothing else needs the "
                f"token, run 'acme-manager token revoke {token['id']}'."
            )
        else:
            commands.append(["token", "revoke", token["id"]])
    commands += [["host", "remove", entry["name"], f"--owner={entry['owner']}"] for entry in entries]
    if not module.check_mode:
        for command in commands:
            run_cli(module, *command, "--yes")
    other_hosts = [host for host in hosts if host not in entries]
    for certificate_id in sorted(collect_certificate_ids(entries) - collect_certificate_ids(other_hosts)):
        module.warn(
            f"No agent installs renewals of {certificate_id} on {params['host']} any more, but the server still renews "
            f"the certificate. To stop that, run 'acme-manager certificate delete {certificate_id}'."
        )
    diff = "".join(f"acme-manager {' '.join(command)}\n" for command in commands)
    module.exit_json(changed=bool(commands), diff={"prepared": diff})


if __name__ == "__main__":
    main()
