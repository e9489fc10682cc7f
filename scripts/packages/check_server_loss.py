"""Destroys a default installation's machine, restores one backup with the storage secret, and renews on every host."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import attrs

from scripts.packages.host_network import CA_ADDRESS, Host, open_container_network, read_documented_commands
from scripts.packages.release import print_build_step
from scripts.packages.system import Failed

_SERVER_ADDRESS = "10.0.0.50"
_SERVER_URL = f"https://{_SERVER_ADDRESS}:8989"
_ACME_URL = "https://acme.internal:8443"
_INIT = (
    f"acme-manager-server init --contact=me@example.test --ca=https://{CA_ADDRESS}:14000/dir --ca-bundle=/srv/ca.pem "
    "--issuer=test --private-ca"
)
_DEFAULT_ANSWERS = ("",) * 8
_TIMEOUT_SECONDS = 180
_BACKUP_FILES = "/mnt/nas/acme-manager-backups/*.age"
_CERTIFICATES = "/var/lib/acme-manager-client/certificates"
_WORKER_FILES = f"{_CERTIFICATES}/private-client/payments-worker"
_WEB_SITE = "server { listen 80; server_name www.example.com; root /var/www/html; }\n"
_MUTUAL_TLS_AGENT = f"""\
common:
  certificate_deploy: true
  certificate_dir: {_CERTIFICATES}/
  trust: [private-client, private-server]
  cmd_enabled: true
  post_cmd_run: systemctl reload nginx
certificate:
  - {{issuer: private-server, domain: api.internal, bundle: true}}
  - {{issuer: private-client, domain: payments-worker, bundle: true}}
"""
_MUTUAL_TLS_SITE = f"""\
server {{
    listen 443 ssl;
    ssl_certificate {_CERTIFICATES}/private-server/api.internal.crt;
    ssl_certificate_key {_CERTIFICATES}/private-server/api.internal.key;
    ssl_client_certificate {_CERTIFICATES}/private-client/CA.pem;
    ssl_crl {_CERTIFICATES}/private-client/CA.crl;
    ssl_verify_client on;
    ssl_verify_depth 2;
    location / {{ return 200 "$ssl_client_serial"; }}
}}
"""
_CERTBOT = "REQUESTS_CA_BUNDLE=/srv/root.pem certbot --non-interactive"
_READ_SERVED_SERIAL = "openssl s_client -connect {0}:443 -servername {0} 2>/dev/null | openssl x509 -noout -serial"
# /srv/root.pem is the private CA's root from before the loss.
_READ_ACCEPTED_CLIENT_SERIAL = (
    f"curl -fsS --cacert /srv/root.pem --cert {_WORKER_FILES}.crt --key {_WORKER_FILES}.key https://api.internal/"
)
_READ_CERTBOT_SERIAL = "openssl x509 -noout -serial -in /etc/letsencrypt/live/store.example.com/cert.pem"


@attrs.frozen(kw_only=True)
class KeptValues:
    """What the administrator has noted after `init`."""

    api_key: str
    pin: str
    storage_secret: str


def check_server_loss(folder: Path, base: Path) -> None:
    """Run the scenario on hosts that are copies of `base`. Raises Failed."""
    with open_container_network(folder, base) as network, network.host() as web, network.host() as service:
        serial_commands = (
            (web, _READ_SERVED_SERIAL.format("www.example.com")),
            (web, _READ_CERTBOT_SERIAL),
            (service, _READ_SERVED_SERIAL.format("api.internal")),
            (service, _READ_ACCEPTED_CLIENT_SERIAL),
        )
        with network.host(_SERVER_ADDRESS) as server:
            print_build_step("set up a server, a web host, mutual TLS and certbot")
            kept = _install_server(server)
            for host in (web, service):
                _prepare_client_host(host)
            _enroll_web_host(server, web)
            _set_up_mutual_tls(server, service, kept.pin)
            _set_up_certbot(server, web)
            old_serials = [_wait_for(host, command).strip() for host, command in serial_commands]
            backup = _fetch_backup_from_mounted_folder(server)
            server.system.run("systemctl kill --signal=KILL acme-manager")
        with network.host() as copy:
            print_build_step("restore a test copy")
            _check_rejected_restores(copy, backup, kept)
            _restore(copy, backup, kept, "docs/operations/backup.md", "Test a restore")
            copy.system.expect("acme-manager certificate renew www.example.com", "test copy", fails=True)
        with network.host(_SERVER_ADDRESS) as server:
            print_build_step("restore the server on a new machine, and renew on every host")
            _restore(server, backup, kept, "docs/operations/backup.md", "Restore a lost cluster")
            _renew_all_certificates(server, web)
            for (host, command), old_serial in zip(serial_commands, old_serials, strict=True):
                _wait_for(host, f'serial=$({command}) && test "$serial" != {shlex.quote(old_serial)}')
            _wait_for(server, "ls /var/lib/acme-manager/backups/*.age")


def _wait_for(host: Host, command: str) -> str:
    """Repeat a command until it succeeds, and return its output. Raises Failed with the output of a last attempt."""
    loop = f"until ({command}) >/dev/null 2>&1; do sleep 1; done"
    return host.system.run(f"timeout {_TIMEOUT_SECONDS} sh -c {shlex.quote(loop)} || true; {command}")


def _find(pattern: str, output: str) -> str:
    match = re.search(pattern, output, re.MULTILINE)
    if match is None:
        raise Failed(f"{pattern} is not in this output:\n{output}")
    return match[1]


def _log_in(server: Host, kept: KeptValues) -> None:
    server.system.run(f"echo {kept.api_key} | acme-manager login https://{server.address}:8989 --pinned-key {kept.pin}")


def _install_server(server: Host) -> KeptValues:
    system = server.system
    output = system.type(_INIT, *_DEFAULT_ANSWERS)
    kept = KeptValues(
        api_key=_find(r"^ +(\S{43})$", output),
        pin=_find(r"(sha256//\S+)", output),
        storage_secret=system.run(_find(r"^ +(cat \S+)$", output)).strip(),
    )
    with (system.root / "etc/acme-manager/config.yml").open("a") as config:
        config.write(f"acme_server:\n  url: {_ACME_URL}\n  certificate_issuer: private-server\n")
    system.run("systemctl restart acme-manager")
    _log_in(server, kept)
    return kept


def _prepare_client_host(host: Host) -> None:
    names = f"127.0.0.1 localhost www.example.com api.internal\n{_SERVER_ADDRESS} acme.internal\n"
    (host.system.root / "etc/hosts").write_text(names)
    _wait_for(host, f"curl -fsSk -o /srv/root.pem {_SERVER_URL}/api/v1/issuers/private-server/root.crt")


def _enroll_web_host(server: Host, web: Host) -> None:
    (web.system.root / "etc/nginx/conf.d/www.conf").write_text(_WEB_SITE)
    web.system.run("systemctl start nginx")
    server.system.run("acme-manager certificate request www.example.com --issuer test")
    install_command = server.system.run("acme-manager host add www.example.com --unattended 2>/dev/null")
    web.system.run(install_command)


def _set_up_mutual_tls(server: Host, service: Host, pin: str) -> None:
    server.system.run(
        "acme-manager token create service --agent --owner payments --issuer private-server --issuer private-client "
        "--domain api.internal --domain payments-worker -o /root/token"
    )
    system = service.system
    system.run("systemctl start nginx")
    system.run("apt-get install -y $(dpkg -L acme-manager-client-packages | grep _$(dpkg --print-architecture).deb)")
    system.run(f"umask 077; echo {server.system.run('cat /root/token').strip()} >/etc/acme-manager/token")
    variables = f"ACME_MANAGER_URL={_SERVER_URL}\nACME_MANAGER_PINNED_KEY={pin}\n"
    (system.root / "etc/default/acme-manager-client").write_text(variables)
    (system.root / "etc/acme-manager/client-config.yml").write_text(_MUTUAL_TLS_AGENT)
    system.run("systemctl enable --now acme-manager-client")
    _wait_for(
        service, f"cd {_CERTIFICATES}; ls {_WORKER_FILES}.crt private-server/api.internal.crt private-client/CA.crl"
    )
    (system.root / "etc/nginx/conf.d/api.conf").write_text(_MUTUAL_TLS_SITE)
    system.run("systemctl reload nginx")


def _set_up_certbot(server: Host, web: Host) -> None:
    output = server.system.run(
        "acme-manager acme-client add store --owner store --issuer test --domain store.example.com"
    )
    directory, key_id, hmac_key = (_find(rf"^{label}: +(\S+)", output) for label in ("Directory", "Key ID", "HMAC key"))
    _wait_for_acme_server(web)
    web.system.run(
        f"{_CERTBOT} certonly --agree-tos -m me@example.test --standalone --server={directory} --eab-kid={key_id} "
        f"--eab-hmac-key={hmac_key} -d store.example.com"
    )


def _wait_for_acme_server(host: Host) -> None:
    _wait_for(host, f"curl -fsS --max-time 5 --cacert /srv/root.pem {_ACME_URL}/acme/test/directory")


def _fetch_backup_from_mounted_folder(server: Host) -> bytes:
    """Add a mounted folder for the daily backups, and return the backup that the server copies there."""
    server.system.run("mkdir /mnt/nas; mount -t tmpfs -o mode=755 nas /mnt/nas")
    server.system.run("acme-manager-server backup-schedule --folder=/mnt/nas")
    newest = _wait_for(server, f"ls {_BACKUP_FILES}").split()[-1]
    server.system.run(f"cp {newest} /root/backup.age")
    return (server.system.root / "root/backup.age").read_bytes()


def _check_rejected_restores(host: Host, backup: bytes, kept: KeptValues) -> None:
    """Raise Failed unless a damaged file and a wrong secret change nothing, and say so."""
    list_files = "find /etc /var/lib -path '*/acme-manager*' -ls"
    files = host.system.run(list_files)
    for content, secret in ((backup[:-1], kept.storage_secret), (backup, "$(openssl rand -base64 32)")):
        (host.system.root / "root/rejected.age").write_bytes(content)
        command = f"echo {secret} | acme-manager-server restore /root/rejected.age --backup.secret-file=-"
        host.system.expect(command, "Nothing was changed", fails=True)
    if host.system.run(list_files) != files:
        raise Failed("a rejected restore has changed files")


def _restore(host: Host, backup: bytes, kept: KeptValues, page: str, heading: str) -> None:
    """Run the manual's one command, and log in with the API key and the pin of the lost server."""
    (host.system.root / "root/backup.age").write_bytes(backup)
    (command,) = read_documented_commands(page, heading, {"FILE": "/root/backup.age"}).strip().splitlines()
    host.system.expect(f"echo {kept.storage_secret} | {command} --backup.secret-file=-", "The server is running.")
    _log_in(host, kept)


def _renew_all_certificates(server: Host, web: Host) -> None:
    server.system.run("acme-manager certificate renew www.example.com api.internal payments-worker")
    _wait_for_acme_server(web)
    web.system.run(f"{_CERTBOT} renew --force-renewal --no-random-sleep-on-renew")
