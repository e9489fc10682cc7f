"""A mock Kubernetes API server with one Secret, and the environment of a pod that uses the server."""

from __future__ import annotations

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.support.tls import authority, server_context

SECRET_PATH = "/api/v1/namespaces/web/secrets/www-tls"
WRITTEN_BY_AGENT = [{"manager": "acme-manager", "fieldsV1": {"f:data": {"f:tls.crt": {}}}}]


class SecretHandler(BaseHTTPRequestHandler):
    """Serves one Secret, `server.secret`, to the token "right"."""

    def do_GET(self):
        if self.is_authorized():
            self.respond(200 if self.server.secret else 404, self.server.secret or {"message": "not found"})

    def do_PATCH(self):
        secret = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.is_authorized():
            if "dryRun=All" not in self.path:
                self.server.applied = secret
                metadata = {**secret["metadata"], "resourceVersion": "2", "managedFields": WRITTEN_BY_AGENT}
                self.server.secret = {**secret, "metadata": metadata}
            self.respond(200, secret)

    def is_authorized(self):
        if self.headers["Authorization"] == "Bearer right" and self.path.partition("?")[0] == SECRET_PATH:
            return True
        self.respond(403, {"message": "secrets is forbidden"})
        return False

    def respond(self, status, document):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@contextmanager
def open_pod(folder):
    """Yield a mock API server, and the environment of a pod whose service account may write the Secret."""
    (folder / "token").write_text("right\n")
    (folder / "namespace").write_text("web")
    (folder / "ca.crt").write_bytes(authority().cert_pem.bytes())
    with HTTPServer(("127.0.0.1", 0), SecretHandler) as server:
        server.socket = server_context().wrap_socket(server.socket, server_side=True)
        server.secret = None
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        env = {
            "SECRET_NAME": "www-tls",
            "SERVICE_ACCOUNT_PATH": str(folder),
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(server.server_port),
        }
        try:
            yield server, env
        finally:
            server.shutdown()
            thread.join()
