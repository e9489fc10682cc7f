"""Boots hosts with the packages in an isolated network that has a CA."""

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
from scripts.packages.system import DebianContainer, boot_container
from scripts.support.markdown_pages import blocks

_INCLUDED = "python3,systemd,dbus,ca-certificates,openssl,pebble,curl,age,nginx,certbot"
_PACKAGES = ("server_*_{0}", "openbao_*_{0}", "lego_*_{0}", "client-packages_*_all")
CA_ADDRESS = "10.0.0.100"
_PEBBLE = {
    "listenAddress": f"{CA_ADDRESS}:14000",
    "managementListenAddress": f"{CA_ADDRESS}:15000",
    "httpPort": 80,
    "certificate": "/srv/ca.pem",
    "privateKey": "/srv/ca.key",
}
_JOIN_TIMEOUT_SECONDS = 60  # joining normally takes 12 seconds
_MAKE_CA = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout /srv/ca.key -out /srv/ca.pem -subj /CN=ca "
    f"-addext subjectAltName=IP:{CA_ADDRESS} 2>/dev/null"
)
_SWITCH = f"""
ip link add switch type bridge
ip address add {CA_ADDRESS}/24 dev switch
ip link set switch up
echo
exec sleep infinity
"""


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
    def host(self, address: str = "") -> Iterator[Host]:
        """Boot a fresh host, and delete it with all its data after the block."""
        self.number += 1
        name = f"host{self.number}"
        address = address or f"10.0.0.{self.number}"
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


def build_host_image(base: Path, dist: Path, suite: str = "bookworm") -> None:
    """Create a Debian root directory with the server's packages, and the CA's TLS certificate."""
    words = ["mmdebstrap", "--quiet", "--variant=minbase", f"--include={_INCLUDED}", "--format=directory", suite]
    subprocess.run([*words, base], check=True)
    (base / "srv/release").mkdir()
    for name in _PACKAGES:
        (package,) = dist.glob(f"acme-manager-{name.format(images.get_native_architecture())}.deb")
        shutil.copy(package, base / "srv/release")
    subprocess.run(["chroot", base, "sh", "-ec", "apt-get install -y /srv/release/*.deb >/dev/null 2>&1"], check=True)
    subprocess.run(["chroot", base, "systemctl", "disable", "nginx", "certbot.timer"], capture_output=True, check=True)
    subprocess.run(["chroot", base, "sh", "-ec", _MAKE_CA], check=True)


def read_documented_commands(page: str, heading: str, values: dict[str, str]) -> str:
    """Return the commands in a section, with the values that readers fill in."""
    (text,) = (block.text for block in blocks(page) if (block.heading, block.run) == (heading, "tested"))
    return re.sub("|".join(values), lambda word: values[word[0]], text)


def _ensure_parent_directory(folder: Path) -> Path:
    folder.parent.mkdir(parents=True, exist_ok=True)
    return folder
