"""A fake BMC with Redfish's certificate service (DSP0266, DSP2046) that generates its own keys.

Each action takes a while. After a certificate change, the BMC drops the connection at logout, as if it had restarted.
"""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from tests.support.program import LOOPBACK, new_folder
from tests.support.tls import server_files

_SERVICE = "/redfish/v1/CertificateService"
_HTTPS = "/redfish/v1/Managers/BMC/NetworkProtocol/HTTPS/Certificates"
_SESSIONS = "/redfish/v1/SessionService/Sessions"
_MONITOR = "/redfish/v1/TaskService/TaskMonitors/1"
_ACTIONS = {
    f"#CertificateService.{name}": {"target": f"{_SERVICE}/Actions/CertificateService.{name}"}
    for name in ("GenerateCSR", "ReplaceCertificate")
}
_DOCUMENTS: Mapping[str, Mapping[str, Any]] = {
    "/redfish/v1": {"CertificateService": {"@odata.id": _SERVICE}, "Links": {"Sessions": {"@odata.id": _SESSIONS}}},
    _SERVICE: {"CertificateLocations": {"@odata.id": f"{_SERVICE}/CertificateLocations"}, "Actions": _ACTIONS},
    f"{_SERVICE}/CertificateLocations": {"Links": {"Certificates": [{"@odata.id": f"{_HTTPS}/1"}]}},
    f"{_HTTPS}/1": {"@odata.id": f"{_HTTPS}/1", "@odata.type": "#Certificate.v1_7_0.Certificate", "Id": "1"},
}


@attrs.define(eq=False)
class Board:
    """The state of a board: its password, its address, and the generated key that awaits a certificate."""

    password: str
    folder: Path
    context: ssl.SSLContext = attrs.field(factory=lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    at: str = ""
    made: str = ""
    done: tuple[int, Mapping[str, Any]] = (404, {})  # status and body of the last task
    replaced: int = 0
    command_lines: set[bytes] = attrs.field(factory=set, repr=False)  # of all processes that ran during a request

    def look_around(self) -> None:
        """Record the command lines of all processes, which every local user can read."""
        for file in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                self.command_lines.add(file.read_bytes())

    def generate(self, body: Mapping[str, Any]) -> Mapping[str, Any]:
        """Generate a key and a CSR for it."""
        key = ec.generate_private_key(ec.SECP256R1())
        name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, body["CommonName"])])
        others = x509.SubjectAlternativeName([x509.DNSName(alternative) for alternative in body["AlternativeNames"]])
        builder = x509.CertificateSigningRequestBuilder().subject_name(name).add_extension(others, critical=False)
        request = builder.sign(key, hashes.SHA256())
        self.made = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        return {"CSRString": request.public_bytes(Encoding.PEM).decode()}

    def replace(self, body: Mapping[str, Any]) -> Mapping[str, Any]:
        """Serve another certificate, with the key that precedes it or the generated key. Raises ssl.SSLError."""
        text, file = body["CertificateString"], self.folder / "served.pem"
        file.write_text(text if "PRIVATE KEY" in text else self.made + text)
        self.context.load_cert_chain(file)
        self.replaced += 1
        return {}


@contextmanager
def bmc(folder: Path, password: str) -> Iterator[Board]:
    """Start a board with its factory certificate."""
    board = Board(password, new_folder(folder, "bmc"))
    files = server_files(board.folder)
    board.context.load_cert_chain(files.chain, files.key)
    actions = {_ACTIONS["#CertificateService.GenerateCSR"]["target"]: board.generate}
    actions[_ACTIONS["#CertificateService.ReplaceCertificate"]["target"]] = board.replace

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

        def answer(self, status: int, document: Mapping[str, Any], **headers: str) -> None:
            body = json.dumps(document).encode()
            self.send_response(status)
            for name, value in {
                "Content-Type": "application/json",
                "Content-Length": str(len(body)),
                **headers,
            }.items():
                self.send_header(name.replace("_", "-"), value)
            self.end_headers()
            self.wfile.write(body)

        def do_GET(self) -> None:
            document = _DOCUMENTS.get(self.path.rstrip("/"))
            missing = 404, {"error": {"message": "there is no such resource"}}
            self.answer(*(board.done if self.path == _MONITOR else (200, document) if document else missing))

        def do_DELETE(self) -> None:
            self.close_connection = True
            self.wfile.write(b"" if board.replaced else b"HTTP/1.1 204 No Content\r\n\r\n")

        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            board.look_around()
            if self.path == _SESSIONS:
                if body["Password"] != board.password:
                    return self.answer(401, {"error": {"message": "wrong password"}})
                return self.answer(201, {}, X_Auth_Token="token", Location=f"{_SESSIONS}/1")
            try:
                board.done = 200, actions[self.path](body)
            except ssl.SSLError:
                board.done = 400, {"error": {"message": "the certificate does not match the key"}}
            return self.answer(202, {"TaskState": "Running"}, Location=_MONITOR, Retry_After="0")

    server = ThreadingHTTPServer((LOOPBACK, 0), Handler)
    server.socket = board.context.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    board.at = f"{LOOPBACK}:{server.server_port}"
    thread = Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield board
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
