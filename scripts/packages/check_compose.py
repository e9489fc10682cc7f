"""Runs the commands of the manual's Docker page with Docker, Podman and Compose. See scripts/release."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

from scripts.packages.lab import ca
from scripts.packages.lab.client import ISSUER, ApiClient, require_no_failed_request
from scripts.packages.lab.container_target import check_container_target
from scripts.packages.lab.processes import (
    HOST_ADDRESS,
    get_lab_folder,
    make_lab_subfolder,
    require,
    run,
    start_daemon,
    wait_until,
)
from scripts.packages.lab.steps import locate_release_file, run_check
from scripts.support.markdown_pages import blocks

DOMAIN = "www.example.com"
_PAGE = "docs/installation/docker.md"
_NODE_ADDRESSES = ("172.28.79.11", "172.28.79.12", "172.28.79.13")
_NGINX_CONFIG = """\
daemon off;
pid /run/nginx.pid;
error_log stderr;
events {{}}
http {{
    access_log off;
    upstream nodes {{ server 127.0.0.1:8989; server 127.0.0.1:8990; server 127.0.0.1:8991; }}
    server {{
        listen {address}:80;
        location /.well-known/acme-challenge/ {{ proxy_pass http://nodes; }}
    }}
}}
"""


def _get_work_folder() -> Path:
    return make_lab_subfolder("work")


def _read_image_reference() -> str:
    manifest = run("tar", "--extract", "--to-stdout", f"--file={_locate_image()}", "./manifest.json")
    return json.loads(manifest)[0]["RepoTags"][0]


def _locate_image() -> Path:
    return locate_release_file("acme-manager-with-openbao_*.oci.tar")


def _run_manual_section(heading: str, engine: str = "docker", *, page: str = _PAGE, **variables: str) -> str:
    """Run the tested commands below a heading of the manual, with the lab's CA instead of Let's Encrypt."""
    script = "".join(block.text for block in blocks(page) if (block.heading, block.run) == (heading, "tested"))
    require(script, f"{page} has no tested commands below '{heading}'")
    mount = f"-v {ca.locate_https_certificate()}:/pebble.pem"
    replacements = {
        "--ca=letsencrypt": f"--ca={ca.DIRECTORY_URL} --ca-bundle=/pebble.pem --issuer={ISSUER}",
        '"$IMAGE" init': f'{mount} "$IMAGE" init',
        "node1 init": f"{mount} node1 init",
        "docker ": f"{engine} ",
    }
    for documented, replacement in replacements.items():
        script = script.replace(documented, replacement)
    assignments = [f"{name}={value}" for name, value in variables.items()]
    return run("env", f"--chdir={_get_work_folder()}", *assignments, "bash", "-euc", script)


def _run_compose(*arguments: str) -> str:
    return run("docker", "compose", f"--project-directory={_get_work_folder()}", *arguments)


def _connect_as_owner(*hosts: str) -> ApiClient:
    client = ApiClient(hosts or _NODE_ADDRESSES, (_get_work_folder() / "api-key").read_text().strip())
    client.token = wait_until("a token is created", lambda: client.create_token("web"))
    return client


def _wait_for_three_storage_voters() -> None:
    def has_three_voters() -> bool:
        status = _run_compose("exec", "-T", "node2", "acme-manager-server", "storage", "status", "--json")
        return json.loads(status)["failure_tolerance"] == 1

    wait_until("storage has three healthy voters", has_three_voters)


def start_engines() -> None:
    """Start Docker and a CA, and load the image into Docker and Podman."""
    ca.start_ca()
    nginx_config = get_lab_folder() / "nginx.conf"
    nginx_config.write_text(_NGINX_CONFIG.format(address=HOST_ADDRESS))
    start_daemon("nginx", "nginx", "-c", nginx_config)
    plugins = make_lab_subfolder("home/.docker/cli-plugins")
    (plugins / "docker-compose").symlink_to(str(shutil.which("docker-compose")))
    daemon_config = get_lab_folder() / "dockerd.json"  # replaces this machine's settings
    daemon_config.write_text("{}")
    start_daemon("dockerd", "dockerd", f"--config-file={daemon_config}")
    wait_until("Docker responds", lambda: run("docker", "version"))
    (_get_work_folder() / _locate_image().name).symlink_to(_locate_image())
    shutil.copy(locate_release_file("compose.yaml"), _get_work_folder())
    for engine in ("docker", "podman"):
        output = _run_manual_section("Load the image", engine)
        require(_read_image_reference() in output.splitlines(), f"{engine} gives the image no name: {output}")


def run_single_node() -> None:
    """Start a single node with one command, get a certificate, and replace the killed container."""
    image = _read_image_reference()
    for engine in ("docker", "podman"):
        _run_manual_section("Run a single node", engine, IMAGE=image)
        wait_until("the API key is written", lambda engine=engine: _run_manual_section("Get the API key", engine))
        client = _connect_as_owner("127.0.0.1")
        client.order_certificate(DOMAIN)
        run(engine, "kill", "acme-manager")
        run(engine, "rm", "--force", "acme-manager")
        _run_manual_section("Run a single node", engine, IMAGE=image)
        # A node that came back under another name would refuse writes for a minute.
        wait_until("the node responds", lambda client=client: client.read_certificate(DOMAIN))
        client.set_labels(DOMAIN, "container=replaced")
        run(engine, "stop", "acme-manager")
        exit_code = run(engine, "inspect", "--format={{.State.ExitCode}}", "acme-manager").strip()
        require(exit_code == "0", f"the server exits with code {exit_code} after `{engine} stop`")
        run(engine, "rm", "acme-manager")


def start_cluster() -> None:
    """Start three nodes with Compose, and get a certificate."""
    _run_manual_section("Run three nodes with Docker Compose")
    _wait_for_three_storage_voters()
    _connect_as_owner().order_certificate(DOMAIN)


def deploy_to_containers() -> None:
    """Install a certificate for a Docker and a Podman container with the install command, and renew it."""
    client = _connect_as_owner(_NODE_ADDRESSES[0])
    for engine in ("docker", "podman"):
        command = client.create_install_command("web", DOMAIN, "container")
        check_container_target(engine, command, lambda: client.renew_certificate(DOMAIN))


def upgrade() -> None:
    """Replace the image of one node after the other, under load."""
    image = _read_image_reference()
    run("docker", "tag", image, f"{image}-next")
    old_containers = set(_run_compose("ps", "--quiet").split())
    with require_no_failed_request(_connect_as_owner(), DOMAIN):
        _run_manual_section("Upgrade", IMAGE=f"{image}-next")
        _wait_for_three_storage_voters()
    require(old_containers.isdisjoint(_run_compose("ps", "--quiet").split()), "a container was not replaced")


def stop_node() -> None:
    """Stop one node and start it again, under load."""
    with require_no_failed_request(_connect_as_owner(), DOMAIN):
        _run_compose("stop", "node1")
        _run_compose("up", "--detach", "--wait", "node1")
        _wait_for_three_storage_voters()


def restore() -> None:
    """Make a backup, delete the data of all nodes, and restore the backup."""
    key_file = _get_work_folder() / "backup-key.txt"
    key_file.write_text(run("age-keygen"))
    key_file.chmod(0o600)
    client = _connect_as_owner()
    certificate = client.read_certificate(DOMAIN)
    _run_manual_section(
        "Back up with Docker", page="docs/operations/backup.md", RECIPIENT=run("age-keygen", "-y", key_file).strip()
    )
    _run_manual_section("Restore with Docker", page="docs/operations/backup.md")
    _wait_for_three_storage_voters()
    restored_certificate = client.read_certificate(DOMAIN)
    for field in ("cert", "private_key", "labels"):
        require(restored_certificate[field] == certificate[field], f"the restored certificate has another {field}")
    client.order_certificate("after-restore.example.com")


def print_diagnostics() -> None:
    """Print the state of all containers, and the end of their logs."""
    for engine in ("docker", "podman"):
        subprocess.run([engine, "ps", "--all"], timeout=60, check=False)
        for container in run(engine, "ps", "--all", "--quiet").split():
            subprocess.run([engine, "logs", "--tail=15", container], timeout=60, check=False)


STEPS = {
    "engines": start_engines,
    "single": run_single_node,
    "cluster": start_cluster,
    "target": deploy_to_containers,
    "upgrade": upgrade,
    "stop": stop_node,
    "restore": restore,
}

if __name__ == "__main__":
    run_check("compose", STEPS, print_diagnostics)
