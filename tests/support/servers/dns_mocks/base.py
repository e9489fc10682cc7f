"""What all mocks of DNS providers' APIs share: a large zone, and the publication of its changes."""

from __future__ import annotations

import itertools
import json
import shlex
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, TypeVar
from urllib.parse import parse_qsl, urlsplit

import attrs
import dns.asyncquery
import dns.rcode
import dns.tsig
import dns.update
import trio

from tests.support.faults import Reply, Request
from tests.support.program import WAIT_TIMEOUT_SECONDS, Address

Item = TypeVar("Item")
Publisher = Callable[[str, str, Sequence[str]], Awaitable[None]]
"""Makes a name server return TXT values. The arguments are the zone, the name and the values."""
UNRELATED_RECORD_COUNT = 520  # more than a page of any provider


@attrs.frozen
class Record:
    """A TXT record. `name` is relative to the zone, and `value` is the text that name servers return."""

    id: int = attrs.field(eq=False)
    name: str
    value: str
    ttl: int


class ApiCall:
    """A parsed request. Header names are in lower case."""

    def __init__(self, request: Request) -> None:
        url = urlsplit(request.target)
        self.request = request
        self.method = request.method
        self.path = url.path
        self.segments = url.path.strip("/").split("/")
        self.query = dict(parse_qsl(url.query))
        self.headers = {name.decode(): value.decode() for name, value in request.headers}

    @property
    def json(self) -> Any:
        """The decoded body."""
        return json.loads(self.request.body)

    def has_bearer_token(self, token: str) -> bool:
        """Return whether the request is authenticated with this token."""
        return self.headers.get("authorization") == f"Bearer {token}"


class DnsApiMock(ABC):
    """An account with one zone. A subclass implements the calls that ACME Manager makes, and refuses all others."""

    hosts: ClassVar[tuple[str, ...]]
    fields: Mapping[str, str]  # the account's credentials, as entered in the provider's form
    publishes_automatically: ClassVar[bool] = True

    def __init__(self, zone: str, publisher: Publisher) -> None:
        self.zone = zone
        self.records: list[Record] = []
        self._publisher = publisher
        self._ids = itertools.count(1)
        self._changed_names: set[str] = set()
        self._lock = trio.Lock()
        for number in range(UNRELATED_RECORD_COUNT):
            self.add(f"s{number}._domainkey", f"v=DKIM1; p=key{number}", 3600)
        self._changed_names.clear()  # nothing queries these records

    @abstractmethod
    async def handle(self, call: ApiCall) -> Reply:
        """Return the provider's response."""

    async def answer(self, request: Request) -> Reply:
        """Handle a request, and update the name server."""
        async with self._lock:
            response = await self.handle(ApiCall(request))
            if self.publishes_automatically:
                await self.publish()
            return response

    async def publish(self) -> None:
        """Send the changed records to the name server."""
        while self._changed_names:
            name = self._changed_names.pop()
            await self._publisher(self.zone, self.qualify(name), [record.value for record in self.find(name)])

    def build_wrong_secret(self) -> str:
        """Return a secret that has a valid format, but belongs to no account."""
        return "revoked-0123456789abcdef0123456789abcdef"

    def qualify(self, name: str) -> str:
        """Return the absolute form of a relative name, with the final dot."""
        return f"{name}.{self.zone}."

    def relativize(self, name: str) -> str:
        """Return the relative form of an absolute name with a final dot. Other names are relative already."""
        return name.removesuffix(f".{self.zone}.")

    def find(self, name: str) -> list[Record]:
        """Return the records of a relative name."""
        return [record for record in self.records if record.name == name]

    def add(self, name: str, value: str, ttl: int) -> Record:
        """Add a record."""
        record = Record(next(self._ids), name, value, ttl)
        self.records.append(record)
        self._changed_names.add(name)
        return record

    def delete(self, record_id: int) -> bool:
        """Delete a record. Return False if the record does not exist."""
        names = {record.name for record in self.records if record.id == record_id}
        self.records = [record for record in self.records if record.id != record_id]
        self._changed_names |= names
        return bool(names)

    def delete_set(self, name: str) -> bool:
        """Delete all records of a name. Return False if the name has no records."""
        records = self.find(name)
        for record in records:
            self.delete(record.id)
        return bool(records)

    def replace_set(self, name: str, values: Iterable[str], ttl: int) -> None:
        """Replace all records of a name."""
        self.delete_set(name)
        for value in values:
            self.add(name, value, ttl)

    def matches_set(self, name: str, values: Iterable[str], ttl: int) -> bool:
        """Return whether a name has exactly these values and this TTL."""
        return {(record.value, record.ttl) for record in self.find(name)} == {(value, ttl) for value in values}


def quote_txt(value: str) -> str:
    """Return a TXT value in zone file format."""
    return json.dumps(value)


def is_quoted(text: str) -> bool:
    """Return whether a TXT value is in double quotes."""
    return text.startswith('"') and text.endswith('"')


def parse_txt(text: str) -> str:
    """Return the value of a TXT record in zone file format, where spaces outside of quotes only separate strings."""
    return "".join(shlex.split(text))


def select_page(items: Sequence[Item], page: int, size: int) -> Sequence[Item]:
    """Return one page of a list. The first page is 1."""
    return items[(page - 1) * size : page * size]


async def publish_txt(server: Address, key: dns.tsig.Key, zone: str, name: str, values: Sequence[str]) -> None:
    """Replace the TXT records of a name with a dynamic update."""
    update = dns.update.UpdateMessage(zone, keyring=key)
    update.delete(name, "TXT")
    for value in values:
        update.add(name, 1, "TXT", quote_txt(value))
    response = await dns.asyncquery.tcp(update, server[0], port=server[1], timeout=WAIT_TIMEOUT_SECONDS)
    assert response.rcode() == dns.rcode.NOERROR, response
