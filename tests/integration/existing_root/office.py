"""An office before ACME Manager: a default easy-rsa CA, with OpenVPN and FreeRADIUS as Debian starts them.

The clients use no product code.
"""

from __future__ import annotations

import re

from tests.integration.machines import Machine
from tests.support.program import WAIT_TIMEOUT_SECONDS

ADMITTED = "admitted"
REVOKED = "refused as revoked"
_OPENVPN_CONFIG = "/etc/openvpn/server/server.conf"
_EAP_CONFIG = "/etc/freeradius/3.0/mods-available/eap"
_OPENVPN_LOG = "/var/log/openvpn/server.log"
_RADIUS_LOG = "/var/log/freeradius/radius.log"
_CREATE_CA = """
make-cadir easy-rsa
cd easy-rsa
./easyrsa init-pki
./easyrsa build-ca nopass
./easyrsa build-server-full server nopass
for name in old-valid old-revoked old-leaver; do
    ./easyrsa build-client-full $name nopass
    cp pki/issued/$name.crt pki/private/$name.key /srv
done
./easyrsa revoke old-revoked
./easyrsa gen-crl
cp pki/ca.crt /srv/distributed-root.crt
install -m 644 pki/ca.crt pki/crl.pem pki/issued/server.crt /etc/openvpn/server
install -m 600 pki/private/server.key /etc/openvpn/server
cat pki/ca.crt pki/crl.pem >ca-and-crl.pem
install -m 600 -o freerad ca-and-crl.pem pki/issued/server.crt pki/private/server.key /etc/freeradius/3.0/certs
"""
# With TCP, a refused client sees the connection close, and does not wait for a timeout.
_OPENVPN_SERVER = f"""
local 127.0.0.1
proto tcp-server
dev tun
topology subnet
server 192.0.2.0 255.255.255.0
user nobody
group nogroup
persist-key
persist-tun
dh none
ca ca.crt
cert server.crt
key server.key
crl-verify crl.pem
log-append {_OPENVPN_LOG}
"""
_OPENVPN_PROFILE = """
client
remote 127.0.0.1 1194 tcp-client
dev null
ifconfig-noexec
route-nopull
remote-cert-tls server
ca distributed-root.crt
cert {name}.crt
key {name}.key
"""
_EAP_SETTINGS = """
private_key_file = ${certdir}/server.key
certificate_file = ${certdir}/server.crt
ca_file = ${certdir}/ca-and-crl.pem
check_crl = yes
"""
_WIFI_PROFILE = """
network={{
    key_mgmt=WPA-EAP
    eap=TLS
    identity="{name}"
    ca_cert="distributed-root.crt"
    client_cert="{name}.crt"
    private_key="{name}.key"
}}
"""
_CONNECTED = "Initialization Sequence Completed"


def set_up_office(machine: Machine) -> None:
    """Start both services, with the clients `old-valid`, `old-leaver` and `old-revoked`."""
    machine.set_environment({"EASYRSA_BATCH": "1"})
    machine.run(_CREATE_CA)
    for name in ("old-valid", "old-leaver", "old-revoked"):
        write_profiles(machine, name)
    machine.file(_OPENVPN_CONFIG).write_text(_OPENVPN_SERVER)
    machine.run("systemctl start openvpn-server@server")
    configure_freeradius(machine, _EAP_SETTINGS)


def write_profiles(machine: Machine, name: str) -> None:
    """Write a client's VPN and Wi-Fi profiles, for NAME.crt and NAME.key."""
    machine.file(f"/srv/{name}.ovpn").write_text(_OPENVPN_PROFILE.format(name=name))
    machine.file(f"/srv/{name}.wifi").write_text(_WIFI_PROFILE.format(name=name))


def configure_openvpn(machine: Machine, lines: str) -> None:
    """Replace or add directives, and restart OpenVPN."""
    file = machine.file(_OPENVPN_CONFIG)
    file.write_text(_remove_settings(file.read_text(), lines) + lines)
    machine.run("systemctl restart openvpn-server@server")


def configure_freeradius(machine: Machine, lines: str) -> None:
    """Replace or add TLS settings, remove `ca_path`, and restart FreeRADIUS."""
    file = machine.file(_EAP_CONFIG)
    section_start = "\ttls-config tls-common {\n"
    config = _remove_settings(file.read_text(), f"{lines}\nca_path")
    assert section_start in config
    file.write_text(config.replace(section_start, section_start + lines))
    machine.run("systemctl restart freeradius || { journalctl -n 30 -u freeradius; exit 1; }")


def _remove_settings(config: str, lines: str) -> str:
    """Return a configuration without the settings that `lines` name."""
    for name in re.findall(r"(?m)^\s*([\w-]+)", lines):
        config = re.sub(rf"(?m)^[ \t]*{name} .*\n", "", config)
    return config


def connect_to_vpn(machine: Machine, name: str) -> str:
    """Return ADMITTED, REVOKED, or the logs of any other failure."""
    output = machine.run(f"""
        : >{_OPENVPN_LOG}
        timeout {WAIT_TIMEOUT_SECONDS} openvpn --config {name}.ovpn --remap-usr1 SIGTERM --writepid client.pid |
            while read -r line; do
                echo "$line"
                case $line in *'{_CONNECTED}') kill "$(cat client.pid)";; esac
            done
    """)
    server_log = machine.file(_OPENVPN_LOG).read_text()
    if _CONNECTED in output:
        return ADMITTED
    return REVOKED if f"certificate revoked: CN={name}" in server_log else output + server_log


def connect_to_wifi(machine: Machine, name: str) -> str:
    """Return ADMITTED, REVOKED, or the logs of any other failure. The secret is Debian's default for localhost."""
    machine.file(_RADIUS_LOG).write_text("")
    output = machine.run(f"eapol_test -c {name}.wifi -a 127.0.0.1 -s testing123 -t {WAIT_TIMEOUT_SECONDS:.0f} || true")
    if output.endswith("\nSUCCESS\n"):
        return ADMITTED
    server_log = machine.file(_RADIUS_LOG).read_text()
    return REVOKED if "certificate revoked" in server_log else output[-1000:] + server_log
