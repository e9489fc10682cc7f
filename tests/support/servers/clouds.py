"""Mocks of Azure Key Vault and Google Certificate Manager, for the vendors' SDKs.

The mocks show that the SDKs accept our calls. They don't show what the real services accept. Each mock also has a
proxy for all other hosts, which forwards nothing and fails the test, so that no SDK reaches a metadata address.
"""

from __future__ import annotations

import base64
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key, pkcs12
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import RSAKey

from tests.support.program import LOOPBACK, new_folder
from tests.support.tls import authority

_AZURE_SECRET = "client-Secret-1"
_AZURE_TOKEN = "access-token"
_PKCS12_POLICY = {"secret_props": {"contentType": "application/x-pkcs12"}}
_Response = tuple[int, dict[str, Any]]


@attrs.define
class Cloud:
    """The state of a mock. `env` has all variables of a destination that delivers the certificate `www`."""

    url: str = ""
    env: dict[str, str] = attrs.field(factory=dict)
    versions: dict[str, list[str]] = attrs.field(factory=dict)  # full chains in PEM, by name
    resources: dict[str, dict[str, Any]] = attrs.field(factory=dict)  # as the API returns them, by name
    write_error: _Response | None = None  # the response to each change
    operation: Callable[[], dict[str, Any]] = dict  # finishes Google's running operation


@attrs.frozen
class _Request:
    method: str
    path: str
    query: dict[str, str]
    token: str
    body: str


@contextmanager
def _serve(respond: Callable[[_Request], _Response], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            url = urlsplit(self.path)
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            token = self.headers.get("Authorization", "").removeprefix("Bearer ")
            path = url.path.rstrip("/") if tls else self.path
            status, document = respond(_Request(self.command, path, dict(parse_qsl(url.query)), token, body))
            content = json.dumps(document).encode()
            self.send_response(status)
            if status == 401:  # Azure's SDK requires the resource to be a parent domain of the vault
                host = self.headers["Host"]
                challenge = f'authorization="https://{host}/tenant", resource="https://{host.partition(".")[2]}"'
                self.send_header("WWW-Authenticate", f"Bearer {challenge}")
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_POST = do_PATCH = do_CONNECT = do_GET  # noqa: N815

        def log_message(self, *_arguments: object) -> None:
            pass

    with ThreadingHTTPServer((LOOPBACK, 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield f"{'https' if tls else 'http'}://{LOOPBACK}:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


@contextmanager
def _run_cloud(folder: Path, respond: Callable[[Cloud, _Request], _Response]) -> Iterator[Cloud]:
    cloud = Cloud()
    other_hosts = []

    def refuse(request: _Request) -> _Response:
        other_hosts.append(request.path)
        return 403, {}

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority().issue_cert(LOOPBACK).configure_cert(tls)
    ca_file = new_folder(folder, "cloud") / "ca.pem"
    authority().cert_pem.write_to_path(ca_file)
    with _serve(partial(respond, cloud), tls) as cloud.url, _serve(refuse) as proxy:
        cloud.env = {"HTTP_PROXY": proxy, "HTTPS_PROXY": proxy, "NO_PROXY": LOOPBACK}
        cloud.env["REQUESTS_CA_BUNDLE"] = str(ca_file)
        yield cloud
    assert other_hosts == [], other_hosts


def build_error(status: int, message: str, **fields: object) -> _Response:
    """Return an error response, which has the same structure in both clouds."""
    return status, {"error": {"code": status, "message": message, **fields}}


@contextmanager
def azure_key_vault(folder: Path) -> Iterator[Cloud]:
    """Run a vault, and the token endpoint of Microsoft Entra ID."""
    with _run_cloud(folder, _respond_as_azure) as cloud:
        cloud.env |= {
            "AZURE_VAULT_URL": cloud.url,
            "AZURE_CERTIFICATE_NAME": "www",
            "AZURE_AUTHORITY_HOST": cloud.url,
            "AZURE_TENANT_ID": "tenant",
            "AZURE_CLIENT_ID": "client",
            "AZURE_CLIENT_SECRET": _AZURE_SECRET,
        }
        yield cloud


def _respond_as_azure(cloud: Cloud, request: _Request) -> _Response:
    if request.path.endswith("/openid-configuration"):
        tenant = f"{cloud.url}/tenant"
        return 200, {"issuer": f"{tenant}/v2.0", "authorization_endpoint": tenant, "token_endpoint": f"{tenant}/token"}
    if request.path == "/tenant/token":
        if dict(parse_qsl(request.body)).get("client_secret") != _AZURE_SECRET:
            return 401, {"error": "invalid_client", "error_description": "AADSTS7000215: Invalid client secret."}
        return 200, {"access_token": _AZURE_TOKEN, "token_type": "Bearer", "expires_in": 3600}
    if request.token != _AZURE_TOKEN:
        return build_error(401, "Request is missing a Bearer token.", code="Unauthorized")
    name = request.path.split("/")[2]
    if request.method == "POST":
        return cloud.write_error or _import_into_vault(cloud, name, json.loads(request.body))
    if name not in cloud.resources:
        return build_error(404, "The certificate was not found.", code="CertificateNotFound")
    return 200, cloud.resources[name]


def _import_into_vault(cloud: Cloud, name: str, body: dict[str, Any]) -> _Response:
    policy = body.get("policy") or cloud.resources.get(name, {}).get("policy", _PKCS12_POLICY)
    if policy["secret_props"] != _PKCS12_POLICY["secret_props"]:
        return build_error(400, "The PEM content is in an unexpected format.", code="BadParameter")
    key, leaf, chain = pkcs12.load_key_and_certificates(base64.b64decode(body["value"]), body["pwd"].encode())
    assert key.public_key() == leaf.public_key()
    versions = cloud.versions.setdefault(name, [])
    versions.append("".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in (leaf, *chain)))
    cloud.resources[name] = {
        "id": f"{cloud.url}/certificates/{name}/{len(versions)}",
        "cer": base64.b64encode(leaf.public_bytes(Encoding.DER)).decode(),
        "attributes": body["attributes"],
        "policy": policy,
        "tags": body.get("tags"),
    }
    return 200, cloud.resources[name]


@cache
def _get_service_account_key() -> RSAKey:
    return RSAKey.generate_key(2048)


@contextmanager
def google_certificate_manager(folder: Path) -> Iterator[Cloud]:
    """Run Certificate Manager for the project `shop`, which accepts the signed tokens of one service account."""
    with _run_cloud(folder, _respond_as_google) as cloud:
        account = {
            "type": "service_account",
            "client_email": "agent@shop.example.test",
            "private_key": _get_service_account_key().as_pem(private=True).decode(),
            "token_uri": f"{cloud.url}/token",
        }
        key_file = new_folder(folder, "google") / "key.json"
        key_file.write_text(json.dumps(account))
        cloud.env |= {
            "GOOGLE_CLOUD_PROJECT": "shop",
            "GOOGLE_CERTIFICATE_NAME": "www",
            "GOOGLE_APPLICATION_CREDENTIALS": str(key_file),
            "GOOGLE_API_ENDPOINT": cloud.url,
            "NO_GCE_CHECK": "true",
        }
        yield cloud


def _respond_as_google(cloud: Cloud, request: _Request) -> _Response:
    try:
        jwt.decode(request.token, _get_service_account_key())
    except (JoseError, ValueError):
        return build_error(401, "Request had invalid authentication credentials.")
    if not request.path.startswith("/v1/projects/shop/"):
        return build_error(403, "Permission denied on resource project.")
    operation = {"name": "projects/shop/locations/global/operations/1"}
    if "/operations/" in request.path:
        return 200, {**operation, "done": True, **cloud.operation()}
    name = request.query.get("certificateId") or request.path.rpartition("/")[2]
    if request.method == "POST" and name in cloud.resources:
        return build_error(409, "The certificate already exists.")
    if request.method != "POST" and name not in cloud.resources:
        return build_error(404, "The certificate was not found.")
    if request.method == "GET":
        return 200, cloud.resources[name]
    assert request.method == "POST" or request.query["updateMask"] == "selfManaged"
    cloud.operation = partial(_finish_google_operation, cloud, name, json.loads(request.body))
    return cloud.write_error or (200, operation)


def _finish_google_operation(cloud: Cloud, name: str, body: dict[str, Any]) -> dict[str, Any]:
    content = body.pop("selfManaged")
    fullchain = content["pemCertificate"]
    key = load_pem_private_key(content["pemPrivateKey"].encode(), None)
    if key.public_key() != x509.load_pem_x509_certificate(fullchain.encode()).public_key():
        return {"error": {"code": 3, "message": "The key does not match the certificate."}}
    cloud.versions.setdefault(name, []).append(fullchain)
    cloud.resources.setdefault(name, body)["pemCertificate"] = fullchain
    return {"response": {"@type": "type.googleapis.com/google.cloud.certificatemanager.v1.Certificate"}}
