"""The instructions that `init` prints after it has created an installation."""

from __future__ import annotations

from acme_manager.common.config.address import join_host_port
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.util.service_manager import is_in_container
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.server.ring.settings import detect_local_address
from acme_manager.server.setup.installed_config import load_installed_config

_START_INSTRUCTIONS = """
Next, start the server on this host:

    {start}

Then open"""
_RUNNING_NOTICE = "\nThe server is running. Open"
_NEXT_STEPS_TEMPLATE = """{begin} https://{address} in a browser, and log in with the API key.
{warning}

{issuer_step}To get certificates for a web server, click "Add a host" on the Hosts page.
That also migrates a host from certbot, acme.sh or lego. For other uses, request a certificate on the Certificates page.
{certificate}{secret}{heartbeat}
This is the server's public key pin. Use it with curl -k --pinnedpubkey, or with the agent's --client.tls-pinned-key.

    {pin}

To build a cluster, run this on this host once the server is running, with the addresses of the other nodes:

    acme-manager-server invite 10.0.0.2 10.0.0.3{flags}"""
_CONTAINER_START_INSTRUCTIONS = "\nNext, start the server's container with the same volumes. Then open"
_CONTAINER_NEXT_STEPS_TEMPLATE = """{begin} the container's published port in a browser,
for example https://localhost:8989, and log in with the API key.

Keep the configuration and its secrets off this machine. With embedded storage, the server makes a daily backup, and a
restore needs storage.secret and one backup file. Settings > Backups shows how to copy backups off the volume.

    docker cp CONTAINER:{config_dir} acme-manager-config
{heartbeat}
This is the server's public key pin. Use it with curl -k --pinnedpubkey, or with the agent's --client.tls-pinned-key.

    {pin}
"""
_BACKUP_REMINDER = """
Keep the storage secret off this machine, for example in a password manager:

    cat {path}

A restore needs that secret and one backup file. The daily backups are on this disk, so add a mounted folder:

    acme-manager-server backup-schedule --folder=/mnt/nas{flags}
"""
_HEARTBEAT_REMINDER = """
A stopped server renews nothing and can't notify you. Add a notification receiver, and then set up a heartbeat to an
external monitor, such as Healthchecks or Uptime Kuma:

    {prefix}acme-manager-server init --heartbeat{flags}
"""
_SELF_SIGNED_NOTICE = """\
The browser will warn about the server's self-signed certificate. Accept the warning. If this machine has a DNS name,
open that name instead of the IP address, because agents connect to the address at which you log in."""
_TRUSTED_CERTIFICATE_STEP = """
To get a trusted certificate for this server, run this command with the server's DNS name{precondition}:

    acme-manager-server init --server-domain=acme.example.com{flags}
"""
_ROUTE_PRECONDITION = ",\nonce you have added the host that serves that name on port 80"
_CERTIFICATE_PENDING_NOTICE = (
    "The browser will show a certificate warning until the CA has issued the server's certificate."
)


def format_next_steps(places: ServerInstallationPaths, *, has_issuer: bool, uses_http01: bool, is_running: bool) -> str:
    """Return the instructions that follow the setup. They depend on whether the server is already running."""
    config = load_installed_config(places)
    tls = config.tls
    heartbeat = ""
    if not config.common.heartbeat_url:
        prefix = "docker exec -it CONTAINER " if is_in_container() else ""
        heartbeat = _HEARTBEAT_REMINDER.format(prefix=prefix, flags=places.path_flags_suffix)
    if is_in_container():
        return _CONTAINER_NEXT_STEPS_TEMPLATE.format(
            begin=_RUNNING_NOTICE if is_running else _CONTAINER_START_INSTRUCTIONS,
            config_dir=places.config_dir,
            heartbeat=heartbeat,
            pin=ServerIdentity(tls.secret).pin,
        )
    certificate_step = _TRUSTED_CERTIFICATE_STEP.format(
        precondition=_ROUTE_PRECONDITION if uses_http01 else "", flags=places.path_flags_suffix
    )
    return _NEXT_STEPS_TEMPLATE.format(
        begin=_RUNNING_NOTICE if is_running else _START_INSTRUCTIONS.format(start=places.format_start_command()),
        secret=_BACKUP_REMINDER.format(path=places.storage_secret_file, flags=places.path_flags_suffix)
        if config.embedded
        else "",
        heartbeat=heartbeat,
        flags=places.path_flags_suffix,
        issuer_step="" if has_issuer else "Add an issuer first. ",
        address=join_host_port(tls.server_name or detect_local_address(), 8989),
        warning=_CERTIFICATE_PENDING_NOTICE if tls.names else _SELF_SIGNED_NOTICE,
        certificate="" if tls.names else certificate_step,
        pin=ServerIdentity(tls.secret).pin,
    )
