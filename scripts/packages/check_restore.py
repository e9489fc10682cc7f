"""Checks the manual's backup and disaster recovery commands on hosts with the packages: loses one node, then all."""

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages.check_server_loss import check_server_loss
from scripts.packages.host_network import (
    CA_ADDRESS,
    Host,
    build_host_image,
    open_container_network,
    read_documented_commands,
)
from scripts.packages.release import print_build_step
from scripts.packages.system import DebianContainer, Failed

_BACKUP_PAGE = "docs/operations/backup.md"
_TOKEN = {"username": "me", "scope": ["create", "read", "update"]}
_CERTIFICATE = "/api/v1/certificate/test/www.example.com"


def main() -> None:
    """Run the scenarios alone, with packages that are already built."""
    parser = argparse.ArgumentParser(prog="scripts/release --check restore", description=__doc__)
    parser.add_argument("--release", type=Path, required=True, help="the folder with the Debian packages")
    dist = parser.parse_args().release
    with TemporaryDirectory() as folder:
        try:
            check_disaster_recovery(Path(folder), dist)
        except Failed as error:
            sys.exit(f"failed: {error}")
    print_build_step("all is well")


def check_disaster_recovery(folder: Path, dist: Path) -> None:
    """Build a host image with the packages, and run the recovery scenarios. Raises Failed."""
    base = folder / "base"
    build_host_image(base, dist)
    check_server_loss(folder, base)
    print_build_step("lose the nodes of a cluster, and restore a backup of the systemd timer")
    run_node_loss_scenarios(folder, base)


def run_node_loss_scenarios(folder: Path, base: Path) -> None:
    """Lose one node of two, and then all. Raises Failed."""
    backup_dir = folder / "kept"
    with open_container_network(folder, base) as network:
        with network.host() as first:
            token, serial = create_cluster(first)
            with network.host() as lost:
                lost.join(first)
                back_up(first.system, backup_dir)
            with network.host() as another:
                another.join(first)
                assert_cluster_has_certificate(token, serial, first, another)
        with network.host() as first, network.host() as second:
            restore_backup(first.system, backup_dir)
            second.join(first)
            assert_cluster_has_certificate(token, serial, first, second)
            if output := network.run_external_health_check(first, second):
                raise Failed(f"an outside check says of nodes that run: {output}")
        if "No node" not in network.run_external_health_check(first, second):
            raise Failed("an outside check does not notice that all nodes are off")


def assert_cluster_has_certificate(token: str, serial: str, *hosts: Host) -> None:
    """Raise Failed unless these hosts are one cluster, with this certificate."""
    for host in hosts:
        if (actual_serial := host.ask(_CERTIFICATE, token)["serial"]) != serial:
            raise Failed(f"{host.address} has the certificate {actual_serial} instead of {serial}")
        nodes = {
            shard["address"].partition(":")[0] for shard in host.ask("/ring")["shards"] if shard["state"] == "ACTIVE"
        }
        if nodes != {member.address for member in hosts}:
            raise Failed(f"{host.address} is in a cluster of {nodes}")


def create_cluster(host: Host) -> tuple[str, str]:
    """Create a cluster with a certificate. Return an authorization header and the certificate's serial number."""
    host.system.run(
        f"acme-manager-server init --contact=me@example.test --ca=https://{CA_ADDRESS}:14000/dir "
        "--ca-bundle=/srv/ca.pem --issuer=test --start --api-key-file=/root/api-key"
    )
    key = (host.system.root / "root/api-key").read_text().strip()
    token = host.ask("/api/v1/token", f"X-API-Key: {key}", body=_TOKEN)["token"]
    header = f"Authorization: Bearer {token}"
    issued = host.ask("/api/v1/certificate", header, body={"issuer": "test", "domain": "www.example.com"})
    return header, issued["serial"]


def back_up(system: DebianContainer, backup_dir: Path) -> None:
    """Run the manual's commands for scheduled backups, and copy the files that it lists to `backup_dir`."""
    key = system.run("age-keygen -o /srv/backup-key.txt 2>&1").split()[-1]
    system.run(read_documented_commands(_BACKUP_PAGE, "Back up with the systemd timer", {"age1…": key}))
    backup_dir.mkdir()
    for name in ("etc/acme-manager", "var/lib/acme-manager-backup", "srv/backup-key.txt"):
        subprocess.run(["cp", "--recursive", system.root / name, backup_dir], check=True)


def restore_backup(system: DebianContainer, backup_dir: Path) -> None:
    """Run the manual's commands for restoring a lost cluster. Files are copied as root."""
    subprocess.run(["cp", "--recursive", backup_dir, system.root / "root"], check=True)
    system.run("cp --recursive /root/kept/acme-manager /etc")
    system.run("sed -i /ring_members/d /etc/acme-manager/config.yml")
    (file,) = (backup_dir / "acme-manager-backup").iterdir()
    commands = read_documented_commands(
        _BACKUP_PAGE, "Restore a data-only backup", {"FILE": f"acme-manager-backup/{file.name}"}
    )
    system.run(f"cd /root/kept; {commands}")


if __name__ == "__main__":
    main()
