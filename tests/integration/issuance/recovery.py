"""Backs up and restores a test site, and runs its agent."""

from __future__ import annotations

from pyrage import x25519

from acme_manager.agent.run.runner import OK
from tests.support.mutual_tls import MutualTls


async def run_agent(site: MutualTls) -> None:
    result = await site.agent.once()
    assert result.exit_code == OK, result


async def back_up(site: MutualTls, **options) -> None:
    identity = x25519.Identity.generate()
    (site.folder / "backup-key.txt").write_text(str(identity))
    await site.cluster.command(
        site.node, "backup", f"{site.folder}/backup.age", f"--backup.recipient={identity.to_public()}", **options
    )


async def lose_everything_and_restore(site: MutualTls, **options) -> None:
    site.cluster.power_off(site.node)
    site.cluster.lose_data(site.node)
    key = f"--backup.identity-file={site.folder}/backup-key.txt"
    await site.cluster.command(site.node, "restore", f"{site.folder}/backup.age", key, **options)
    await site.node.start()


async def restore_over_existing_data(site: MutualTls) -> None:
    await site.node.program.stop()
    key = f"--backup.identity-file={site.folder}/backup-key.txt"
    await site.cluster.command(site.node, "restore", f"{site.folder}/backup.age", key, "--backup.replace")
    await site.node.start()
