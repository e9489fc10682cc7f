"""A mock of the Route 53 API, with one empty zone. It records the changes that it receives."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread

from scripts.packages.lab.processes import HOST_ADDRESS

_PORT = 8053
VARIABLES = {
    "LEGO_PROVIDER": "route53",
    "AWS_ENDPOINT_URL": f"http://{HOST_ADDRESS}:{_PORT}",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ACCESS_KEY_ID": "lab-key",
    "AWS_SECRET_ACCESS_KEY": "lab-secret",
    "AWS_REGION": "us-east-1",
    "AWS_HOSTED_ZONE_ID": "ZLAB",
}
"""The environment that points lego at the mock."""


@contextmanager
def serve_route53() -> Iterator[list[str]]:
    """Run the mock during the block, and yield the list to which it adds the XML of each change."""
    changes: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self._respond("ListResourceRecordSetsResponse", "<ResourceRecordSets/>")

        def do_POST(self) -> None:
            changes.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
            change = "<ChangeInfo><Id>/change/1</Id><Status>INSYNC</Status></ChangeInfo>"
            self._respond("ChangeResourceRecordSetsResponse", change)

        def _respond(self, element: str, content: str) -> None:
            self.send_response_only(200)
            self.end_headers()
            self.wfile.write(f"<{element}>{content}</{element}>".encode())

    with HTTPServer((HOST_ADDRESS, _PORT), Handler) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield changes
        finally:
            server.shutdown()
