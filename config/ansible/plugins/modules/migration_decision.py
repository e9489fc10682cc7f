"""Decides on a host's proposal in place of a person."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible_collections.acme_manager.deploy.plugins.module_utils.admin_cli import CONNECTION_ARGUMENTS, run_cli

DOCUMENTATION = """
module: migration_decision
short_description: Confirm or decline a host's proposal (internal)
description: Confirms the default selection, and returns C(confirmed). Cancels an enrollment token that is still unused.
author: The developers of ACME Manager
options:
  url: {description: The server's URL., type: str, required: true}
  pin: {description: The server's public key pin., type: str, default: ""}
  api_key: {description: An admin API key., type: str, required: true}
  id: {description: The ID of the migration., type: str, required: true}
  site_names: {description: The names of the sites that templates render., type: list, elements: str, required: true}
"""

ProposedCertificate = Mapping[str, Any]


def list_unselected(certificates: Sequence[ProposedCertificate], names: Collection[str]) -> list[ProposedCertificate]:
    """Return the certificates with one of these names that are not selected by default."""
    return [
        certificate
        for certificate in certificates
        if not (certificate["selected"] or set(certificate["names"]).isdisjoint(names))
    ]


def require_no_endangered_site(module: AnsibleModule, unselected: Sequence[ProposedCertificate]) -> None:
    """Decline the proposal and fail, if the templates would take TLS from a site whose certificate is not migrated."""
    reasons = [
        f"{certificate['names'][0]}: {certificate['obstacle'] or certificate['unselected_reason']}"
        for certificate in unselected
        if not certificate["is_plain_site"]
    ]
    if reasons:
        run_cli(module, "host", "decline", module.params["id"])
        module.fail_json(
            msg=f"Nothing was migrated, because a person has to decide on these certificates: {'; '.join(reasons)}. "
            "Migrate the host with 'acme-manager host add --allow-sync'. If your templates name these certificates' "
            "files themselves, remove the names from agent_site_names instead."
        )


def is_left_out(certificate: ProposedCertificate, site_names: Collection[str]) -> bool:
    """Return True for a new site that no template renders, and for a certificate without any name in DNS."""
    is_new_site = certificate["is_plain_site"] and not certificate["takes_over"]
    is_foreign = set(certificate["names"]).isdisjoint(site_names)
    return (is_new_site and is_foreign) or certificate["missing_names"] == certificate["names"]


def main() -> None:
    """Run the module."""
    arguments = {
        **CONNECTION_ARGUMENTS,
        "id": {"type": "str", "required": True},
        "site_names": {"type": "list", "elements": "str", "required": True},
    }
    module = AnsibleModule(arguments)
    migration_id = module.params["id"]
    migration = run_cli(module, "host", "list-migrations", migration_id)
    if migration["state"] == "waiting_for_host":
        run_cli(module, "host", "cancel-install", migration_id)
        module.exit_json(changed=True, confirmed=False)
    site_names = module.params["site_names"]
    require_no_endangered_site(module, list_unselected(migration["certificates"], site_names))
    selected = [certificate for certificate in migration["certificates"] if certificate["selected"]]
    if all(is_left_out(certificate, site_names) for certificate in selected):
        run_cli(module, "host", "decline", migration_id)
        module.exit_json(changed=True, confirmed=False)
    # Automatic sync would give an unselected plain site its certificate, unless that site is skipped too.
    skippable = [entry for entry in migration["certificates"] if entry["selected"] or entry["is_plain_site"]]
    options = [f"--skip={certificate['names'][0]}" for certificate in skippable if is_left_out(certificate, site_names)]
    run_cli(module, "host", "confirm", migration_id, "--yes", "--no-wait", "--drop-missing", *options)
    module.exit_json(changed=True, confirmed=True)


if __name__ == "__main__":
    main()
