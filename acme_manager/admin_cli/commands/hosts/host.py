"""`acme-manager host`: hosts that run the agent."""

from __future__ import annotations

from acme_manager.admin_cli.commands.hosts import install_commands, listing, lock_out, maintenance, migration, removal
from acme_manager.admin_cli.parsing.command import Group

group = Group(
    "host",
    help="Add hosts, and see which certificates they serve.",
    examples="""
    acme-manager host list
    acme-manager host show web-3
    acme-manager host add www.example.com
    """,
    commands=[
        listing.list_hosts,
        listing.show_host,
        install_commands.add_host,
        *migration.COMMANDS,
        install_commands.list_targets,
        install_commands.list_install_commands,
        install_commands.cancel_install_command,
        maintenance.update_host,
        maintenance.move_host_keys,
        maintenance.redeploy_host,
        maintenance.print_upgrade_command,
        removal.remove_host,
        removal.prune_hosts,
        lock_out.lock_out_host,
    ],
)
