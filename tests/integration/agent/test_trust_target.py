"""Runs the install command for nginx with client certificates, and follows that service until its removal."""

from __future__ import annotations

import shlex
import sys
from base64 import b64encode
from pathlib import Path

import trio

from tests.integration.agent.booted_machine import booted_machine_with_preloaded_agent, wait_for_shell_condition
from tests.integration.agent.machine_server import OWNER, open_machine_server
from tests.integration.agent.printed_lines import read_printed_lines
from tests.integration.site import eventually
from tests.support.mutual_tls import CLIENT_ISSUER

PREPARE = f"""
ln -s {sys.prefix}/bin/acme-manager-client /usr/bin/
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=old -days 365 \\
    -keyout /etc/nginx/own.key -out /etc/nginx/own.crt
openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=worker -addext subjectAltName=DNS:worker \\
    -keyout /srv/worker.key -out /srv/worker.csr
touch /etc/nginx/clients.conf
echo 'pid /run/nginx.pid; events {{}} http {{ server {{
    listen 127.0.0.1:443 ssl; ssl_certificate own.crt; ssl_certificate_key own.key; include clients.conf; return 200;
}} }}' >/etc/nginx/nginx.conf
systemctl start nginx
"""
STATUS_CODE = "$(curl -sk -o /dev/null -w '%{http_code}' -E /srv/worker.pem --key /srv/worker.key https://127.0.0.1/)"
WORKER = f"/certificate/{CLIENT_ISSUER}/worker?owner={OWNER}"


def test_nginx_refuses_a_revoked_client_or_the_host_has_an_alert(tmp_path: Path) -> None:
    with (
        booted_machine_with_preloaded_agent(tmp_path, "systemd-nspawn", "nginx") as machine,
        open_machine_server(machine, tmp_path) as server,
    ):
        machine.run(PREPARE)
        csr = b64encode((tmp_path / "worker.csr").read_bytes()).decode()
        server.request(issuer=CLIENT_ISSUER, domain="worker", csr=csr)
        (tmp_path / "worker.pem").write_text(server.read_api(WORKER)["cert"])

        command = server.create_install_command("nginx-mtls", issuer=CLIENT_ISSUER, domain="")
        machine.run(f"set +e; {command} --yes --reload-command=false; [ $? = 3 ]")
        output = machine.run("acme-manager-client setup --retry --yes --reload-command=default")
        assert "nginx-clients: installed" in output
        lines = shlex.quote(read_printed_lines(output, "Set this"))
        machine.run(f"echo {lines} >/etc/nginx/clients.conf; systemctl restart nginx; [ {STATUS_CODE} = 200 ]")

        with server.node.open_sync_client() as client:
            client.delete(f"/api/v1{WORKER}&revoke=true").raise_for_status()
        machine.run("echo typo >>/etc/nginx/clients.conf")
        machine.run("acme-manager-client --client.once", fails=True)
        [host] = server.read_api("/hosts")
        assert host["status"] == "attention"

        async def has_alert():
            return "may admit revoked clients" in str(server.read_api("/alerts"))

        trio.run(eventually, has_alert)
        assert "reload failed" in machine.run("acme-manager-client service list")

        machine.run("sed -i /typo/d /etc/nginx/clients.conf; acme-manager-client --client.once")
        wait_for_shell_condition(machine, f"[ {STATUS_CODE} = 400 ]")
        assert [host["status"] for host in server.read_api("/hosts")] == ["ok"]

        machine.run("acme-manager-client service update nginx-clients --folder=/etc/moved --yes; ls /etc/moved/crl.pem")
        assert "installed in /etc/ssl/" in machine.run("acme-manager-client setup --undo --yes")
        refusal = machine.run("set +e; acme-manager-client service remove nginx-clients --yes 2>&1; [ $? = 1 ]")
        assert "/etc/nginx/clients.conf:" in refusal
        machine.run(": >/etc/nginx/clients.conf")
        assert "misses new revocations" in machine.run("acme-manager-client service remove nginx-clients --yes")
        machine.run("acme-manager-client setup --undo --all --yes; [ ! -e /etc/acme-manager/token ]")
