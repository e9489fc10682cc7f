"""Installs the RPMs in dist/ with dnf and zypper, from a signed repository, and uses them. See scripts/release.

There is no other system to try them on: it is a Debian, and a package without files says that it has what they need.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages import release
from scripts.packages.check import CA, DIST, INCLUDED, INIT_ANSWERS, check_single_restart, read_tutorial_commands
from scripts.packages.check_programs import start_programs
from scripts.packages.release import print_build_step
from scripts.packages.system import DebianContainer, Failed, boot_container

_KEY = "check of ACME Manager"
_DNF = "dnf --assumeyes --releasever=9"
_ZYPPER = "zypper --non-interactive --gpg-auto-import-keys"
_REPOSITORY = """\
[release]
name=ACME Manager
baseurl=file:///srv/release
gpgkey=file:///srv/release/acme-manager.asc
gpgcheck=1
repo_gpgcheck=1
"""
_HOST = """\
Name: host
Version: 1
Release: 1
Summary: what Debian has, for dependencies of RPMs
License: none
BuildArch: noarch
Provides: /bin/sh, /usr/bin/python3.11, glibc = 2.36, systemd = 252
%description
%files
"""
_TOKEN = """
import json, ssl, sys, urllib.request
body = json.dumps({"username": "me", "scope": ["create", "read", "update", "delete"]}).encode()
headers = {"X-API-Key": sys.argv[1], "Content-Type": "application/json"}
request = urllib.request.Request("https://127.0.0.1:8989/api/v1/token", body, headers)
itself = ssl._create_unverified_context()
print(json.load(urllib.request.urlopen(request, context=itself))["token"])
"""
_AGENT = """
pin=$(openssl s_client -connect 127.0.0.1:8989 </dev/null 2>/dev/null | openssl x509 -noout -pubkey |
    openssl pkey -pubin -outform der | openssl dgst -sha256 -binary | base64)
sed -i 's|^ACME_MANAGER_URL=.*|ACME_MANAGER_URL=https://127.0.0.1:8989/api/v1|' /etc/default/acme-manager-client
sed -i "s|^FLAGS=.*|FLAGS=--client.tls-pinned-key=sha256//$pin|" /etc/default/acme-manager-client
cat >/etc/acme-manager/client-config.yml <<END
common: {certificate_deploy: true, certificate_dir: /var/lib/acme-manager-client/certificates}
certificate: [{domain: www.example.test, issuer: public}]
END
systemctl start acme-manager-client
file=/var/lib/acme-manager-client/certificates/public/www.example.test.crt
for _ in $(seq 900); do [ -e $file ] && break; sleep 0.2; done
openssl x509 -in $file -noout -ext subjectAltName
"""


def main() -> None:
    """Make a Debian with both programs, and check everything in it."""
    with TemporaryDirectory() as folder:
        root = Path(folder, "root")
        command = ["mmdebstrap", "--quiet", "--variant=minbase", f"--include={INCLUDED},dnf,zypper"]
        print_build_step("make a fresh system")
        subprocess.run([*command, "--format=directory", "bookworm", root], check=True)
        try:
            check_rpm_lifecycle(root)
        except Failed as error:
            sys.exit(f"failed: {error}")
    print_build_step("all is well")


def check_rpm_lifecycle(root: Path) -> None:
    """Install, configure, upgrade and remove. Raises Failed."""
    create_signed_repository(root / "srv/release")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    for folder in ("etc/yum.repos.d", "etc/zypp/repos.d"):
        (root / folder).mkdir(parents=True, exist_ok=True)
        (root / folder / "release.repo").write_text(_REPOSITORY)
    with boot_container(root) as system:
        print_build_step("install")
        system.run(f"{_DNF} install acme-manager-client")
        system.run(f"{_ZYPPER} install acme-manager-server acme-manager-openbao")
        system.run("/usr/lib/acme-manager-server/bin/python3 -I -c 'import lego_bridge'")  # only recommended
        system.run("test -s /usr/share/acme-manager-server/agent/repodata/repomd.xml")  # which is only recommended
        system.expect("systemctl is-enabled acme-manager acme-manager-client", "enabled\nenabled")
        system.expect("stat --format='%U:%G %a' /etc/acme-manager", "root:acme-manager 2750")
        start_programs(system)
        print_build_step("configure")
        check_initial_setup(system)
        print_build_step("upgrade")
        check_upgrade(system)
        print_build_step("remove")
        system.run(f"{_DNF} remove acme-manager-client; {_ZYPPER} remove acme-manager-server")
        system.run("systemctl is-active acme-manager acme-manager-client", fails=True)
        system.run("test ! -e /usr/lib/acme-manager-client && test ! -e /usr/lib/acme-manager-server")
        system.run("openssl pkey -noout -in /var/lib/acme-manager-client/certificates/public/www.example.test.key")


def create_signed_repository(folder: Path) -> None:
    """Copy the release to a folder, as a repository that is signed with a key of its own."""
    shutil.copytree(DIST, folder, ignore=shutil.ignore_patterns("agent", "*.tar"))
    with TemporaryDirectory() as home:
        spec = Path(home, "host.spec")
        spec.write_text(_HOST)
        path_options = [f"--define=_rpmdir {folder}", "--define=_rpmfilename host.rpm", f"--define=_topdir {home}"]
        subprocess.run(["rpmbuild", "-bb", "--quiet", *path_options, spec], check=True)
        os.environ["GNUPGHOME"] = home
        try:
            key = ["--passphrase=", "--quick-generate-key", _KEY, "rsa3072", "sign", "never"]
            subprocess.run(["gpg", "--batch", "--quiet", "--pinentry-mode=loopback", *key], check=True)
            release.create_package_repository(folder, release.run_git("rev-parse", "HEAD"), _KEY)
        finally:
            subprocess.run(["gpgconf", "--kill", "all"], check=True)


def check_initial_setup(system: DebianContainer) -> None:
    """Check that the agent gets a certificate after `init`."""
    system.run(CA)
    _, init = read_tutorial_commands()
    output = system.type(init, *INIT_ANSWERS)
    key = re.search(r"(?m)^ +(\S{43})$", output)
    if key is None:
        raise Failed(f"init shows no API key:\n{output}")
    system.expect("acme-manager-server --health", "healthy")
    # The leader stores the issuer after the start, and the agent retries a rejected request only at its next interval.
    read_issuer = f'curl -fsSk --header "X-API-Key: {key[1]}" https://127.0.0.1:8989/api/v1/issuers/public'
    system.run(f"timeout 120 sh -c 'until {read_issuer}; do sleep 0.2; done'")
    system.run(f"umask 077; python3 -c '{_TOKEN}' {key[1]} >/etc/acme-manager/token")
    system.expect(_AGENT, "www.example.test")
    system.expect("acme-manager --version", "acme-manager, version")


def check_upgrade(system: DebianContainer) -> None:
    """Check that an upgrade restarts both services, and preserves edited files and a disabled unit."""
    system.run("echo '# mine' >>/etc/default/acme-manager; systemctl disable acme-manager-client")
    pid = "systemctl show --property=MainPID acme-manager-client"
    before = system.run(pid)
    system.run(f"{_DNF} reinstall acme-manager-client")
    if system.run(pid) == before:
        raise Failed("the agent was not restarted")
    check_single_restart(system, f"{_ZYPPER} install --force acme-manager-server acme-manager-openbao")
    system.run("systemctl is-active acme-manager acme-manager-client")
    system.expect("acme-manager-server --health", "healthy")
    system.expect("cat /etc/default/acme-manager", "# mine")
    system.expect("systemctl is-enabled acme-manager-client || true", "disabled")


if __name__ == "__main__":
    main()
