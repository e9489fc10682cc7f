"""A mock of the Kubernetes APIs that the server and Vault use: a StatefulSet, its ConfigMap, and TokenReview."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import attrs

from tests.support.tls import authority, server_context

NAMESPACE = "certs"
STATEFUL_SET = "pod"
SERVICE = f"ring.{NAMESPACE}.svc.cluster.test"
SERVICE_ACCOUNT = "acme-manager"
SERVICE_ACCOUNT_UID = "9f0e6b0c-5d1a-4c57-8a53-0d6f6f3f7c11"


@attrs.define(kw_only=True)
class KubernetesApi:
    """The state of the mock. `service_account_path` has the files that a pod gets. Only `valid_token` is accepted."""

    service_account_path: Path
    port: int = 0
    valid_token: str = ""
    spec: dict[str, Any] = attrs.field(factory=lambda: {"replicas": 3, "serviceName": "ring"})
    config_map: dict[str, str] = attrs.field(factory=dict)
    config_map_methods: tuple[str, ...] = ("GET", "PATCH")  # that the Role allows
    is_down: bool = False

    @property
    def environment(self) -> Mapping[str, str]:
        """The variables with which a pod finds the API server."""
        return {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self.port)}

    def rotate_token(self, token: str) -> None:
        """Replace the service account's token, as the kubelet does, and invalidate the previous token."""
        self.valid_token = token
        (self.service_account_path / "token").write_text(token)

    def answer(self, method: str, path: str, authorization: str, patch: Any = None) -> tuple[int, Any]:
        """Return the status and body for a request about the StatefulSet or its ConfigMap."""
        if self.is_down:
            return 503, {"kind": "Status"}
        if authorization != f"Bearer {self.valid_token}":
            return 401, {"kind": "Status"}
        if path == f"/api/v1/namespaces/{NAMESPACE}/configmaps/{STATEFUL_SET}-storage":
            if method not in self.config_map_methods:
                return 403, {"kind": "Status"}
            self.config_map.update(patch["data"] if patch else {})
            return 200, {"kind": "ConfigMap", "data": self.config_map}
        if path != f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{STATEFUL_SET}":
            return 404, {"kind": "Status"}
        return 200, {"kind": "StatefulSet", "spec": self.spec}

    def review_token(self, review: dict[str, Any]) -> tuple[int, Any]:
        """Return the status and body for a TokenReview."""
        status: dict[str, Any] = {"authenticated": False, "error": "the token has been invalidated"}
        if review["spec"]["token"] == self.valid_token:
            user = {"username": f"system:serviceaccount:{NAMESPACE}:{SERVICE_ACCOUNT}", "uid": SERVICE_ACCOUNT_UID}
            status = {"authenticated": True, "user": user, "audiences": review["spec"].get("audiences")}
        return 201, {"kind": "TokenReview", "apiVersion": "authentication.k8s.io/v1", "status": status}


@contextmanager
def kubernetes_api(folder: Path) -> Iterator[KubernetesApi]:
    """Serve the mock over TLS on a loopback port."""
    api = KubernetesApi(service_account_path=folder / "serviceaccount")
    api.service_account_path.mkdir()
    authority().cert_pem.write_to_path(api.service_account_path / "ca.crt")
    api.rotate_token("first-token")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._respond(*api.answer("GET", self.path, self.headers.get("Authorization", "")))

        def do_PATCH(self) -> None:
            patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.headers["Content-Type"] != "application/merge-patch+json":
                self._respond(415, {"kind": "Status"})
                return
            self._respond(*api.answer("PATCH", self.path, self.headers.get("Authorization", ""), patch))

        def do_POST(self) -> None:
            self._respond(*api.review_token(json.loads(self.rfile.read(int(self.headers["Content-Length"])))))

        def _respond(self, status: int, document: Any) -> None:
            body = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = server_context().wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        api.port = server.server_address[1]
        thread = Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield api
        finally:
            server.shutdown()
            thread.join()
