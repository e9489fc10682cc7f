"""An observer in front of the CA, which applies Let's Encrypt's rate limits. Uses no ACME code of the product."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from http import HTTPStatus
from typing import NamedTuple

import attrs
from cryptography import x509

from tests.support.faults import Reply, Request
from tests.support.servers.pebble import Pebble

_FAILED_CHALLENGE = re.compile(r"set INVALID by completed challenge (\S+)")


class _RateLimit(NamedTuple):
    subject: str
    count: int
    period: timedelta


_DUPLICATES = _RateLimit("certificates with the same names", 5, timedelta(weeks=1))
_FAILED_VALIDATIONS = _RateLimit("failed validations of one name", 5, timedelta(hours=1))
_CERTIFICATES_PER_DOMAIN = _RateLimit("certificates for one registered domain", 50, timedelta(weeks=1))


class Record(NamedTuple):
    """An order, a validation or a certificate, with the time at which the observer first saw it."""

    time: datetime
    names: frozenset[str]


@attrs.define(eq=False)
class CaObserver:
    """Reads the responses that a proxy forwards. Failures come from Pebble's log, because a client may not ask."""

    _ca: Pebble
    _read_clock: Callable[[], datetime]
    orders: list[Record] = attrs.field(factory=list)
    _validations: dict[str, Record] = attrs.field(factory=dict)  # by challenge ID
    _certificates: dict[int, Record] = attrs.field(factory=dict)  # by serial number
    _names_by_challenge: dict[str, str] = attrs.field(factory=dict)

    def observe(self, request: Request, reply: Reply) -> None:
        """Record one exchange with the CA."""
        if reply.status >= HTTPStatus.BAD_REQUEST:
            return
        now = self._read_clock()
        _, endpoint, *path = request.target.split("/")
        if endpoint == "order-plz":
            names = frozenset(identifier["value"] for identifier in json.loads(reply.body)["identifiers"])
            self.orders.append(Record(now, names))
        elif endpoint == "authZ":
            authorization = json.loads(reply.body)
            for challenge in authorization["challenges"]:
                self._names_by_challenge[challenge["url"].rpartition("/")[2]] = authorization["identifier"]["value"]
        elif endpoint == "chalZ":
            self._validations.setdefault(path[0], Record(now, frozenset([self._names_by_challenge[path[0]]])))
        elif endpoint == "certZ":
            certificate = x509.load_pem_x509_certificate(reply.body)
            extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
            names = frozenset(extension.value.get_values_for_type(x509.DNSName))
            self._certificates.setdefault(certificate.serial_number, Record(now, names))

    def list_certificates(self) -> Sequence[Record]:
        return list(self._certificates.values())

    def list_failed_validations(self) -> Sequence[Record]:
        failed_ids = set(_FAILED_CHALLENGE.findall(self._ca.program.log()))
        return [record for challenge_id, record in self._validations.items() if challenge_id in failed_ids]

    def find_reached_rate_limits(self) -> Iterator[str]:
        """Yield each limit that was used up, so that Let's Encrypt would have refused one more request."""
        certificates = self.list_certificates()
        by_domain = [
            Record(certificate.time, frozenset([domain]))
            for certificate in certificates
            for domain in {".".join(name.split(".")[-2:]) for name in certificate.names}
        ]
        yield from _check_limit(_DUPLICATES, certificates)
        yield from _check_limit(_FAILED_VALIDATIONS, self.list_failed_validations())
        yield from _check_limit(_CERTIFICATES_PER_DOMAIN, by_domain)


def _check_limit(limit: _RateLimit, records: Iterable[Record]) -> Iterator[str]:
    times_by_names = defaultdict[frozenset[str], list[datetime]](list)
    for record in records:
        times_by_names[record.names].append(record.time)
    for names, times in times_by_names.items():
        for first, last in zip(times, times[limit.count - 1 :], strict=False):
            if last - first < limit.period:
                yield f"the CA has seen {limit.count} {limit.subject} from {first} to {last}: {sorted(names)}"
