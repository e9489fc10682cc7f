"""A visitor without product code, which validates a site's certificate at the shifted time, and reads its page."""

from __future__ import annotations

import socket
import ssl
from datetime import datetime
from http.client import HTTPException, HTTPResponse

import attrs
from cryptography import x509

from tests.support.key_exchange import use_fast_key_exchange
from tests.support.network_location import Place
from tests.support.program import WAIT_TIMEOUT_SECONDS

_HTTPS_PORT = 443
_NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME: OpenSSL would use the real clock


@attrs.frozen(kw_only=True)
class Visit:
    """The result of a request. With an `error`, the other fields are empty."""

    error: str = ""
    certificate: x509.Certificate | None = None
    page: str = ""


class Visitor:
    """Connects from one place, and trusts one root."""

    def __init__(self, place: Place, root_pem: str) -> None:
        self._place = place
        self._context = use_fast_key_exchange(ssl.create_default_context(cadata=root_pem))
        self._context.verify_flags |= _NO_CHECK_TIME

    def visit(self, name: str, address: str, now: datetime) -> Visit:
        try:
            certificate, page = self._request(name, address)
        except (OSError, HTTPException) as error:
            return Visit(error=repr(error))
        start = certificate.not_valid_before_utc
        end = certificate.not_valid_after_utc
        if not start <= now <= end:
            return Visit(error=f"the certificate is valid from {start} to {end}")
        return Visit(certificate=certificate, page=page)

    def _request(self, name: str, address: str) -> tuple[x509.Certificate, str]:
        with self._place.socket(socket.AF_INET, socket.SOCK_STREAM) as connection:
            connection.settimeout(WAIT_TIMEOUT_SECONDS)
            connection.connect((address, _HTTPS_PORT))
            with self._context.wrap_socket(connection, server_hostname=name) as secured:
                certificate = x509.load_der_x509_certificate(secured.getpeercert(binary_form=True))
                secured.sendall(f"GET / HTTP/1.0\r\nHost: {name}\r\n\r\n".encode())
                with HTTPResponse(secured) as response:
                    response.begin()
                    return certificate, response.read().decode()
