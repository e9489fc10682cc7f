"""Upgrades a cluster and an nginx host of the last release in a lab, with only the upgrade page's steps.

See scripts/release.
"""

from __future__ import annotations

import json
import re
import shlex
import sys
from contextlib import AbstractContextManager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from scripts.packages import images
from scripts.packages.lab import ca
from scripts.packages.lab.client import (
    ISSUER,
    ApiClient,
    fetch_served_certificate,
    require_no_failed_handshake,
    require_no_failed_request,
)
from scripts.packages.lab.machines import Machine, boot_machines
from scripts.packages.lab.name_server import start_name_server
from scripts.packages.lab.processes import get_lab_folder, require, run, wait_until
from scripts.packages.lab.releases import prepare_releases, read_version
from scripts.packages.lab.steps import locate_release_file, run_check
from scripts.packages.system import SUITES, Failed
from scripts.support.markdown_pages import ROOT, blocks

_PAGE = "docs/operations/upgrade.md"
_NODES = [Machine(f"node{number}", f"10.99.0.1{number}", SUITES[number % 2]) for number in range(1, 4)]
_WEB_HOST = Machine("web1", "10.99.0.21", SUITES[0])
_OWNER = "web"
_ENROLLED_DOMAIN = "www.example.com"
_SYNCED_DOMAIN = "shop.example.com"
_NEW_DOMAIN = "blog.example.com"
_EARLIER_DOMAINS = (_ENROLLED_DOMAIN, _SYNCED_DOMAIN)
_TRAFFIC_DOMAIN = "traffic.example.com"
_SITE = """\
server {{
    listen 80;
    server_name {domain};
    root /var/www/html;
    index index.nginx-debian.html;
}}
"""
_CHALLENGE_SITE = f"""\
server {{
    listen 80;
    server_name {_TRAFFIC_DOMAIN};
    location /.well-known/acme-challenge/ {{ proxy_pass https://127.0.0.1:8989; }}
}}
"""
_INIT = f"acme-manager-server init --ca={ca.DIRECTORY_URL} --ca-bundle=/srv/ca.pem --issuer={ISSUER}"
_INIT_ANSWERS = ("me@example.com", *[""] * 8)  # the contact address, then the defaults


def start_machines() -> None:
    """Start a CA that validates challenges, and four fresh machines with Debian 12 and 13."""
    site_addresses = dict.fromkeys((*_EARLIER_DOMAINS, _NEW_DOMAIN), _WEB_HOST.address)
    start_name_server({**site_addresses, _TRAFFIC_DOMAIN: _NODES[0].address})
    ca.start_pebble()
    boot_machines([*_NODES, _WEB_HOST])
    _write_site(_NODES[0], _TRAFFIC_DOMAIN, _CHALLENGE_SITE)


def install_cluster() -> None:
    """Set up three nodes of the last release with its defaults, and log in with its CLI."""
    for node in _NODES:
        _install_packages(node, "earlier")
    first_node, *other_nodes = _NODES
    _write_file(first_node, "/srv/ca.pem", ca.locate_https_certificate().read_text())
    output = _type(first_node, _INIT, *_INIT_ANSWERS)
    _locate_api_key().write_text(_find(r"^ +(\S{43})$", output))
    _locate_pin().write_text(_find(r"(sha256//\S+)", output))
    for node in other_nodes:
        invitation = first_node.run(f"acme-manager-server invite {node.address}")
        join_command, code = re.findall(r"(?m)^    (\S.*)$", invitation)
        start_command = node.run(f"echo {code} | {join_command} 2>&1").splitlines()[-1]
        node.run(start_command)
    _download_cli()
    contexts = {node.name: [node] for node in _NODES} | {"cluster": _NODES}
    for context, nodes in contexts.items():
        urls = ",".join(f"https://{node.address}:8989" for node in nodes)
        options = f"--context {context} --pinned-key {_locate_pin().read_text()} --secret-file {_locate_api_key()}"
        _run_cli(f"acme-manager login {urls} {options}")
    for node in _NODES:
        _wait_until_rejoined(node, "earlier")


def enroll_host() -> None:
    """Give one site its certificate with the last release's install command, and another site with `sync`."""
    _write_site(_WEB_HOST, _ENROLLED_DOMAIN)
    command = f"acme-manager host add --owner {_OWNER} --domain {_ENROLLED_DOMAIN} --allow-sync --unattended"
    _WEB_HOST.run(_run_cli(command))
    _write_site(_WEB_HOST, _SYNCED_DOMAIN)
    _type(_WEB_HOST, "acme-manager-client sync", "y")
    for domain in _EARLIER_DOMAINS:
        _wait_until_served(domain)
    _wait_until_healthy("earlier")


def prepare_upgrade() -> None:
    """Take the steps before the upgrade that apply to an installation with the defaults."""
    for node in _NODES:
        node.run(_require_documented("acme-manager-server --config-check"))
        run("curl", "--fail", "--insecure", f"https://{node.address}:8989/ready")
    _NODES[0].run(_read_block_command("Make a backup", page="docs/operations/backup.md"))


def upgrade() -> None:
    """Upgrade the nodes, the CLI and the agent under continuous handshakes, reads and writes."""
    client = _create_api_client("traffic")
    client.order_certificate(_TRAFFIC_DOMAIN)
    serials = [_fetch_served_serial(domain) for domain in _EARLIER_DOMAINS]
    with _visit_sites(), require_no_failed_request(client, _TRAFFIC_DOMAIN, pause_seconds=1):
        leaders = {node["name"] for node in _read_json("acme-manager cluster show")["nodes"] if node["leader"]}
        for node in sorted(_NODES, key=lambda node: node.name in leaders):
            _install_packages(node, "current")
            _wait_until_rejoined(node, "current")
        _download_cli()
        upgrade_agent = _read_block_command("Upgrade agents")
        output = _WEB_HOST.run(f"{upgrade_agent} 2>&1")
        require("The agent was upgraded from" in output, f"{upgrade_agent} has printed: {output}")
        _wait_until_healthy("current")
    require([_fetch_served_serial(domain) for domain in _EARLIER_DOMAINS] == serials, "a certificate was reissued")
    output = _type(_WEB_HOST, "acme-manager-client sync", "y")  # may update the rules of the redirects
    require("Plan:" not in output, f"sync has changed certificates: {output}")
    output = _type(_WEB_HOST, "acme-manager-client sync")
    require("Nothing to change" in output, f"sync has printed: {output}")


def add_site() -> None:
    """Turn on automatic sync, write a new site, and reload nginx. The site must get HTTPS and a host key."""
    with _visit_sites():
        _WEB_HOST.run(_require_documented("sudo acme-manager-client sync --automatic"))
        _write_site(_WEB_HOST, _NEW_DOMAIN)
        _wait_until_served(_NEW_DOMAIN)
        wait_until("a visitor is redirected to HTTPS", lambda: _visit(_NEW_DOMAIN) == f"https://{_NEW_DOMAIN}/")
    _require_host_key(_create_api_client(_OWNER), _NEW_DOMAIN)


def renew() -> None:
    """Test and renew the certificates of all sites. No alert may remain."""
    client = _create_api_client(_OWNER)
    with _visit_sites():
        for domain in (*_EARLIER_DOMAINS, _NEW_DOMAIN):
            old_serial = _fetch_served_serial(domain)
            _run_cli(f"acme-manager certificate renew {domain} --dry-run")
            _run_cli(f"acme-manager certificate renew {domain}")
            _wait_until_served(domain, replaced_serial=old_serial)
            _require_host_key(client, domain)
    _wait_until_healthy("current")
    _WEB_HOST.run("acme-manager-client status")
    for machine in (*_NODES, _WEB_HOST):
        failed_units = machine.run("systemctl list-units --failed --no-legend 'acme-manager*'")
        require(not failed_units, f"{machine.name} has failed units: {failed_units}")


def _require_documented(command: str) -> str:
    """Return a command, or raise Failed if the text of the upgrade page lacks it."""
    require(f"`{command}`" in (ROOT / _PAGE).read_text(), f"{_PAGE} no longer has the command {command}")
    return command


def _read_block_command(heading: str, index: int = 0, page: str = _PAGE) -> str:
    """Return the command of a code block in a section of a page."""
    texts = [block.text for block in blocks(page) if block.heading == heading]
    return texts[index].splitlines()[0].removeprefix("$ ").replace("_amd64", f"_{images.get_native_architecture()}")


def _find(pattern: str, output: str) -> str:
    match = re.search(pattern, output, re.MULTILINE)
    if match is None:
        raise Failed(f"{pattern} is not in this output:\n{output}")
    return match[1]


def _type(machine: Machine, command: str, *answers: str) -> str:
    """Run a command in Bash on a terminal, answer its prompts, and return the output."""
    quoted_answers = shlex.join(f"{answer}\n" for answer in answers)
    terminal = f"SHELL=/bin/bash script --quiet --return --command {shlex.quote(command)} /dev/null"
    return machine.run(f"printf %s {quoted_answers} | {terminal}").replace("\r\n", "\n")


def _write_file(machine: Machine, path: str, text: str) -> None:
    machine.run(f"printf %s {shlex.quote(text)} >{path}")


def _write_site(machine: Machine, domain: str, text: str = "") -> None:
    """Write an nginx site, by default with plain HTTP, and reload nginx."""
    _write_file(machine, f"/etc/nginx/conf.d/{domain}.conf", text or _SITE.format(domain=domain))
    machine.run("systemctl reload nginx")


def _install_packages(node: Machine, release_name: str) -> None:
    """Copy a build's packages to a node, and run the page's command, which also installs the last release."""
    folder = f"/srv/{release_name}"
    run("cp", "--recursive", "-T", f"{locate_release_file(release_name)}/.", f"{node.locate_root()}{folder}")
    _type(node, f"cd {folder}; {_read_block_command('Upgrade the servers')}", "y")


def _wait_until_rejoined(node: Machine, release_name: str) -> None:
    """Wait for the page's conditions for continuing with the next node."""
    wait_until(f"{node.name} has rejoined", partial(node.run, _read_block_command("Upgrade the servers", 1)))
    other_node = _NODES[_NODES.index(node) - 1]
    show_cluster = f"{_require_documented('acme-manager cluster show')} --context {other_node.name}"

    def is_voter() -> bool:
        members = [
            (row["name"], row["state"], row["voter"], row["version"]) for row in _read_json(show_cluster)["nodes"]
        ]
        return (node.name, "alive", True, read_version(release_name)) in members

    wait_until(f"{other_node.name} lists {node.name} as a voter", is_voter)
    wait_until("the storage is healthy", partial(node.run, _require_documented("acme-manager-server storage status")))


def _locate_api_key() -> Path:
    return get_lab_folder() / "api-key"


def _locate_pin() -> Path:
    return get_lab_folder() / "pin"


def _locate_cli() -> Path:
    return get_lab_folder() / "acme-manager.pyz"


def _download_cli() -> None:
    """Download the CLI from a node, as an administrator does on a workstation."""
    url = f"https://{_NODES[0].address}:8989/install/acme-manager.pyz"
    run("curl", "-fsSk", "--pinnedpubkey", _locate_pin().read_text(), "-o", _locate_cli(), url)


def _run_cli(command: str) -> str:
    return run(sys.executable, "-I", _locate_cli(), *shlex.split(command)[1:])


def _read_json(command: str) -> Any:
    return json.loads(_run_cli(f"{command} --json"))


def _create_api_client(owner: str) -> ApiClient:
    client = ApiClient([node.address for node in _NODES], _locate_api_key().read_text())
    client.token = client.create_token(owner)
    return client


def _visit_sites() -> AbstractContextManager[None]:
    return require_no_failed_handshake([partial(_fetch_served_serial, domain) for domain in _EARLIER_DOMAINS])


def _visit(domain: str) -> str:
    """Request a site over HTTP, follow its redirects, and return the last URL. Raises Failed."""
    options = ["--fail", "--location", "--cacert", "/dev/stdin", "--output", "/dev/null"]
    return run(
        "curl", *options, "--write-out", "%{url_effective}", f"http://{domain}/", stdin=ca.fetch_root_certificate()
    )


def _fetch_served_serial(domain: str) -> int:
    return int(fetch_served_certificate(_WEB_HOST.address, domain)["serialNumber"], 16)


def _wait_until_served(domain: str, replaced_serial: int | None = None) -> None:
    def is_served() -> bool:
        current_serial = int(_read_json(f"acme-manager certificate show {domain}")["serial"], 16)
        return _fetch_served_serial(domain) == current_serial != replaced_serial

    wait_until(f"{domain} serves the server's new version", is_served)


def _require_host_key(client: ApiClient, domain: str) -> None:
    """Raise Failed unless the server gives the owner the served version without a private key."""
    client.wait_for_replication(domain)
    certificate = client.read_certificate(domain)
    require(int(certificate["serial"], 16) == _fetch_served_serial(domain), f"{domain} serves another version")
    require("PRIVATE KEY" not in json.dumps(certificate), f"the server has the private key of {domain}")


def _wait_until_healthy(release_name: str) -> None:
    """Wait until the host reports a build's version and no error, and the server has no alert."""

    def is_healthy() -> bool:
        hosts = [(host["status"], host["agent_version"]) for host in _read_json("acme-manager host list")]
        require(hosts == [("ok", read_version(release_name))], f"the server lists these hosts: {hosts}")
        alerts = [alert["title"] for alert in _read_json("acme-manager alert list")]
        require(not alerts, f"the server has these alerts: {alerts}")
        return True

    wait_until("the installation is healthy", is_healthy)


def print_diagnostics() -> None:
    """Print the last log lines of the servers and the agent."""
    for machine in (*_NODES, _WEB_HOST):
        with suppress(Failed):
            print(machine.run("journalctl --unit='acme-manager*' --lines=10"), file=sys.stderr)


STEPS = {
    "machines": start_machines,
    "cluster": install_cluster,
    "host": enroll_host,
    "prepare": prepare_upgrade,
    "upgrade": upgrade,
    "site": add_site,
    "renew": renew,
}

if __name__ == "__main__":
    run_check("upgrade", STEPS, print_diagnostics, prepare_releases)
