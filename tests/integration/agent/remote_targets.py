"""Systems to which the install command delivers: a real SSH server, and mocks of devices and clouds."""

from __future__ import annotations

import hashlib
import json
import ssl
import subprocess
from base64 import b64decode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import attrs
import boto3
from cryptography.hazmat.primitives.serialization import Encoding, pkcs12
from moto.server import ThreadedMotoServer

from acme_manager.domain.certificates.keys import key_to_pem
from tests.integration.agent.destination_programs import build_preloaded_sdk_path, build_program_input
from tests.support.program import LOOPBACK, PATH, new_folder
from tests.support.servers.bmc import bmc
from tests.support.servers.clouds import azure_key_vault, google_certificate_manager

PASSWORD = "it's-$ecret-1"
WRONG_PASSWORD = "wrong-Password-2"
_HOOK = """synology_dsm_deploy() {
    curl --silent --fail -H "X-Password: $SYNO_PASSWORD" --data "$(cat "$2" "$5")" "https://$SYNO_HOSTNAME:$SYNO_PORT"
}
"""
_KUBECTL = """#!/bin/sh
grep -q wrong "$KUBECONFIG" && { echo Unauthorized >&2; exit 1; }
case "$*" in
    *--dry-run=server*) cat >/dev/null ;;
    *" apply "*) sed 's/"metadata": {/&"resourceVersion": "1", /' >"$0.json" ;;
    *) [ ! -e "$0.json" ] || cat "$0.json" ;;
esac
"""


@attrs.frozen
class RemoteTarget:
    """The flags for a system, flags that spoil its login, and a function that returns its certificate in PEM."""

    flags: Mapping[str, str]
    wrong_login: Mapping[str, str]
    read_certificate: Callable[[], str]
    get_repeat_flags: Callable[[], Mapping[str, str]] = dict  # for a second install command


def write_file(folder: Path, text: str) -> str:
    path = new_folder(folder, "input") / "file"
    path.write_text(text)
    return str(path)


def _write_variables(folder: Path, **variables: str) -> str:
    return write_file(folder, "".join(f"{name}={value}\n" for name, value in variables.items()))


def _fetch_certificate(port: int) -> str:
    return ssl.get_server_certificate((LOOPBACK, port), timeout=30)


@contextmanager
def _serve_https(file: Path, before_handshake: Callable[[], object] = dict) -> Iterator[int]:
    """Serve the current key and certificate in a file, and yield the port. A POST with the password replaces both."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            is_authorized = self.headers["X-Password"] == PASSWORD
            if is_authorized:
                file.write_bytes(body)
            self.send_response(204 if is_authorized else 401)
            self.end_headers()

    class Server(ThreadingHTTPServer):
        def get_request(self):
            connection, address = super().get_request()
            before_handshake()
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(file)
            return context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False), address

        def handle_error(self, *_arguments: object) -> None:
            """Ignore the clients that reject the certificate."""

    factory = build_program_input("factory.example.test")
    file.write_text(factory["key"] + factory["fullchain"])
    with Server((LOOPBACK, 0), Handler) as server:
        thread = Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()


def _build_ssh_flags(login: Mapping[str, str]) -> Mapping[str, str]:
    listing = subprocess.check_output(["ssh-keygen", "-l", "-f", login["SSH_KNOWN_HOSTS"]], text=True)
    return {
        "address": LOOPBACK,
        "port": login["SSH_PORT"],
        "user": login["SSH_HOST"].partition("@")[0],
        "ssh-key": login["SSH_IDENTITY"],
        "fingerprint": listing.split()[1],
    }


@contextmanager
def open_ssh_host(folder: Path, login: Mapping[str, str]) -> Iterator[RemoteTarget]:
    folder = new_folder(folder, "ssh")
    with _serve_https(folder / "loaded.pem") as port:
        flags = {
            "target": "ssh",
            **_build_ssh_flags(login),
            "certificate-path": f"{folder}/site.pem",
            "key-path": f"{folder}/site.key",
            "command": f"cd {folder} && cat site.key site.pem >loaded.pem",
            "check": f"{LOOPBACK}:{port}",
        }
        yield RemoteTarget(flags, {"user": "no-such-user"}, lambda: _fetch_certificate(port))


@contextmanager
def open_windows_host(folder: Path, login: Mapping[str, str]) -> Iterator[RemoteTarget]:
    """Serve the PFX file in a folder, as IIS does with its Central Certificate Store."""
    folder = new_folder(folder, "windows")

    @cache  # decryption is slow
    def convert_to_pem(pfx: bytes) -> str:
        key, leaf, chain = pkcs12.load_key_and_certificates(pfx, PASSWORD.encode())
        certificates = [certificate.public_bytes(Encoding.PEM).decode() for certificate in (leaf, *chain)]
        return "".join([key_to_pem(key), *certificates])

    def load_store() -> None:
        for file in folder.glob("*.pfx"):
            (folder / "loaded.pem").write_text(convert_to_pem(file.read_bytes()))

    with _serve_https(folder / "loaded.pem", load_store) as port:
        flags = {
            "target": "windows",
            **_build_ssh_flags(login),
            "pfx-path": f"{folder}/{{name}}.pfx",
            "pfx-password-file": write_file(folder, PASSWORD),
            "check": f"{LOOPBACK}:{port}",
        }
        yield RemoteTarget(flags, {"user": "no-such-user"}, lambda: _fetch_certificate(port))


def _describe_device(folder: Path, target: str, port: int, **variables: str) -> RemoteTarget:
    def read_fingerprint() -> Mapping[str, str]:
        return {"fingerprint": hashlib.sha256(ssl.PEM_cert_to_DER_cert(_fetch_certificate(port))).hexdigest()}

    flags = {
        "target": target,
        "address": LOOPBACK,
        "port": str(port),
        "user": "admin",
        "password-file": write_file(folder, PASSWORD),
        "variables": _write_variables(folder, **variables),
        **read_fingerprint(),
    }
    wrong_login = {"password-file": write_file(folder, WRONG_PASSWORD)}
    return RemoteTarget(flags, wrong_login, lambda: _fetch_certificate(port), read_fingerprint)


@contextmanager
def open_acmesh_device(folder: Path) -> Iterator[RemoteTarget]:
    """The hook is a substitute, so this mock says nothing about Synology's API."""
    home = new_folder(folder, "acmesh")
    (home / "deploy").mkdir()
    (home / "acme.sh").touch()
    (home / "deploy/synology_dsm.sh").write_text(_HOOK)
    with _serve_https(home / "loaded.pem") as port:
        yield _describe_device(folder, "synology", port, ACMESH_HOME=str(home))


@contextmanager
def open_bmc(folder: Path) -> Iterator[RemoteTarget]:
    """The second install command adds a check, which sees the certificate without its chain."""
    with bmc(folder, PASSWORD) as board:
        port = int(board.at.rpartition(":")[2])
        target = _describe_device(folder, "redfish", port, PATH=build_preloaded_sdk_path(folder, "redfish"))
        check = {"check": f"{LOOPBACK}:{port}"}
        yield attrs.evolve(target, get_repeat_flags=lambda: {**target.get_repeat_flags(), **check})
        assert not any(PASSWORD.encode() in line for line in board.command_lines)


@contextmanager
def open_kubernetes(folder: Path) -> Iterator[RemoteTarget]:
    kubectl = new_folder(folder, "kubernetes") / "kubectl"
    kubectl.write_text(_KUBECTL)
    kubectl.chmod(0o755)
    flags = {
        "target": "kubernetes",
        "kubeconfig": write_file(folder, "right"),
        "secret-name": "www",
        "variables": _write_variables(folder, PATH=f"{kubectl.parent}:{PATH}"),
    }

    def read_certificate() -> str:
        return b64decode(json.loads(kubectl.with_suffix(".json").read_text())["data"]["tls.crt"]).decode()

    yield RemoteTarget(flags, {"kubeconfig": write_file(folder, "wrong")}, read_certificate)


@contextmanager
def open_aws(folder: Path) -> Iterator[RemoteTarget]:
    """moto accepts every login. It also forgets tags at a reimport, so the second command names the ARN."""
    server = ThreadedMotoServer(LOOPBACK, 0, verbose=False)
    server.start()
    url = "http://{}:{}".format(*server.get_host_and_port())
    region = "eu-north-1"  # moto's state is shared with the other tests of this process
    client = boto3.client("acm", region, endpoint_url=url, aws_access_key_id="id", aws_secret_access_key=PASSWORD)

    def get_arn() -> str:
        listing = client.list_certificates(Includes={"keyTypes": ["EC_prime256v1", "RSA_2048"]})
        (certificate,) = listing["CertificateSummaryList"]
        return certificate["CertificateArn"]

    path = build_preloaded_sdk_path(folder, "aws-acm")
    flags = {
        "target": "aws-acm",
        "name": "aws",
        "region": region,
        "access-key-id": "id",
        "secret-key-file": write_file(folder, PASSWORD),
        "variables": _write_variables(folder, PATH=path, AWS_ENDPOINT_URL=url, AWS_EC2_METADATA_DISABLED="true"),
    }
    try:
        yield RemoteTarget(
            flags,
            {},
            lambda: client.get_certificate(CertificateArn=get_arn())["Certificate"],
            lambda: {"arn": get_arn()},
        )
    finally:
        client.close()
        server.stop()


@contextmanager
def open_azure(folder: Path) -> Iterator[RemoteTarget]:
    with azure_key_vault(folder) as cloud:
        env = dict(cloud.env)
        flags = {
            "target": "azure-key-vault",
            "url": env.pop("AZURE_VAULT_URL"),
            "certificate-name": env.pop("AZURE_CERTIFICATE_NAME"),
            "tenant-id": env.pop("AZURE_TENANT_ID"),
            "client-id": env.pop("AZURE_CLIENT_ID"),
            "client-secret-file": write_file(folder, env.pop("AZURE_CLIENT_SECRET")),
            "variables": _write_variables(folder, PATH=build_preloaded_sdk_path(folder, "azure-key-vault"), **env),
        }
        wrong_login = {"client-secret-file": write_file(folder, WRONG_PASSWORD)}
        yield RemoteTarget(flags, wrong_login, lambda: cloud.versions["www"][-1])


@contextmanager
def open_google(folder: Path) -> Iterator[RemoteTarget]:
    with google_certificate_manager(folder) as cloud:
        env = dict(cloud.env)
        env["PATH"] = build_preloaded_sdk_path(folder, "google-certificate-manager")
        flags = {
            "target": "google-certificate-manager",
            "project": env.pop("GOOGLE_CLOUD_PROJECT"),
            "certificate-name": env.pop("GOOGLE_CERTIFICATE_NAME"),
            "service-account": env.pop("GOOGLE_APPLICATION_CREDENTIALS"),
            "variables": _write_variables(folder, **env),
        }
        yield RemoteTarget(flags, {"project": "other"}, lambda: cloud.versions["www"][-1])
