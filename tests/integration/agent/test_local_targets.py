"""Runs the install command for each target on the host, configures real services with its output, and renews.

The host is a container with this machine's programs, as in test_services.py. A service with its own mount namespace
stands for a Docker container; `scripts/release --check compose` uses real containers.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path

import attrs
import pytest
import trio
import yaml

from scripts.packages.system import DebianContainer
from tests.integration.agent.booted_machine import UNIT, booted_machine_with_preloaded_agent, wait_for_shell_condition
from tests.integration.agent.machine_server import INSTALLED_FILE, MachineServer, open_machine_server
from tests.integration.agent.printed_lines import build_dovecot_edit, read_printed_lines
from tests.integration.agent.trimmed_etc import TRIM_ETC_SCRIPT
from tests.integration.site import eventually
from tests.support import closing_check
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program

pytestmark = pytest.mark.starts_first

PASSWORD = "s3cret-for-the-keystore"
DROP_INS = "/etc/systemd/system/acme-manager-client.service.d"
DOCKER = """#!/bin/sh
[ "$2" = inspect ] || exec systemctl "$1" "container-$2"
systemctl cat "container-$5" >/dev/null || exit
systemctl is-active --quiet "container-$5" && echo true || echo false
"""
PREPARE = f"""
{TRIM_ETC_SCRIPT}
ln -s {sys.prefix}/bin/acme-manager-client /usr/bin/
cp {UNIT} /etc/systemd/system/
echo '127.0.0.1 localhost' >/etc/hosts
echo {PASSWORD} >/root/password
for folder in /usr/bin /usr/local/bin; do
    rm -f $folder/docker
    echo {shlex.quote(DOCKER)} | install /dev/stdin $folder/docker
done
touch /etc/dovecot/private/dovecot.pem /etc/dovecot/private/dovecot.key  # usually from the package ssl-cert
"""
JAVA_SERVICE = """
import com.sun.net.httpserver.*;

class Shop {
    public static void main(String[] arguments) throws Exception {
        HttpsServer server = HttpsServer.create(new java.net.InetSocketAddress(8443), 0);
        server.setHttpsConfigurator(new HttpsConfigurator(javax.net.ssl.SSLContext.getDefault()));
        server.setExecutor(java.util.concurrent.Executors.newCachedThreadPool());
        server.start();
    }
}
"""
JVM_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"  # for less CPU time
TLS_SERVICE = "openssl s_server -www -accept {port} -cert {chain} -cert_chain {chain} -key {key}"


class Host:
    """A host, and the server that manages its certificate."""

    def __init__(self, machine: DebianContainer, server: MachineServer) -> None:
        self.machine = machine
        self.server = server
        machine.run(PREPARE)

    def install(self, target: str, flags: str, *, exit_code: int) -> str:
        command = self.server.create_install_command(target)
        output = self.machine.run(f"set +e; {command} --yes {flags}; [ $? = {exit_code} ]")
        assert PASSWORD not in output
        return output

    def renew_and_expect_handshakes(self, *endpoints: str) -> None:
        installed = f"openssl x509 -noout -serial -in {INSTALLED_FILE}"
        old_serial = self.machine.run(installed).strip()
        self.server.renew()
        wait_for_shell_condition(self.machine, f'[ "$({installed})" != {old_serial} ]')
        new_serial = self.machine.run(installed).strip()
        for endpoint in endpoints:
            served = f"timeout 20 openssl s_client -connect {endpoint} </dev/null | openssl x509 -noout -serial"
            wait_for_shell_condition(self.machine, f'[ "$({served})" = {new_serial} ]')

    def expect_deployed_on_server(self) -> None:
        """Wait for the verified status. The agent checks a starting service only once a minute, so request a run."""

        async def is_deployed():
            hosts = self.server.read_api("/hosts")
            return [deployment["status"] for host in hosts for deployment in host["deployments"]] == ["current"]

        self.machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")
        trio.run(eventually, is_deployed, 2 * WAIT_TIMEOUT_SECONDS)

    def append(self, path: str, text: str) -> None:
        self.machine.run(f"mkdir -p $(dirname {path}); printf '%s\\n' {shlex.quote(text)} >>{path}")

    def add_service(self, name: str, *settings: str) -> None:
        self.append(f"/etc/systemd/system/{name}.service", "\n".join(["[Service]", *settings]))
        self.machine.run("systemctl daemon-reload")


def configure_container(host: Host, output: str) -> None:
    folder, mount_point, _ = read_printed_lines(output, "Create the container").split()[1].split(":")
    chain, key = read_printed_lines(output, "Point the program").split()
    program = TLS_SERVICE.format(port=9443, chain=chain, key=key)
    script = (
        f"mount --mkdir --bind -o ro {folder} {mount_point}; mount -t tmpfs tmpfs /var/lib; "
        f"exec setpriv --reuid=4711 --regid=4711 --clear-groups {program}"
    )
    host.add_service("container-app", f"ExecStart=unshare --mount sh -ec '{script}'")
    host.machine.run("docker start app")


def configure_java(host: Host, output: str) -> None:
    host.append("/opt/Shop.java", JAVA_SERVICE)
    host.machine.run(
        f"{find_program('java')} {JVM_OPTIONS} --module jdk.compiler/com.sun.tools.javac.Main /opt/Shop.java"
    )
    host.append("/opt/options", read_printed_lines(output, "default keystore").replace("YOUR_PASSWORD", PASSWORD))
    host.machine.run("systemctl start shop")


def configure_mail(host: Host, output: str) -> None:
    host.machine.run(read_printed_lines(output, "For Postfix"))
    host.machine.run(build_dovecot_edit(output))
    host.machine.run("systemctl start postfix dovecot")


def configure_files(host: Host, output: str) -> None:
    key, chain = re.findall(r"(?m)^  (/\S+\.pem)$", output)
    host.add_service("plain", "User=daemon", f"ExecStart={TLS_SERVICE.format(port=7443, chain=chain, key=key)}")


@attrs.frozen
class Case:
    flags: str
    configure: Callable[[Host, str], None]
    endpoints: tuple[str, ...]


CASES = {
    "container": Case("--container=app --owner=4711 --check=localhost:9443", configure_container, ("127.0.0.1:9443",)),
    "java": Case("--service=shop --keystore-password-file=/root/password", configure_java, ("127.0.0.1:8443",)),
    "mail": Case("", configure_mail, ("127.0.0.1:25 -starttls smtp", "127.0.0.1:993")),
    "files": Case(
        "--folder=/opt/tls --owner=daemon --reload-command='true && systemctl restart plain' --check=localhost:7443",
        configure_files,
        ("127.0.0.1:7443",),
    ),
}


def set_up_unconfigured_service(host: Host, target: str) -> None:
    case = CASES[target]
    case.configure(host, host.install(target, case.flags, exit_code=3))
    assert PASSWORD not in host.machine.run("cat /etc/acme-manager/set-ups/*/request.json")
    host.machine.expect("acme-manager-client setup --retry --yes", ": served", "renews automatically")


@pytest.mark.parametrize("alone_first", [(), pytest.param(tuple(CASES), marks=pytest.mark.long)])
def test_each_local_target_serves_its_renewed_certificate(tmp_path: Path, alone_first: tuple[str, ...]) -> None:
    """All targets share one certificate and a sandboxed agent. Each target in `alone_first` also gets a new host."""
    java = f"{find_program('java')} {JVM_OPTIONS} @/opt/options -cp /opt Shop"
    with (
        booted_machine_with_preloaded_agent(tmp_path, "systemd-nspawn", "java", "postfix", "dovecot") as machine,
        open_machine_server(machine, tmp_path) as server,
    ):
        host = Host(machine, server)
        host.add_service("shop", "User=www-data", "ExecStartPre=test -e /opt/options", f"ExecStart={java}")
        for target in alone_first:
            set_up_unconfigured_service(host, target)
            host.renew_and_expect_handshakes(*CASES[target].endpoints)
            machine.run("acme-manager-client setup --undo --yes --force; [ ! -e /etc/acme-manager/token ]")
            machine.run("rm -r /var/lib/acme-manager-client")
            closing_check.allow(
                "old_served",
                "alert",
                about="serves an outdated certificate",
                reason="the undone services keep running, and get no renewal until their second installation",
            )

        host.append(f"{DROP_INS}/sandbox.conf", "[Service]\nReadOnlyPaths=/etc/ssl /opt")
        machine.run("systemctl daemon-reload")
        if alone_first:  # so that the first target finds an enrolled host too
            host.install("files", "--folder=/opt/unused", exit_code=0)
        for target, case in CASES.items():
            if target in alone_first:
                assert ": served" in host.install(target, case.flags, exit_code=0)
            else:
                set_up_unconfigured_service(host, target)
        host.renew_and_expect_handshakes(*(endpoint for case in CASES.values() for endpoint in case.endpoints))
        host.expect_deployed_on_server()
        wait_for_shell_condition(machine, "acme-manager-client status")
        (entry,) = yaml.safe_load(machine.run("cat /etc/acme-manager/client-config.yml"))["certificate"]
        hooks = {Path(export["folder"]).name: export.get("post_cmd_run") for export in entry["exports"]}
        restart_hooks = [hooks["app"], hooks["shop"]]
        refusal = machine.run("set +e; acme-manager-client setup --undo --all --yes 2>&1; [ $? = 1 ]")
        for file in ("postfix/main.cf", "10-ssl.conf", "system/plain.service", "system/container-app.service"):
            assert re.search(rf"{file}:\d+: ", refusal), refusal
        machine.run(f"acme-manager-client setup --undo --all --yes --force; [ ! -e {DROP_INS}/exports.conf ]")

        machine.run("systemctl stop shop container-app")
        for hook in restart_hooks:
            machine.run(hook)
        machine.run("! systemctl is-active shop container-app")
