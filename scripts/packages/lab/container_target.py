"""Runs the install command with `--target=container` for a real container, and renews the certificate."""

from __future__ import annotations

import re
import shutil
import ssl
import sys
from collections.abc import Callable
from pathlib import Path

from scripts.packages.lab.processes import expect_failure, make_lab_subfolder, require, run, wait_until

_NAME = "tls-service"
_PORT = 9443
_USER_ID = 4711
_FOLDER = Path("/etc/ssl/acme-manager", _NAME)


def check_container_target(engine: str, install_command: str, renew: Callable[[], object]) -> None:
    """Enroll the lab with this checkout's agent, and require that a container serves the renewal. Raises Failed."""
    agent = Path("/usr/bin/acme-manager-client")  # the lab catches all writes to /usr
    agent.unlink(missing_ok=True)
    agent.symlink_to(Path(sys.executable).with_name(agent.name))
    flags = f"--yes --engine={engine} --container={_NAME} --owner={_USER_ID} --check=127.0.0.1:{_PORT}"
    volume = ("--volume", f"{_FOLDER}:/certs:ro,z")
    expect_failure(" ".join(volume), "sh", "-c", f"{install_command.replace('sudo ', '')} {flags}")
    options = ("--detach", f"--name={_NAME}", f"--user={_USER_ID}", f"--publish={_PORT}:{_PORT}", "--stop-signal=KILL")
    files = ("-cert", "/certs/fullchain.pem", "-cert_chain", "/certs/fullchain.pem", "-key", "/certs/privkey.pem")
    program = ("/usr/bin/openssl", "s_server", "-www", "-accept", str(_PORT), *files)
    run(engine, "run", *options, *volume, _import_openssl_image(engine), *program)
    output = run(agent, "setup", "--retry", "--yes")
    require(f"{_PORT}: served" in output, f"the setup has not verified the container: {output}")
    first_certificate = _fetch_served_certificate()
    renew()

    def serves_renewal() -> bool:
        run(agent, "--client.once")
        return _fetch_served_certificate() != first_certificate

    wait_until(f"the container of {engine} serves the renewed certificate", serves_renewal)
    run(engine, "rm", "--force", _NAME)
    run(agent, "setup", "--undo", "--all", "--yes")
    shutil.rmtree(_FOLDER)
    shutil.rmtree("/var/lib/acme-manager-client")


def _import_openssl_image(engine: str) -> str:
    """Create an image with only this machine's OpenSSL, and return the image's name."""
    libraries = re.findall(r"/\S+", run("ldd", "/usr/bin/openssl"))
    archive = make_lab_subfolder("images") / "openssl.tar"
    run("tar", "--create", "--dereference", f"--file={archive}", "/usr/bin/openssl", *libraries)
    image = f"localhost/{_NAME}"
    run(engine, "import", archive, image)
    return image


def _fetch_served_certificate() -> str:
    return ssl.get_server_certificate(("127.0.0.1", _PORT), timeout=30)
