"""Checks the shipped plugins on a booted Debian, with the commands from the manual."""

from __future__ import annotations

import hashlib
import shlex
import shutil
from pathlib import Path

import yaml

from scripts.packages.system import DebianContainer
from scripts.support.markdown_pages import blocks

START = Path(__file__).with_name("start_programs.py")
INCLUDED = "bind9,bind9-dnsutils,openssh-client,openssh-server"

# Sets up a name server, and a custom update program with the interface of lego's `exec` provider.
_DNS = r"""
tsig-keygen acme. >/srv/acme.key
chmod 644 /srv/acme.key
cat >/etc/bind/named.conf <<END
options { directory "/var/lib/bind"; dnssec-validation no; };
include "/srv/acme.key";
zone "." { type primary; file "root"; };
zone "example.com" { type primary; file "example.com"; update-policy { grant acme. zonesub TXT; }; };
END
soa='@ 60 SOA ns.example.com. me.example.com. 1 60 60 60 60'
printf '%s\n' "$soa" '@ 60 NS ns.example.com.' 'ns.example.com. 60 A 127.0.0.1' >/var/lib/bind/root
printf '%s\n' "$soa" '@ 60 NS ns' 'ns 60 A 127.0.0.1' 'www 60 A 127.0.0.1' >/var/lib/bind/example.com
chown -R bind /var/lib/bind
systemctl restart named
cat >/usr/local/bin/update-dns <<'END'
#!/bin/sh
[ "$1" = present ] && action=add || action=delete
printf 'server 127.0.0.1\nupdate %s %s 60 TXT "%s"\nsend\n' "$action" "$2" "$3" | nsupdate -k /srv/acme.key
END
chmod 755 /usr/local/bin/update-dns
timeout 60 sh -c 'until dig +short www.example.com | grep 127; do sleep 0.2; done'
"""
_CA = "--ca=https://localhost:14100/dir --ca-bundle=/srv/ca.pem --issuer=dns --contact=me@example.test"
_VARIABLES = "--variables=- <<< EXEC_PATH=/usr/local/bin/update-dns"

# `nas`, the destination of the manual: another address of this host, with a web server and an SSH server.
_NAS = """
echo 127.0.0.2 nas.example.com >>/etc/hosts
openssl req -x509 -newkey rsa:2048 -nodes -keyout /etc/ssl/nas.key -out /etc/ssl/nas.pem -subj /CN=nas
cat >/etc/nginx/conf.d/nas.conf <<END
server { listen 127.0.0.2:443 ssl; ssl_certificate /etc/ssl/nas.pem; ssl_certificate_key /etc/ssl/nas.key; }
END
systemctl reload nginx
systemctl start ssh
mkdir -p /root/.ssh
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cat /root/.ssh/id_ed25519.pub >>/root/.ssh/authorized_keys
ssh -o StrictHostKeyChecking=accept-new root@nas.example.com true
"""

# Writes a record through the `exec` provider of the lego library.
_LEGO = r"""
value=$(printf token.key | openssl dgst -sha256 -binary | basenc --base64url | tr -d =)
export LEGO_PROVIDER=exec EXEC_PATH=/usr/local/bin/update-dns ACME_MANAGER_DNS_RESOLVERS=127.0.0.1:53
echo '{"domain": "lego.example.com", "key_authorization": "token.key"}' | /usr/lib/acme-manager-server/bin/python3 -I \
    /usr/lib/acme-manager-server/lib/python3/site-packages/acme_manager/_plugins/lego \
    present _acme-challenge.lego.example.com. "$value"
dig +short TXT _acme-challenge.lego.example.com | grep -F "$value"
"""


def start_programs(system: DebianContainer) -> None:
    """Start all programs for DNS and for destinations. Raises Failed."""
    shutil.copy(START, system.root / "srv")
    for program, kind in (("server", "dns"), ("client", "destinations")):
        system.run(f"/usr/lib/acme-manager-{program}/bin/python3 -I /srv/{START.name} {kind}")


def check_shipped_plugins(system: DebianContainer, pages: str) -> None:
    """Start every plugin, issue a wildcard certificate through a plugin, and deploy with `ssh`.

    Raises Failed on failure.
    """
    start_programs(system)
    system.run("for command in init invite join api-key storage; do acme-manager-server $command --help; done")
    system.run("acme-manager-client list; acme-manager-client get www.example.com; acme-manager-client setup --help")
    system.run(_DNS)
    _install_pre_issuance_hook(system)
    system.type(f"acme-manager-server init {_CA} --challenge=exec --domain=example.com {_VARIABLES}")
    system.run("systemctl reload acme-manager")
    system.run(f"{pages} wildcard")
    system.expect("curl -sk https://127.0.0.1:8989/metrics", 'plugin="exec"', 'plugin="allowed"')
    _check_ssh_deployment(system)
    system.run(_LEGO)


def _install_pre_issuance_hook(system: DebianContainer) -> None:
    """Set up the hook in the manual."""
    (hook,) = (
        block.text
        for block in blocks("docs/reference/plugin-protocol.md")
        if block.heading == "Pre-issuance hooks" and block.run
    )
    path = "/usr/local/bin/allowed"
    (system.root / path[1:]).write_text(hook)
    (system.root / path[1:]).chmod(0o755)
    plugin = {"name": "allowed", "type": "hook", "path": path, "checksum": hashlib.sha256(hook.encode()).hexdigest()}
    config = system.root / "etc/acme-manager/config.yml"
    config.write_text(config.read_text().replace("common:\n", f"common:\n  plugins: [{plugin}]\n", 1))


def _check_ssh_deployment(system: DebianContainer) -> None:
    """Add the manual's destination to the agent's certificate, then check automatic and manual deployment."""
    system.run(_NAS)
    manual = next(block.text for block in blocks("docs/deployment/agent.md") if "program: ssh" in block.text)
    path = system.root / "etc/acme-manager/client-config.yml"
    config = yaml.safe_load(path.read_text())
    config["destinations"] = yaml.safe_load(manual)["destinations"]
    config["certificate"][0]["destinations"] = ["nas"]
    path.write_text(yaml.safe_dump(config))
    system.run("systemctl reload acme-manager-client")
    probe_command = (
        "openssl s_client -connect nas.example.com:443 </dev/null 2>/dev/null | openssl x509 -noout -ext subjectAltName"
    )
    system.run(f"timeout 60 sh -c {shlex.quote(f'until {probe_command} | grep www.example.com; do sleep 0.2; done')}")
    system.expect("acme-manager-client deliver nas --dry-run", "the login works", "already has this certificate")
    system.expect("acme-manager-client deliver nas", "served")
