"""Runs `acme-manager-client sync` for sites whose files belong to templates."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.service import EXIT_INCOMPLETE, run_command

DOCUMENTATION = """
module: sync
short_description: Make a host's certificates follow its sites
description:
  - Runs C(acme-manager-client sync --files-only) on an enrolled host, which edits no site. Supports check mode.
  - A name that does not point to the host causes a warning.
author: The developers of ACME Manager
options:
  names:
    description: Limit the changes to the sites with these names, including sites that were left out earlier.
    type: list
    elements: str
    default: []
  prune: {description: Also drop the names and certificates of removed sites., type: bool, default: false}
  require_complete:
    description: Fail if a certificate has failed or waits for a person. If false, the module also does not warn.
    type: bool
    default: true
  timeout: {description: The longest duration in seconds., type: int, default: 300}
"""

EXAMPLES = """
- name: Make the certificates follow the sites
  acme_manager.deploy.sync:
    prune: true
  register: certificates
"""

RETURN = """
folders:
  description: By each name that has a certificate, the folder with C(fullchain.pem) and C(privkey.pem).
  returned: success
  type: dict
unmanaged_names:
  description: The names of the sites that have only a certificate which the agent does not manage.
  returned: success
  type: list
  elements: str
certificates:
  description: The new, changed and removed certificates, as in C(sync --json).
  returned: success
  type: list
  elements: dict
"""

SyncResult = Mapping[str, Any]


def run_sync(module: AnsibleModule) -> SyncResult:
    """Return the command's JSON document. Fails if the command has none."""
    command = ["acme-manager-client", "sync", "--yes", "--files-only", "--no-wait", "--json"]
    if module.params["prune"]:
        command.append("--prune")
    if module.check_mode:
        command.append("--dry-run")
    exit_code, output, error = run_command(module, command + module.params["names"], None, module.params["timeout"])
    if exit_code not in {0, EXIT_INCOMPLETE}:
        module.fail_json(msg=f"'acme-manager-client sync' failed: {error.strip()}")
    return json.loads(output)


def describe_notices(result: SyncResult, *, failures: bool) -> list[str]:
    """Return the notices that are failures, or else the other notices."""
    return [
        ": ".join(filter(None, [", ".join(notice["subjects"]), notice["message"]]))
        for notice in result["notices"]
        if notice["is_failure"] == failures
    ]


def describe_open_work(result: SyncResult) -> list[str]:
    """Return what has failed or waits for a person."""
    lines = describe_notices(result, failures=True)
    lines += [
        f"{', '.join(certificate['names'])}: {certificate['state']}. {certificate['detail']}"
        for certificate in result["certificates"]
        if certificate["state"] in {"failed", "waiting"}
    ]
    proposal = result["proposal"]
    if proposal:
        lines.append(
            f"Confirm the proposal at {proposal['url']}, or with 'acme-manager host confirm {proposal['id']}'."
        )
    return lines


def list_unmanaged_names(result: SyncResult) -> list[str]:
    """Return the names of the sites that would lose TLS if a template relied on the links."""
    return [
        name
        for site in result["sites"]
        if not site["folders"] and any(Path(file).exists() for file in site["other_files"])
        for name in site["names"]
    ]


def main() -> None:
    """Run the module."""
    arguments = {
        "names": {"type": "list", "elements": "str", "default": []},
        "prune": {"type": "bool", "default": False},
        "require_complete": {"type": "bool", "default": True},
        "timeout": {"type": "int", "default": 300},
    }
    module = AnsibleModule(arguments, supports_check_mode=True)
    result = run_sync(module)
    if module.params["require_complete"]:
        for warning in describe_notices(result, failures=False):
            module.warn(warning)
        if not result["complete"]:
            lines = ["Not all certificates follow the sites.", *describe_open_work(result)]
            module.fail_json(msg="\n".join(lines), changed=result["changed"])
    module.exit_json(
        changed=result["changed"],
        certificates=result["certificates"],
        folders={name: folder for site in result["sites"] for name, folder in site["folders"].items()},
        unmanaged_names=list_unmanaged_names(result),
    )


if __name__ == "__main__":
    main()
