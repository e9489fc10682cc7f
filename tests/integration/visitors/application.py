"""The application behind the generated sites, which answers with what it has received."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread

from tests.support.program import WAIT_TIMEOUT_SECONDS


class _EchoHandler(BaseHTTPRequestHandler):
    """Answers `LABEL: METHOD BODY`. Each site passes its label as the path."""

    timeout = WAIT_TIMEOUT_SECONDS

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        page = f"{self.path.strip('/')}: {self.command} {body}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(page)))
        self.end_headers()
        self.wfile.write(page)

    def do_GET(self) -> None:
        self.do_POST()

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def run_application() -> Iterator[str]:
    """Yield the application's URL."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _EchoHandler) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join(WAIT_TIMEOUT_SECONDS)
