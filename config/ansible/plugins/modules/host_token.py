"""Manages the API token of one host with `acme-manager token`.

The token is identified by its owner and purpose. It has no name, because `acme-manager apply --prune` revokes named
tokens that no resource file declares.
"""

from __future__ import annotations

from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.admin_cli import (
    CONNECTION_ARGUMENTS,
    format_token_purpose,
    list_deployments,
    run_cli,
)
from ansible_collections.acme_manager.deploy.plugins.module_utils.token_rights import (
    Rights,
    extract_rights,
    get_identity,
    is_subset,
    list_undeclared_rights,
    match_identities,
    plan_transition,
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
  rights: {description: "The lists C(scope), C(domains), C(issuers) and C(installs).", type: dict, required: true}
  exclusive: {description: Whether to remove other rights without waiting for the agent., type: bool, default: false}
  requested: {description: The certificates that the host requests., type: list, elements: str, default: []}
  removed: {description: The certificates that leave the configuration., type: list, elements: str, default: []}
  pending_rights: {description: The rights until other hosts have requested all C(installs)., type: dict, default: {}}
  reenroll: {description: Whether to issue a new secret in any case., type: bool, default: false}
  duration: {description: "The lifetime of a new secret, or C(auto).", type: str, required: true}
  renewable_for: {description: "How long the agent can renew a new secret, or C(auto).", type: str, required: true}
  hostname: {description: The name under which the host reports., type: str, default: ""}
  unshared: {description: Certificates that no other host may have., type: list, elements: str, default: []}
"""

_OPTIONS_BY_RIGHT = {"scope": "--scope", "domains": "--domain", "issuers": "--issuer", "installs": "--install"}
_AUTO = "auto"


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
            "cluster was rebuilt, restore its backup, which has the token: see docs/operations/backup.md. "
            "Otherwise, if you trust the host, run the playbook once for this host with '-e agent_reenroll=true'."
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
                "agent_certificates a 'name' of its own, or share the certificate with 'install: NAME'. To move a "
                "certificate, run the playbook again after that host has deleted the certificate. If that host no "
                f"longer exists, run 'acme-manager host remove {host['name']}'."
            )


def plan_lifetime(module: AnsibleModule, token: dict[str, Any]) -> tuple[str, list[str]]:
    """Return the duration of a new secret, and the options that let the agent renew the secret."""
    params = module.params
    if params["duration"] == params["renewable_for"] == _AUTO:
        limits = {team["owner"]: team["max_token_days"] for team in run_cli(module, "team", "list")}
        days = limits.get(params["owner"])
        return f"{days}d" if days else "never", ["--agent"]
    duration = "90d" if params["duration"] == _AUTO else params["duration"]
    period = "10y" if params["renewable_for"] == _AUTO else params["renewable_for"]
    options = [f"--renewable-for={period}"] if period else []
    if token.get("machine"):
        options.append("--clear=machine")
    return duration, options


def issue_secret(module: AnsibleModule, token: dict[str, Any], settings: list[str]) -> dict[str, Any]:
    """Rotate the host's token, or else create a token with these settings. Return the token with its secret."""
    duration, renewal = plan_lifetime(module, token)
    if not token:
        return run_cli(module, "token", "create", *settings, f"--duration={duration}", *renewal)
    rotated = run_cli(module, "token", "rotate", token["id"], f"--duration={duration}", "--yes")
    if renewal:
        run_cli(module, "token", "update", token["id"], *renewal)
    return rotated


def resolve_installs(module: AnsibleModule, declared: Rights, current: Rights) -> Rights:
    """Return the declared rights with the identities of the certificates to install. Fails if one does not exist."""
    if set(declared["installs"]) <= set(current["installs"]):
        return declared
    owner = module.params["owner"]
    listing = run_cli(module, "certificate", "list", f"--owner={owner}")
    certificates = {get_identity(certificate): certificate for certificate in listing}
    identities = []
    for reference in declared["installs"]:
        granted = match_identities(reference, owner, current["installs"])
        matches = granted or match_identities(reference, owner, certificates)
        if len(matches) > 1:
            module.fail_json(msg=f"'install: {reference}' is ambiguous. Use one of these values: {', '.join(matches)}.")
        if not matches and module.params["pending_rights"]:
            return extract_rights(module.params["pending_rights"])
        if not matches:
            module.fail_json(
                msg=f"The host can't install '{reference}', because the owner '{owner}' has no such certificate. "
                "Request the certificate on the server first, or correct agent_certificates or agent_owner. For the "
                f"current names, run 'acme-manager certificate list --owner {owner}'."
            )
        identities += matches
    return extract_rights({**declared, "installs": identities})


def plan_rights(module: AnsibleModule, token: dict[str, Any], declared: Rights) -> Rights:
    """Return the rights that the token needs until the agent has applied its new configuration."""
    params = module.params
    current = extract_rights(token)
    if params["exclusive"] or is_subset(current, declared):
        return declared
    reported = [get_identity(deployment["certificate"]) for deployment in list_deployments(module, token["id"])]
    installs = {*params["rights"]["installs"], *declared["installs"]}
    identities = {*params["requested"], *params["removed"], *reported} - installs
    listing = run_cli(module, "certificate", "list", f"--owner={params['owner']}")
    certificates = [certificate for certificate in listing if get_identity(certificate) in identities]
    planned = plan_transition(current, declared, certificates, params["requested"])
    undeclared = list_undeclared_rights(planned, current, declared)
    if undeclared:
        module.fail_json(
            msg="To change names and issuers in one run, the host's token would need rights that neither the old nor "
            f"the new agent_certificates grant: {', '.join(undeclared)}. Change the names and the issuers in separate "
            "runs, or give the changed entry another 'name'."
        )
    return planned


def format_rights(rights: Rights, current: Rights) -> list[str]:
    """Return the options that replace a token's current rights in one request."""
    options = [f"{option}={value}" for right, option in _OPTIONS_BY_RIGHT.items() for value in rights[right]]
    return options + [f"--clear={right}" for right in _OPTIONS_BY_RIGHT if current[right] and not rights[right]]


def main() -> None:
    """Run the module."""
    arguments = {
        **CONNECTION_ARGUMENTS,
        "owner": {"type": "str", "required": True},
        "host": {"type": "str", "required": True},
        "installed_id": {"type": "str", "default": ""},
        "rights": {"type": "dict", "required": True},
        "exclusive": {"type": "bool", "default": False},
        "requested": {"type": "list", "elements": "str", "default": []},
        "removed": {"type": "list", "elements": "str", "default": []},
        "pending_rights": {"type": "dict", "default": {}},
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
    current = extract_rights(token)
    declared = resolve_installs(module, extract_rights(params["rights"]), current)
    wanted = plan_rights(module, token, declared)
    rights_options = format_rights(wanted, current)
    needs_secret = params["reenroll"] or not params["installed_id"]
    result = {
        "changed": needs_secret or wanted != current,
        "has_other_rights": wanted != declared,
        "previous_rights": current,
        "secret": "",
    }
    if module.check_mode:
        module.exit_json(id=token.get("id", ""), **result)
    renews_bindings = needs_secret and wanted["installs"]  # a bound certificate may have been deleted
    if token and (wanted != current or renews_bindings):
        run_cli(module, "token", "update", token["id"], *rights_options)
    if needs_secret:
        token = issue_secret(module, token, [f"--owner={params['owner']}", f"--purpose={purpose}", *rights_options])
        result["secret"] = token["token"]
    module.exit_json(id=token["id"], **result)


if __name__ == "__main__":
    main()
