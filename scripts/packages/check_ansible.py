"""Runs the Ansible collection's example on three nodes and five nginx hosts in a lab. See scripts/release."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import sys
from base64 import b64encode
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from secrets import token_bytes
from typing import Any

import yaml
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from scripts.packages import collection, release
from scripts.packages.lab import ca
from scripts.packages.lab.client import (
    ISSUER,
    ApiClient,
    fetch_served_certificate,
    require_no_failed_handshake,
    require_no_failed_request,
)
from scripts.packages.lab.machines import Machine, boot_machines
from scripts.packages.lab.playbooks import (
    SECRETS_FILE,
    locate_project,
    read_secrets,
    require_no_secret,
    run_playbook,
    write_variables,
)
from scripts.packages.lab.processes import (
    HOST_ADDRESS,
    expect_failure,
    get_lab_folder,
    make_lab_subfolder,
    require,
    run,
    start_daemon,
    wait_until,
)
from scripts.packages.lab.releases import prepare_releases, read_version
from scripts.packages.lab.steps import locate_release_file, run_check
from scripts.packages.system import SUITES, Failed
from scripts.support.markdown_pages import blocks

_NODES = [Machine(f"node{number}", f"10.99.0.1{number}", SUITES[number % 2]) for number in range(1, 4)]
_WEB_HOSTS = [Machine(f"web{number}", f"10.99.0.2{number}", SUITES[number % 2]) for number in range(1, 6)]
_MACHINES = [*_NODES, *_WEB_HOSTS]
_ONLY_NODES = "--limit=acme_manager_servers"
_TRAFFIC_DOMAIN = "traffic.web1.example.com"
_SHARING_HOSTS = _WEB_HOSTS[:3]
_ONLY_SHARING_HOSTS = "--limit=web1,web2,web3"
_SHARED_ENTRY = {"install": "wildcard", "post_cmd_run": "systemctl reload nginx"}
_DNS_PROGRAM_PATH = "/usr/local/bin/lab-dns"
_ISSUER_SETTINGS = {
    "ca_dir_url": ca.DIRECTORY_URL,
    "ca_bundle": "/etc/acme-manager/pebble.pem",
    "contact": "you@example.com",
    "http_challenge": "builtin",
}
_SERVER_CONFIG = {"issuer": {ISSUER: _ISSUER_SETTINGS}}
_ANSIBLE_CONFIG = """\
[defaults]
inventory = {project}/inventory.yml
vault_password_file = {project}/vault-password
interpreter_python = /usr/bin/python3
timeout = 60
[connection]
pipelining = true
"""


def install_collection() -> None:
    """Build the collection from the working tree, and install it."""
    archive = collection.write_collection(release.ROOT, read_version("current"), 0, get_lab_folder())
    run("ansible-galaxy", "collection", "install", "--force", archive)


def lint() -> None:
    """Run ansible-lint with the production profile."""
    copy = shutil.copytree(release.ROOT / collection.SOURCE, get_lab_folder() / "lint", dirs_exist_ok=True)
    run("env", f"--chdir={copy}", "ansible-lint", "--offline", "--strict", "--profile=production")


def start_machines() -> None:
    """Start a CA and eight fresh machines with Debian 12 and 13, and adapt the example to them."""
    ca.start_ca()
    boot_machines(_MACHINES)
    for host in _WEB_HOSTS:
        for prefix in ("", "www.", "traffic."):
            ca.add_address_record(f"{prefix}{host.name}.example.com", host.address)
    project = locate_project()
    shutil.copytree(release.ROOT / collection.SOURCE / "examples", project, dirs_exist_ok=True)
    inventory = project / "inventory.yml"
    text = inventory.read_text().replace("192.0.2.", "10.99.0.")
    inventory.write_text(text.replace("issuer: letsencrypt", f"issuer: {ISSUER}"))
    (Path.home() / ".ansible.cfg").write_text(_ANSIBLE_CONFIG.format(project=project))
    (project / "vault-password").write_text(_generate_secret())
    (create_secrets,) = (block.text for block in blocks("docs/installation/ansible.md") if SECRETS_FILE in block.text)
    run("env", f"--chdir={project}", "bash", "-ec", create_secrets)
    for node in _NODES:
        node.run(f"printf %s {shlex.quote(ca.DNS_PROGRAM)} >{_DNS_PROGRAM_PATH}; chmod 755 {_DNS_PROGRAM_PATH}")
    _configure_nodes(_SERVER_CONFIG)
    _select_release("current")


def preview() -> None:
    """Run the playbook in check mode on the fresh machines."""
    result = run_playbook("--check")
    require(len(result.changed_hosts) == len(_MACHINES), f"check mode misses changes: {result.log}")
    for machine in _MACHINES:
        machine.run("test ! -e /etc/acme-manager")


def install() -> None:
    """Build the cluster and the web hosts with the earlier release."""
    _select_release("earlier")
    run_playbook()
    _require_deployment("earlier")
    for host in _WEB_HOSTS:
        readable = [row["certificate"] for row in json.loads(host.run("acme-manager-client list --json"))]
        require(readable == [host.name], f"the token of {host.name} can read {readable}")


def repeat() -> None:
    """Run the playbook again, which must change nothing."""
    before = _read_state(_MACHINES)
    result = run_playbook()
    require(not result.changed_hosts, f"the run has changed {result.changed_hosts}: {result.log}")
    require(_read_state(_MACHINES) == before, "the run has changed a file or restarted a service")


def upgrade() -> None:
    """Upgrade everything under continuous handshakes, reads and writes, and then renew a certificate."""
    client = ApiClient([node.address for node in _NODES], read_secrets()["acme_manager_api_key"])
    client.token = client.create_token("traffic")
    client.order_certificate(_TRAFFIC_DOMAIN)
    _select_release("current")
    handshakes = [partial(_fetch_certificate, host) for host in _WEB_HOSTS]
    with require_no_failed_handshake(handshakes), require_no_failed_request(client, _TRAFFIC_DOMAIN, pause_seconds=3):
        run_playbook()
        host = _WEB_HOSTS[0]
        old_certificate = _fetch_certificate(host)
        host.run(f"acme-manager-client renew {host.name} --yes")
        wait_until("nginx serves the renewed certificate", lambda: _fetch_certificate(host) != old_certificate)
    _require_deployment("current")
    for node in _NODES:
        node.run("/usr/lib/acme-manager-server/bin/python3 -I -c 'import lego_bridge'")


def make_server_mistakes() -> None:
    """Try wrong settings, an incomplete inventory, a downgrade and the free strategy, which must change nothing."""
    before = _read_state(_NODES)
    typo = {**_SERVER_CONFIG, "common": {"cert_timeuot": 100}}
    run_playbook(_ONLY_NODES, server_config=typo, expected_error="cert_timeuot")
    run_playbook(_ONLY_NODES, server_flag=[], expected_error="did you mean server_flags")
    run_playbook(_ONLY_NODES, server_storage_secret=_generate_secret(), expected_error="server_storage_secret differs")
    run_playbook(_ONLY_NODES, acme_manager_release_dir=str(locate_release_file("earlier")), expected_error="downgrade")
    renamed_issuer = {"issuer": {"renamed": _ISSUER_SETTINGS}}
    run_playbook(_ONLY_NODES, server_config=renamed_issuer, expected_error="server_allow_issuer_removal")
    run_playbook("--limit=node1", acme_manager_nodes=["node1"], expected_error="lacks running nodes")
    expect_failure("free strategy", "env", "ANSIBLE_STRATEGY=free", "ansible-playbook", locate_project() / "site.yml")
    require(_read_state(_NODES) == before, "a refused run has changed a file or restarted a node")


def roll_back() -> None:
    """Apply settings that pass validation and then fail, which must leave the previous files and running services."""
    machines = [_NODES[0], _WEB_HOSTS[0]]
    read_checksums = "find /etc/acme-manager /etc/default -maxdepth 1 -type f -exec sha256sum {} + | sort"
    before = [machine.run(read_checksums) for machine in machines]
    run_playbook("--limit=node1", server_files={"pebble.pem": "no certificate"}, expected_error="previous files.")
    run_playbook("--limit=node1", acme_manager_port=443, expected_error="can't listen")
    closed_url = f"https://{_NODES[0].address}:8999"
    run_playbook("--limit=web1", agent_url=closed_url, agent_timeout=5, expected_error="previous files again")
    broken_hook = _build_entry("web1", san=["www.web1.example.com"], post_cmd_run="systemctl reload ngnix")
    run_playbook("--limit=web1", agent_certificates=[broken_hook], expected_error="ngnix.service")
    (token,) = _run_cli("token list web1")
    require(token["domains"] == [broken_hook["domain"]], f"a failed run has left the rights {token['domains']}")
    require([machine.run(read_checksums) for machine in machines] == before, "a failed run has left a changed file")
    result = run_playbook("--limit=node1,web1")
    require(_NODES[0].name not in result.changed_hosts, f"the rollback has not recovered the node: {result.log}")


def reconfigure() -> None:
    """Change a setting that needs a restart, which must wait while another node is down."""
    config = {**_SERVER_CONFIG, "common": {"rootpath_certificate": "/var/lib/acme-manager/buffer"}}
    read_start_id = "systemctl show --property=InvocationID acme-manager"
    start_ids = [node.run(read_start_id) for node in _NODES]
    _NODES[2].run("systemctl stop acme-manager")
    run_playbook("--limit=node1,node2", server_config=config, server_timeout=5, expected_error="does not respond")
    require([node.run(read_start_id) for node in _NODES[:2]] == start_ids[:2], "a second node was stopped")
    run_playbook(_ONLY_NODES, server_config=config)
    require(not any(node.run(read_start_id) in start_ids for node in _NODES), "a node was not restarted")
    _configure_nodes(config)


def change_hosts() -> None:
    """Add, replace and remove a name, declare another host's certificate, revoke a token, and declare two lists."""
    entry = _build_entry("web2")
    run_playbook("--limit=web2", agent_certificates=[_build_entry("web2", san=["www.web2.example.com"])])
    require(len(_fetch_certificate(_WEB_HOSTS[1])["subjectAltName"]) == 2, "nginx does not serve the added name")
    run_playbook("--limit=web2", agent_certificates=[_build_entry("web2", san=["traffic.web2.example.com"])])
    run_playbook("--limit=web2")
    (token,) = _run_cli("token list web2")
    require(token["domains"] == [entry["domain"]], f"the token still allows {token['domains']}")
    run_playbook("--limit=web3", agent_certificates=[entry], expected_error="web2 already uses")
    run_playbook("--limit=web2,web3", agent_certificates=[entry], expected_error="Another host also declares")
    _run_cli(f"token revoke {token['id']} --yes")
    run_playbook("--limit=web2", expected_error="agent_reenroll")
    run_playbook("--limit=web2", agent_reenroll=True)
    role = {"role": "acme_manager.deploy.agent", "agent_certificates": [entry, {**entry, "name": "second"}]}
    (locate_project() / "first.yml").write_text(yaml.safe_dump([{"hosts": "web", "become": True, "roles": [role]}]))
    run_playbook("--limit=web2", "--check", "first.yml", expected_error="already given the host")


def undo_mistakes() -> None:
    """Revert a name that the CA can't validate, which must end the alert, and apply another playbook's list."""
    typo = _build_entry("web4", san=["typo.example.com"], post_cmd_run="nginx -s reload")
    run_playbook("--limit=web4", agent_certificates=[typo], agent_timeout=5, expected_error="san changed")
    wait_until("the server reports the failed request", _has_failed_request_alert)
    run_playbook("--limit=web4")
    wait_until("the alert has ended", lambda: not _has_failed_request_alert())
    role = {"role": "acme_manager.deploy.agent", "agent_certificates": [_build_entry("mail")]}
    (locate_project() / "mail.yml").write_text(yaml.safe_dump([{"hosts": "web", "become": True, "roles": [role]}]))
    run_playbook("--limit=web4", "mail.yml", expected_error="agent_allow_certificate_removal")


def repair_drift() -> None:
    """Damage the configuration of a node and of a host, and preview a new admin API key."""
    _NODES[0].run("echo 'damaged: [' >>/etc/acme-manager/config.yml")
    _WEB_HOSTS[0].run("echo 'damaged: [' >>/etc/acme-manager/client-config.yml")
    run_playbook("--limit=node1", expected_error="config.yml is not valid YAML")
    run_playbook("--limit=node1,web1", server_adopt=True)
    run_playbook("--limit=node1,web1", "--check", acme_manager_api_key=_generate_secret())


def retire() -> None:
    """Move a host to another owner, and retire the host. No token may stay valid, and nginx must keep its files."""
    host = _WEB_HOSTS[4]
    limit = f"--limit={host.name}"
    run_playbook(limit, agent_owner="shop", agent_reenroll=True)
    owners = [token["username"] for token in _run_cli(f"token list {host.name}")]
    require(owners == ["shop"], f"the host has tokens of {owners}")
    run_playbook(limit, agent_owner="shop", agent_state="absent")
    for kind in ("token", "host"):
        require(not _run_cli(f"{kind} list {host.name}"), f"the server still lists a {kind} for {host.name}")
    host.run("! systemctl is-active acme-manager-client && systemctl restart nginx")
    _fetch_certificate(host)
    result = run_playbook(limit, agent_owner="shop", agent_state="absent", agent_certificates=[])
    require(not result.changed_hosts, f"the second run has changed the host: {result.log}")


def schedule_backups() -> None:
    """Schedule backups, try a damaged key, and end the schedule."""
    node = _NODES[0]
    limit = f"--limit={node.name}"
    public_key = Ed25519PrivateKey.generate().public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH)
    run_playbook(limit, server_backup_recipient=public_key.decode())
    node.run("ls /var/lib/acme-manager-backup/*.age")
    run_playbook(limit, server_backup_recipient="age1damaged", expected_error="previous backup settings")
    node.run("systemctl start acme-manager-backup && systemctl is-active acme-manager-backup.timer")
    run_playbook(limit)
    node.run("! systemctl is-active acme-manager-backup.timer")


def enroll_and_adopt() -> None:
    """Apply the files and commands of the manual's cloud-init example to a new host, and let the role adopt it."""
    host = Machine("www", "10.99.0.30", SUITES[0])
    boot_machines([host])
    ca.add_address_record("www.example.com", _WEB_HOSTS[0].address)
    _WEB_HOSTS[0].run("rm -f /etc/nginx/sites-enabled/default; systemctl reload nginx")  # forwards all challenges now
    _run_cli(f"certificate request www.example.com --owner web --name www --issuer {ISSUER}")
    (example,) = (block for block in blocks("docs/deployment/agent.md") if "#cloud-config" in block.text)
    user_data = yaml.safe_load(_run_as_administrator(f"{example.text}cat user-data"))
    for file in user_data["write_files"]:
        host.run(f"printf %s {shlex.quote(file['content'])} >{file['path']}")
    host.run("\n".join(user_data["runcmd"]))
    certificate = _fetch_certificate(host)
    inventory = locate_project() / "inventory.yml"
    options = (f"--inventory={inventory}", _write_inventory("web", [host]), f"--limit={host.name}")
    run_playbook(*options, expected_error="agent_adopt")
    run_playbook(*options, agent_adopt=True, agent_pull_only=True)
    require(_fetch_certificate(host) == certificate, "the adoption has replaced the certificate")


def grow() -> None:
    """Set up a single node from a package repository, and grow it to three nodes."""
    nodes = [Machine(f"second{number}", f"10.99.0.4{number}", SUITES[0]) for number in range(1, 4)]
    boot_machines(nodes)
    start_daemon("repository", sys.executable, "-m", "http.server", "-d", locate_release_file("current"), "8000")
    for node in nodes:
        node.run(f"echo 'deb [trusted=yes] http://{HOST_ADDRESS}:8000 ./' >/etc/apt/sources.list")
    write_variables("all", {"acme_manager_version": read_version("current")})
    api_key = read_secrets()["acme_manager_api_key"]
    run_playbook(_write_inventory("acme_manager_servers", nodes[:1]))
    token = ApiClient([nodes[0].address], api_key).create_token("first")
    run_playbook(_write_inventory("acme_manager_servers", nodes))
    _select_release("current")
    url = f"https://{nodes[2].address}:8989/api/v1/token/self"
    run("curl", "--fail", "--insecure", "--header", "@-", url, stdin=f"Authorization: Bearer {token}")
    wait_until(
        "the storage tolerates the loss of a node",
        lambda: json.loads(nodes[0].run("acme-manager-server storage status --json"))["failure_tolerance"] == 1,
    )


def share_certificate() -> None:
    """Move three hosts to one wildcard, add a name, rename it, replace its key, and retire a host, under handshakes."""
    _select_release("current")
    if read_version("current") not in _SHARING_HOSTS[0].run("dpkg-query --show"):  # the earlier steps were skipped
        run_playbook(f"{_ONLY_SHARING_HOSTS},acme_manager_servers")
    with require_no_failed_handshake([partial(_fetch_certificate, host) for host in _SHARING_HOSTS]):
        run_playbook("--limit=web1", agent_certificates=[_SHARED_ENTRY], expected_error="has no such certificate")
        _run_cli(
            f"certificate request '*.example.com' --owner web --name wildcard --issuer {ISSUER} --dns-challenge exec"
        )
        _move_to_wildcard()
        _change_wildcard()
        run_playbook("--limit=web3", agent_state="absent")
        require(not _run_cli("token list web3"), "the retired host still has a token")
        _run_cli("certificate renew web/renamed")
        _wait_until_served("web/renamed", _SHARING_HOSTS[:2])


def _move_to_wildcard() -> None:
    """Let web1 install the wildcard, web2 also keep its own certificate, and web3 use `agent_pull_only`."""
    serial = _run_cli("certificate show web/wildcard")["serial"]
    entries = {
        "web1": [_SHARED_ENTRY],
        "web2": [_SHARED_ENTRY, _build_entry("web2")],
        "web3": [_build_entry("wildcard", domain="*.example.com")],
    }
    for name, certificates in entries.items():
        variables = {"agent_certificates": certificates, "agent_pull_only": name == "web3"}
        variables |= {"site_certificate": "wildcard", "agent_unserved_certificates": ["web2"]}
        (make_lab_subfolder("ansible/host_vars") / f"{name}.yml").write_text(yaml.safe_dump(variables))
    log = run_playbook(_ONLY_SHARING_HOSTS).log
    unused = set(re.findall(r"no\s+longer\s+uses\s+web/(\w+)", log.read_text()))
    require(unused == {"web1", "web3"}, f"the playbook names {unused} as unused: {log}")
    require(_wait_until_served("web/wildcard", _SHARING_HOSTS) == serial, "a host has replaced the wildcard")
    for name in entries:
        (token,) = _run_cli(f"token list {name}")
        expected = (["wildcard"], ["web2.example.com"] if name == "web2" else [])
        require((token["installs"], token.get("domains", [])) == expected, f"{name} has the token {token}")


def _change_wildcard() -> None:
    """Change the wildcard on the server. The hosts must follow without a run of the playbook."""
    _run_cli("certificate update web/wildcard --add-domain '*.shop.example.com'")
    _wait_until_served("web/wildcard", _SHARING_HOSTS)
    require(len(_fetch_certificate(_SHARING_HOSTS[0])["subjectAltName"]) == 2, "nginx does not serve the added name")
    client = ApiClient([_NODES[0].address], read_secrets()["acme_manager_api_key"])
    client.rename_certificate("web/wildcard", "web/renamed")
    read_key_digest = "sha256sum /var/lib/acme-manager-client/certificates/wildcard.key"
    old_digest = _SHARING_HOSTS[0].run(read_key_digest)
    _run_cli("certificate replace-key web/renamed --yes")
    _wait_until_served("web/renamed", _SHARING_HOSTS)
    require(all(host.run(read_key_digest) != old_digest for host in _SHARING_HOSTS), "a host still has the old key")
    result = run_playbook(_ONLY_SHARING_HOSTS)
    require(not result.changed_hosts, f"the run after the rename has changed {result.changed_hosts}: {result.log}")


def _wait_until_served(certificate_id: str, hosts: Sequence[Machine]) -> str:
    """Wait until the hosts serve a certificate's current version, and return its serial number."""
    serial = _run_cli(f"certificate show {certificate_id}")["serial"]
    wait_until(
        f"all hosts serve the current version of {certificate_id}",
        lambda: all(int(_fetch_certificate(host)["serialNumber"], 16) == int(serial, 16) for host in hosts),
    )
    return serial


def check_journals() -> None:
    """Search the machines' logs, which have the arguments of sudo and of Ansible's modules, for secrets."""
    for machine in _MACHINES:
        require_no_secret(machine.run("journalctl --output=export | tr -cd '[:print:]'"), f"{machine.name}'s journal")


def _build_entry(name: str, **settings: object) -> dict[str, object]:
    """Return the example inventory's entry in `agent_certificates` for a host, with changed settings."""
    entry = {"name": name, "domain": f"{name}.example.com", "issuer": ISSUER, "bundle": True}
    return {**entry, "post_cmd_run": "systemctl reload nginx", **settings}


def _has_failed_request_alert() -> bool:
    return any("Request failed" in alert["title"] for alert in _run_cli("alert list"))


def _write_inventory(group: str, machines: Sequence[Machine]) -> str:
    """Write a second inventory, and return the option that selects it."""
    path = locate_project() / "second-inventory.yml"
    hosts = {machine.name: {"ansible_host": machine.address} for machine in machines}
    path.write_text(yaml.safe_dump({group: {"hosts": hosts}}))
    return f"--inventory={path}"


def _generate_secret() -> str:
    return b64encode(token_bytes(32)).decode()


def _configure_nodes(config: Mapping[str, object]) -> None:
    files = {"pebble.pem": ca.locate_https_certificate().read_text()}
    variables = {"EXEC_PATH": _DNS_PROGRAM_PATH, "ACME_MANAGER_DNS_PROPAGATIONDISABLEANS": True}
    write_variables(
        "acme_manager_servers", {"server_config": config, "server_files": files, "server_variables": variables}
    )


def _select_release(name: str) -> None:
    write_variables("all", {"acme_manager_release_dir": str(locate_release_file(name))})


def _run_cli(arguments: str) -> Any:
    return json.loads(_run_as_administrator(f"acme-manager {arguments} --json"))


def _run_as_administrator(script: str) -> str:
    variables = f"""
        export ACME_MANAGER_URL=https://{_NODES[0].address}:8989
        export ACME_MANAGER_API_KEY={shlex.quote(read_secrets()["acme_manager_api_key"])}
        export ACME_MANAGER_PINNED_KEY=$(journalctl -u acme-manager | grep -o 'sha256//[^=]*=' | tail -n 1)
    """
    return _NODES[0].run(variables + script)


def _fetch_certificate(host: Machine) -> dict[str, Any]:
    return fetch_served_certificate(host.address, f"{host.name}.example.com")


def _require_deployment(release_name: str) -> None:
    version = read_version(release_name)
    nodes = [(node["state"], node["voter"], node["version"]) for node in _run_cli("cluster show")["nodes"]]
    require(nodes == [("alive", True, version)] * len(_NODES), f"the cluster has these nodes: {nodes}")
    for host in _WEB_HOSTS:
        _fetch_certificate(host)
    expected = [("ok", version)] * len(_WEB_HOSTS)
    wait_until(
        f"all hosts report the version {version} and no error",
        lambda: [(host["status"], host["agent_version"]) for host in _run_cli("host list")] == expected,
    )


def _read_state(machines: Sequence[Machine]) -> list[str]:
    """Return each machine's configuration files with their times, and the start of its services."""
    script = """
        find /etc/acme-manager /etc/default -maxdepth 1 -type f -printf '%p %C@\\n' | sort
        systemctl show --property=InvocationID acme-manager acme-manager-client nginx
    """
    return [machine.run(script) for machine in machines]


def print_diagnostics() -> None:
    """Print the last log lines of the servers and agents."""
    for machine in _MACHINES:
        with suppress(Failed):
            print(machine.run("journalctl --unit='acme-manager*' --lines=5"), file=sys.stderr)


STEPS = {
    "collection": install_collection,
    "lint": lint,
    "machines": start_machines,
    "preview": preview,
    "install": install,
    "repeat": repeat,
    "upgrade": upgrade,
    "mistakes": make_server_mistakes,
    "rollback": roll_back,
    "reconfigure": reconfigure,
    "hosts": change_hosts,
    "undo": undo_mistakes,
    "drift": repair_drift,
    "retire": retire,
    "backups": schedule_backups,
    "adopt": enroll_and_adopt,
    "grow": grow,
    "share": share_certificate,
    "journals": check_journals,
}

if __name__ == "__main__":
    run_check("ansible", STEPS, print_diagnostics, prepare_releases)
