"""Installs the packages in dist/ in a fresh Debian under a booted systemd, and uses them. See scripts/release."""

from __future__ import annotations

import argparse
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages import check_glibc, check_programs, check_restore, debian, go_sbom, images
from scripts.packages.release import LOCAL_DIST, print_build_step
from scripts.packages.system import SUITES, DebianContainer, Failed, boot_container
from scripts.support.go_binaries import OPENBAO
from scripts.support.markdown_pages import blocks

ROOT = Path(__file__).parents[2]
DIST = ROOT / "dist"
VENV_BIN_DIR = Path(sys.prefix, "bin")
INCLUDED = "python3,systemd,dbus,ca-certificates,openssl,pebble,curl,nginx-light"

# Two CAs: the first accepts every challenge, as few names resolve here. The second, at 14100, validates on port 80.
CA = """
cd /srv
openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem \\
    -subj /CN=localhost -addext subjectAltName=DNS:localhost
for number in 0 1; do
    cat >pebble$number.json <<END
{"pebble": {"listenAddress": "127.0.0.1:14${number}00", "managementListenAddress": "127.0.0.1:15${number}00",
            "httpPort": 80, "certificate": "/srv/ca.pem", "privateKey": "/srv/ca.key"}}
END
    systemd-run --quiet --setenv=PEBBLE_VA_ALWAYS_VALID=$((1 - number)) --setenv=PEBBLE_VA_NOSLEEP=1 \\
        pebble -config /srv/pebble$number.json
    until openssl s_client -connect 127.0.0.1:14${number}00 </dev/null >/dev/null 2>&1; do sleep 0.2; done
done
"""
# Replacements for the CAs that the manual names.
_CA_REPLACEMENTS = {
    "--ca=letsencrypt-staging": "--ca=https://localhost:14000/dir --ca-bundle=/srv/ca.pem",
}
# Answers to the prompts of `init`: the contact address, then the defaults.
INIT_ANSWERS = ("me@example.test", "", "", "", "", "")
_MAX_TYPED_COMMANDS = 4  # from an empty host to a working HTTPS site
_PAGE = "docs/getting-started/lets-encrypt-nginx.md"
_VISIT = (
    "curl -fsk https://127.0.0.1:{ca}/roots/0 >/srv/ca-root && curl -fsS --cacert /srv/ca-root https://www.example.com/"
)

# Holds the dpkg lock, as a new system does while it installs updates.
_HOLD_DPKG_LOCK_SCRIPT = """
import fcntl, time
with open("/var/lib/dpkg/lock-frontend", "w") as file:
    fcntl.lockf(file, fcntl.LOCK_EX)
    time.sleep(9)
"""

# Simulates a user of the web UI: logs in, gets the install command, requests a certificate, waits and renews.
_WEB_UI_SCRIPT = r"""
import html, http.cookiejar, re, ssl, sys, time, urllib.error, urllib.parse, urllib.request
key, step, certificate = sys.argv[1], sys.argv[2], "me/public/www.example.com"
cookies = urllib.request.HTTPCookieProcessor(http.cookiejar.CookieJar())
itself = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
browser = urllib.request.build_opener(cookies, itself)
def read(page, form=None):
    markup = browser.open("https://127.0.0.1:8989/ui/" + page, form).read().decode()
    return html.unescape(markup.replace("<wbr>", ""))
def send(page, *, form="", **fields):
    token = re.search("name=.form_token. value=.([^ >]+).[ >]", read(form or page))[1]
    return read(page, urllib.parse.urlencode({"form_token": token, **fields}).encode())
def wait(page, text):
    for _ in range(600):
        if text in read(page):
            return
        time.sleep(0.2)
    sys.exit(f"{page} does not show: {text}\n{read(page)}")
send("login", secret=key)
names = {"owner": "me", "issuer": "public", "domain": "www.example.com"}
if step == "line":
    wait("issuers", "name=public")
    page = send("host-migrate", owner="me", issuer="public", names="www.example.com")
    print(re.search("<pre[^>]*>(curl .*?)</pre>", page)[1])
elif step == "wildcard":
    send("certificate-request", **names | {"issuer": "dns", "domain": "*.example.com"})
    wait("certificates", "*.example.com")
elif step == "production":
    issuer = {"edited": "public", "ca": "other", "contact": "me@example.test", "challenge": "http:builtin"}
    issuer |= {"ca_dir_url": "https://localhost:14100/dir", "ca_bundle": open("/srv/ca.pem").read()}
    try:
        send("issuer-edit", form="issuer-edit?edited=public", **issuer)
    except urllib.error.HTTPError as confirmation:  # the server can't tell that the first CA is a staging CA
        digest = re.search("name=.confirmed_impact. value=.([0-9a-f]+)", confirmation.read().decode())[1]
        send("issuer-edit", form="issuer-edit?edited=public", confirmed_impact=digest, **issuer)
    wait("issuer-edit?edited=public", issuer["ca_dir_url"])
elif step == "renew":
    details = "certificate?" + urllib.parse.urlencode(names)
    send("certificate-renew", form=details, **names)
else:
    wait("host-add?certificate=" + certificate, "installed \u00b7 serving")
"""

# Runs like a container: any user, and only two volumes and /tmp are writable. $0 is the image's root, $1 a script.
_CONTAINER = """
mount --bind "$0" "$0"
mount -o remount,ro,bind "$0"
cd "$0"
for folder in dev tmp etc/acme-manager var/lib/acme-manager; do mount -t tmpfs -o mode=1777 tmpfs $folder; done
mount -t proc proc proc
mknod -m 666 dev/null c 1 3
mknod -m 666 dev/urandom c 1 9
ip link set lo up
cp "$1" tmp/start.py
inside="env -i PATH=/usr/bin /usr/sbin/chroot --userspec=12345:0 ."
$inside /usr/lib/acme-manager-server/bin/python3 -I /tmp/start.py dns
server="$inside /usr/bin/acme-manager-server"
config=--config-path=/etc/acme-manager/config.yml
$server --version
$inside /usr/bin/acme-manager --help >/dev/null
$server init $config --contact=me@example.test --ca=https://localhost/dir --issuer=test --check=false </dev/null
$server $config &
for _ in $(seq 180); do $server --health && break; sleep 1; done
kill $!
wait $!
"""


def main() -> None:
    """Check one suite, or all."""
    parser = argparse.ArgumentParser(prog="scripts/release --check", description=__doc__)
    parser.add_argument("suite", nargs="*", default=SUITES, help=f"{' or '.join(SUITES)}; default: both")
    suites = parser.parse_args().suite
    subprocess.run([VENV_BIN_DIR / "hadolint", ROOT / "config/containers/Containerfile"], check=True)
    with TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        roots = [Path(folder, suite, "root") for suite in suites]
        bootstraps = [pool.submit(bootstrap_debian, suite, root) for suite, root in zip(suites, roots, strict=True)]
        try:
            print_build_step("run the image")
            check_image(Path(folder))
            print_build_step("install the wheel")
            check_wheel(Path(folder, "venv"))
            for root, ready in zip(roots, bootstraps, strict=True):
                print_build_step(f"make a fresh {root.parent.name}")
                ready.result()
                check_package_lifecycle(root)
            print_build_step("lose nodes, and restore a backup")
            check_restore.check_disaster_recovery(Path(folder), DIST)
            print_build_step("build the packages for this machine alone")
            check_local_build()
        except Failed as error:
            sys.exit(f"failed: {error}")
    print_build_step("all is well")


def bootstrap_debian(suite: str, root: Path) -> None:
    """Make a fresh Debian."""
    root.parent.mkdir()
    command = ["mmdebstrap", "--quiet", "--variant=minbase", "--format=directory"]
    command.append(f"--include={INCLUDED},{check_programs.INCLUDED}")
    subprocess.run([*command, suite, root], check=True)


def check_image(folder: Path) -> None:
    """Run the image with OpenBao. Raises Failed."""
    (archive,) = DIST.glob("acme-manager-with-openbao_*.oci.tar")
    images.extract_image(archive, folder)
    root = folder / "root"
    root.mkdir()
    for layer in images.list_layer_paths(folder):
        subprocess.run(["tar", "--extract", "--gzip", f"--file={layer}", f"--directory={root}"], check=True)
    if shells := [name for name in ("sh", "bash", "dash", "apt", "dpkg") if (root / "usr/bin" / name).exists()]:
        raise Failed(f"the image has {shells}")
    command = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "bash", "-ec", _CONTAINER]
    command += [root, check_programs.START]
    run = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    if run.returncode or "\nhealthy: " not in run.stdout or "revision: unknown" in run.stdout:
        raise Failed(f"the image does not run: exit code {run.returncode}\n{run.stdout}{run.stderr}")


def check_wheel(venv: Path) -> None:
    """Install the wheel with the libraries of a lock file, and start its programs."""
    install = [VENV_BIN_DIR / "uv", "pip", "install", "--quiet", "--no-config", "--no-deps", f"--python={venv}"]
    subprocess.run([VENV_BIN_DIR / "uv", "venv", "--quiet", "--no-config", venv], check=True)
    subprocess.run([*install, "--require-hashes", f"--requirements={ROOT / 'config/locks/lego.lock'}"], check=True)
    subprocess.run([*install, *DIST.glob("*.whl")], check=True)
    for kind in ("dns", "destinations"):
        subprocess.run([venv / "bin/python", "-I", check_programs.START, kind], check=True, stdout=subprocess.DEVNULL)


def check_local_build() -> None:
    """Check that `scripts/release --local` builds the packages that were tested. Raises Failed."""
    subprocess.run([ROOT / "scripts/release", "--local"], check=True)
    packages = {path.name.partition("_")[0].removeprefix("acme-manager-"): path for path in LOCAL_DIST.iterdir()}
    if set(packages) != {"server", "openbao", "lego", "client-packages"}:
        raise Failed(f"--local builds the wrong packages: {sorted(packages)}")
    del packages["client-packages"]  # a release can have the agent for more architectures
    if not go_sbom.is_built_from_wheel(DIST, OPENBAO, images.get_native_architecture()):
        del packages["openbao"]  # the release was built with --openbao
    for package in packages.values():
        if debian.compute_content_digest(package) != debian.compute_content_digest(DIST / package.name):
            raise Failed(f"{package.name} from --local differs from the release's package")
    shutil.rmtree(LOCAL_DIST)  # not part of the release


def check_package_lifecycle(root: Path) -> None:
    """Install, configure, upgrade, remove and purge. Raises Failed."""
    shutil.copytree(DIST, root / "srv/release")
    (root / "etc/apt/sources.list.d/acme-manager.list").write_text("deb [trusted=yes] file:/srv/release ./\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost www.example.com\n::1 www.example.com\n")
    (root / "etc/resolv.conf").write_text("nameserver 127.0.0.1\n")
    install, init = read_tutorial_commands()
    with boot_container(root, check_glibc.MOUNT_OPTION) as system:
        print_build_step("install")
        if init.partition(" -")[0] not in system.type(install, ""):
            raise Failed("a new installation does not say what comes next")
        check_fresh_installation(system, "acme-manager-server", "acme-manager")
        print_build_step("configure")
        key = check_initial_setup(system, init)
        print_build_step("run the agent on the oldest glibc")
        check_glibc.check_agent_on_oldest_glibc(system)
        print_build_step("use the programs that ship with it")
        check_programs.check_shipped_plugins(system, f"python3 -c {shlex.quote(_WEB_UI_SCRIPT)} {key}")
        print_build_step("upgrade")
        system.run("apt-get update -o Dir::Etc::sourcelist=sources.list.d/acme-manager.list -o Dir::Etc::sourceparts=-")
        check_upgrade(system)
        print_build_step("remove and purge")
        check_removal(system)


def read_tutorial_commands() -> Sequence[str]:
    """Return the tutorial's commands: install, and set up."""
    text = "".join(block.text for block in blocks(_PAGE) if (block.language, block.run) == ("bash", "tested"))
    for documented, replacement in {"_amd64": f"_{images.get_native_architecture()}", **_CA_REPLACEMENTS}.items():
        text = text.replace(documented, replacement)
    return text.splitlines()


def check_fresh_installation(system: DebianContainer, program: str, unit: str) -> None:
    """Check that all files are installed, and that nothing runs or fails before there is a configuration."""
    system.expect(f"{program} --version", f"{program}, version ", "revision: ")
    system.run(f"{program} --version | grep 'revision: unknown'", fails=True)
    system.expect(f"{program} --help", "--log.level")
    system.run(f"test -s /usr/share/man/man1/{program}.1.gz")
    system.expect(
        f"systemctl show --property=UnitFileState,ConditionResult,ActiveState {unit}", "=enabled", "=inactive"
    )
    system.run('test -z "$(systemctl --failed --no-legend)"')
    system.expect("stat --format='%U:%G %a' /etc/acme-manager", "root:acme-manager 2750")
    system.expect(f"cat /etc/default/{unit}", "FLAGS=")
    system.run("acme-manager-server --dns.list | grep 'requires '", fails=True)
    system.run(f"systemd-analyze verify {unit}.service acme-manager-backup.timer")


def check_initial_setup(system: DebianContainer, init: str) -> str:
    """Follow the tutorial from `init` to a working HTTPS site, and return the API key.

    Also checks that an invalid configuration fails the start with a reason.
    """
    system.run("echo 'common: {api_key_hash: 1}' >/etc/acme-manager/config.yml")
    system.run("systemctl start acme-manager", fails=True)
    system.expect("systemctl status acme-manager || true", "status=78", "invalid configuration")
    system.run("rm /etc/acme-manager/config.yml; systemctl reset-failed")

    system.run(CA)
    (site,) = (block.text for block in blocks(_PAGE) if block.language == "nginx")
    (system.root / "etc/nginx/conf.d/www.example.com.conf").write_text(site)
    system.run("systemctl reload nginx")
    output = system.type(init, *INIT_ANSWERS)
    key = re.search(r"(?m)^ +(\S{43})$", output)
    if key is None or "The server is running." not in output:
        raise Failed(f"init does not end with a running server and its API key:\n{output}")
    system.expect("acme-manager-server --health", "healthy")
    line = system.run(f"python3 -c {shlex.quote(_WEB_UI_SCRIPT)} {key[1]} line").strip()
    system.run(f"systemd-run --quiet python3 -c {shlex.quote(_HOLD_DPKG_LOCK_SCRIPT)}")
    system.type(line.replace("sudo ", ""), "")  # Enter accepts automatic HTTPS for further sites
    system.run("test -s /etc/acme-manager/automatic-sync.json")
    system.expect(_VISIT.format(ca=15000), "Welcome to nginx")
    system.run(f"python3 -c {shlex.quote(_WEB_UI_SCRIPT)} {key[1]} wait")
    system.run(f"python3 -c {shlex.quote(_WEB_UI_SCRIPT)} {key[1]} production")
    if len(system.typed) > _MAX_TYPED_COMMANDS:
        raise Failed(f"that are too many commands: {system.typed}")
    system.run(f"python3 -c {shlex.quote(_WEB_UI_SCRIPT)} {key[1]} renew")
    system.run(f"for _ in $(seq 900); do {_VISIT.format(ca=15100)} && exit; sleep 0.2; done; exit 1")
    system.expect("acme-manager-client status", "www.example.com")  # commands find the files of their package
    system.run("acme-manager-server storage status")
    check_admin_cli(system, key[1])
    system.expect("acme-manager certificate list", "www.example.com")
    system.expect("acme-manager host list", "ok")
    for unit, file in (("acme-manager", "config.yml"), ("acme-manager-client", "client-config.yml")):
        system.run(f"sed -i '1i nonsense: [' /etc/acme-manager/{file}; systemctl reload {unit}", fails=True)
        system.run(f"sed -i 1d /etc/acme-manager/{file}; systemctl reload {unit}")
    system.run("systemctl is-active acme-manager acme-manager-client")
    return key[1]


def check_admin_cli(system: DebianContainer, api_key: str) -> None:
    """Log in to the self-signed server with the pin that `acme-manager login` shows."""
    login = "acme-manager login https://localhost:8989"
    pin = re.search(r"sha256//\S+", system.run(f"{login} </dev/null 2>&1 || true"))
    if pin is None:
        raise Failed("acme-manager login does not show the server's pin")
    system.expect(f"echo {api_key} | {login} --pinned-key {pin[0]}", "as administrator")
    system.run(
        "test -s /usr/share/man/man1/acme-manager.1.gz -a -s /usr/share/bash-completion/completions/acme-manager"
    )


def check_upgrade(system: DebianContainer) -> None:
    """Check that an upgrade restarts the server, and preserves edited files and disabled or stopped units."""
    system.run("echo '# mine' >>/etc/default/acme-manager; systemctl disable acme-manager-client")
    check_single_restart(
        system,
        "apt-get install -y --reinstall acme-manager-server acme-manager-openbao acme-manager-lego acme-manager-client",
    )
    system.expect("acme-manager-server --health", "healthy")
    system.expect("cat /etc/default/acme-manager", "# mine")
    system.expect("systemctl is-enabled acme-manager-client || true", "disabled")
    system.run("systemctl enable acme-manager-client; systemctl stop acme-manager-client")
    system.run("apt-get install -y --reinstall acme-manager-client")
    system.expect("systemctl is-active acme-manager-client || true", "inactive")
    # Programs write these files, so dpkg would prompt about them if a release shipped new versions.
    system.run("test -z \"$(dpkg-query --show --showformat='${Conffiles}' 'acme-manager-*')\"")


def check_single_restart(system: DebianContainer, upgrade: str) -> None:
    """Run a command that restarts the server. Raises Failed if that happens twice, as each time interrupts a node."""
    stops = "journalctl --unit=acme-manager --output=cat | grep -c ^Stopped || true"
    before = int(system.run(stops))
    system.run(upgrade)
    if (times := int(system.run(stops)) - before) != 1:
        raise Failed(f"the server was restarted {times} times by: {upgrade}")


def check_removal(system: DebianContainer) -> None:
    """Check that removing and purging delete everything except certificates, keys and the configuration."""
    system.run("systemctl enable --now acme-manager-backup.timer; apt-get remove -y 'acme-manager-*'")
    system.run('test -z "$(systemctl --failed --no-legend)"')
    system.run("systemctl is-active acme-manager", fails=True)
    system.run("test -e /etc/default/acme-manager")
    system.expect(
        "apt-get purge -y 'acme-manager-*'", "not removed, because the directory is not empty: /var/lib/acme-manager"
    )
    expected_paths = [
        "/etc/acme-manager",
        "/etc/nginx/acme-manager",  # the challenge route, which belongs to nginx's configuration
        "/var/lib/acme-manager",
        "/var/lib/acme-manager-client",
    ]
    remaining_paths = system.run(
        "find /etc /usr /var/lib -name '*acme*manager*' -prune -not -path '*/apt/*' | sort"
    ).split()
    if remaining_paths != expected_paths:
        raise Failed(f"left behind: {remaining_paths}")
    system.run("test -e /var/lib/acme-manager/storage/data")
    system.run("openssl pkey -noout -in /var/lib/acme-manager-client/certificates/public/www.example.com.key")


if __name__ == "__main__":
    main()
