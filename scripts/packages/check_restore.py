"""Checks the manual's backup and disaster recovery commands on hosts with the packages: loses one node, then all."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import attrs

from scripts.packages import images
from scripts.packages.system import DebianContainer, Failed, boot_container
from scripts.support.markdown_pages import blocks

_BACKUP_PAGE = "docs/operations/backup.md"
_RECOVERY_PAGE = "docs/operations/disaster-recovery.md"
_INCLUDED = "python3,systemd,dbus,ca-certificates,openssl,pebble,curl,age"
_PACKAGES = ("server_*_{0}", "openbao_*_{0}", "client-packages_*_all")
_CA = "10.0.0.100"
_PEBBLE = {
    "listenAddress": f"{_CA}:14000",
    "managementListenAddress": f"{_CA}:15000",
    "httpPort": 80,
    "certificate": "/srv/ca.pem",
    "privateKey": "/srv/ca.key",
}
_JOIN_TIMEOUT_SECONDS = 60  # joining normally takes 12 seconds
_MAKE_CA = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout /srv/ca.key -out /srv/ca.pem -subj /CN=ca "
    f"-addext subjectAltName=IP:{_CA} 2>/dev/null"
)
_SWITCH = f"""
ip link add switch type bridge
ip address add {_CA}/24 dev switch
ip link set switch up
echo
exec sleep infinity
"""
_TOKEN = {"username": "me", "scope": ["create", "read", "update"]}
_CERTIFICATE = "/api/v1/certificate/test/www.example.com"


@attrs.frozen
class Host:
    """A booted host with the packages, at an address in the network."""

    system: DebianContainer
    address: str

    def ask(self, path: str, *header: str, body: object = None) -> Any:
        """Send a request to this host's server, and return the decoded JSON response."""
        headers = [word for header_line in header for word in ("--header", header_line)]
        data = [] if body is None else ["--data", json.dumps(body)]
        words = ["curl", "-fsSk", *headers, *data, f"https://{self.address}:8989{path}"]
        return json.loads(self.system.run(shlex.join(words)))

    def join(self, node: Host) -> None:
        """Run `invite` on another node, then run the printed command on this host."""
        output = node.system.run(f"acme-manager-server invite {self.address}")
        command, code = re.findall(r"(?m)^    (\S.*)$", output)
        start = self.system.run(f"echo {code} | {command}").splitlines()[-1]
        self.system.run(f"timeout {_JOIN_TIMEOUT_SECONDS} {start}")


@attrs.define
class ContainerNetwork:
    """Fresh hosts on a switch, which is in a namespace of this process."""

    folder: Path
    base: Path
    switch: int
    number: int = 0

    @contextmanager
    def host(self) -> Iterator[Host]:
        """Boot a fresh host, and delete it with all its data after the block."""
        self.number += 1
        name = f"host{self.number}"
        address = f"10.0.0.{self.number}"
        root = self.folder / name / "root"
        subprocess.run(
            ["cp", "--archive", "--reflink=auto", "-T", self.base, _ensure_parent_directory(root)], check=True
        )
        (root / "etc/hostname").write_text(f"{name}\n")
        with boot_container(root) as system:
            ends = f"link add {name} type veth peer name eth0 netns {system.leader}"
            for words in (ends, f"link set {name} master switch up"):
                _run_ip_command(self.switch, words)
            for words in (f"address add {address}/24 dev eth0", "link set eth0 up"):
                _run_ip_command(system.leader, words)
            yield Host(system, address)
        shutil.rmtree(root.parent)

    def run_external_health_check(self, *nodes: Host) -> str:
        """Return what the manual's line for cron prints on another host in the network."""
        (line,) = (block.text for block in blocks("docs/operations/notifications.md") if block.language == "cron")
        command = line.split(maxsplit=5)[5].replace("10.0.0.1 10.0.0.2", " ".join(node.address for node in nodes))
        inside = ["nsenter", f"--target={self.switch}", "--net", "chroot", str(self.base)]
        return subprocess.run([*inside, "sh", "-c", command], stdout=subprocess.PIPE, text=True, check=True).stdout


@contextmanager
def open_container_network(folder: Path, base: Path) -> Iterator[ContainerNetwork]:
    """Open a network with a CA that accepts every challenge. Both outlive all hosts."""
    switch = subprocess.Popen(["unshare", "--net", "sh", "-ec", _SWITCH], stdout=subprocess.PIPE)
    try:
        assert switch.stdout is not None
        switch.stdout.readline()  # wait until the network exists
        (base / "srv/pebble.json").write_text(json.dumps({"pebble": _PEBBLE}))
        environ = {"PATH": "/usr/sbin:/usr/bin", "PEBBLE_VA_ALWAYS_VALID": "1", "PEBBLE_VA_NOSLEEP": "1"}
        inside = ["nsenter", f"--target={switch.pid}", "--net", "chroot", str(base)]
        with (folder / "ca.log").open("wb") as log:
            ca = subprocess.Popen([*inside, "pebble", "-config=/srv/pebble.json"], env=environ, stdout=log, stderr=log)
        try:
            yield ContainerNetwork(folder, base, switch.pid)
        finally:
            ca.terminate()
            ca.wait()
    finally:
        switch.terminate()
        switch.wait()


def _run_ip_command(process: int, words: str) -> None:
    subprocess.run(["nsenter", f"--target={process}", "--net", "ip", *words.split()], check=True)


def check_disaster_recovery(folder: Path, dist: Path, suite: str = "bookworm") -> None:
    """Build a host image with the packages, and run the recovery scenarios. Raises Failed."""
    base = _ensure_parent_directory(folder / "base")
    words = ["mmdebstrap", "--quiet", "--variant=minbase", f"--include={_INCLUDED}", "--format=directory", suite]
    subprocess.run([*words, base], check=True)
    for name in _PACKAGES:
        (package,) = dist.glob(f"acme-manager-{name.format(images.get_native_architecture())}.deb")
        shutil.copy(package, base / "srv")
    subprocess.run(["chroot", base, "sh", "-ec", "apt-get install -y /srv/*.deb >/dev/null 2>&1"], check=True)
    run_node_loss_scenarios(folder, base)


def run_node_loss_scenarios(folder: Path, base: Path) -> None:
    """Lose one node of two, and then all. Raises Failed."""
    subprocess.run(["chroot", base, "sh", "-ec", _MAKE_CA], check=True)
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
        f"acme-manager-server init -contact=me@example.test -ca=https://{_CA}:14000/dir -ca-bundle=/srv/ca.pem "
        "-issuer=test -start -api-key-file=/root/api-key"
    )
    key = (host.system.root / "root/api-key").read_text().strip()
    token = host.ask("/api/v1/token", f"X-API-Key: {key}", body=_TOKEN)["token"]
    header = f"Authorization: Bearer {token}"
    issued = host.ask("/api/v1/certificate", header, body={"issuer": "test", "domain": "www.example.com"})
    return header, issued["serial"]


def back_up(system: DebianContainer, backup_dir: Path) -> None:
    """Run the manual's commands for scheduled backups, and copy the files that it lists to `backup_dir`."""
    key = system.run("age-keygen -o /srv/backup-key.txt 2>&1").split()[-1]
    system.run(_read_documented_commands(_BACKUP_PAGE, "Back up with the systemd timer", {"age1…": key}))
    backup_dir.mkdir()
    for name in ("etc/acme-manager", "var/lib/acme-manager-backup", "srv/backup-key.txt"):
        subprocess.run(["cp", "--recursive", system.root / name, backup_dir], check=True)


def restore_backup(system: DebianContainer, backup_dir: Path) -> None:
    """Run the manual's commands for restoring a lost cluster. Files are copied as root."""
    subprocess.run(["cp", "--recursive", backup_dir, system.root / "root"], check=True)
    system.run("cp --recursive /root/kept/acme-manager /etc")
    system.run("sed -i /ring_members/d /etc/acme-manager/config.yml")
    (file,) = (backup_dir / "acme-manager-backup").iterdir()
    commands = _read_documented_commands(
        _RECOVERY_PAGE, "Restore a backup that contains only data", {"FILE": f"acme-manager-backup/{file.name}"}
    )
    system.run(f"cd /root/kept; {commands}")


def _read_documented_commands(page: str, heading: str, values: dict[str, str]) -> str:
    """Return the commands in a section, with the values that readers fill in."""
    (text,) = (block.text for block in blocks(page) if (block.heading, block.run) == (heading, "tested"))
    return re.sub("|".join(values), lambda word: values[word[0]], text)


def _ensure_parent_directory(folder: Path) -> Path:
    folder.parent.mkdir(parents=True, exist_ok=True)
    return folder
