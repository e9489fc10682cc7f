"""Finds the addresses in pasted text, or in a spreadsheet's CSV file. The addresses are not validated."""

from __future__ import annotations

import csv
import enum
import io
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain, islice, zip_longest
from typing import NamedTuple

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.endpoints.endpoint import format_host_and_port
from acme_manager.domain.limits.sizes import MAX_ENDPOINTS_PER_OWNER, truncate_text

_MAX_ROWS = MAX_ENDPOINTS_PER_OWNER + 100  # with titles, headings and comments
_MAX_CELLS = 50_000
_DELIMITERS = "\t;,|"
_HOST_NAME = re.compile(r"(?:[\w*-]+\.)+[^\W\d][\w-]+\.?")
_HOST_AND_PORT = re.compile(r"(\[[^\]]+\]|[^:]+):[0-9]+")
# Spreadsheets may add decimal places, and scanners and firewalls add the transport: 443/tcp, TCP/443 or TCP 443.
_PORT = re.compile(r"(?:tcp[/:-]?)?([0-9]{1,5})(?:[.,]0+|/tcp)?", re.IGNORECASE)
# A port with a thousands separator, such as 5,001. In 25,465, both numbers can be ports.
_GROUPED_PORT = re.compile(r"(1?[0-9]|[0-9]{2}(?=.0(?!00)))[.,']([0-9]{3})")
_HEADING_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")  # also in RemotePort and port_number
_PORT_HEADING_WORD = re.compile(r"(?:tcp|tls|ssl|remote)?port(?:s|n[or]|num(?:[bm]er)?)?", re.IGNORECASE)
_ADDRESS_HEADING = re.compile(
    r"add?ress|url|host|domain|fqdn|endpoint|site|dns|server|common.?name|^(?:name|certificate|subject|cn)$",
    re.IGNORECASE,
)
_HOST_HEADING_WORD = re.compile(
    r"host(?:name)?s?|fqdns?|domains?|urls?|endpoints?|websites?|add?ress(?:es?)?|dns|common|cn"
)
_VAGUE_HEADING_WORD = re.compile(r"servers?|sites?|names?|certificates?|subject|target|ip|port|and|or")
_IP_ADDRESS_HEADING = re.compile(r"ip\W*add?ress\w*")
_MAX_HEADING_CHARACTERS = 100
_WEB_SCHEMES = frozenset({"http", "https", "wss"})
_PORT_BY_TLS_SCHEME = {
    "amqps": 5671,
    "ftps": 990,
    "imaps": 993,
    "ldaps": 636,
    "mqtts": 8883,
    "pop3s": 995,
    "smtps": 465,
}
_PORT_BY_STARTTLS_SCHEME = {"ftp": 21, "imap": 143, "ldap": 389, "pop3": 110, "smtp": 25}
_PORT_BY_SCHEME = _PORT_BY_TLS_SCHEME | _PORT_BY_STARTTLS_SCHEME


class ListedAddress(NamedTuple):
    """An address with its line number, starting at 1. `address` is empty for a line without an address."""

    line: int
    address: str


class AddressList(NamedTuple):
    """The addresses in a text. `column` is the heading of their column, or else its number; empty without headings."""

    addresses: list[ListedAddress]
    column: str = ""
    port_column: str = ""
    ignored_columns: Sequence[str] = ()


class _HeadingFit(enum.IntEnum):
    """How clearly a heading says that its column has the addresses to monitor."""

    OTHER = 0  # File, User, Renewal URL
    VAGUE = 1  # Name, Server, IP address, or no heading
    HOST = 2  # Host, Domain name, URL


class _Row(NamedTuple):
    line: int
    cells: Sequence[str]

    def get_cell(self, column: int | None) -> str:
        return self.cells[column] if column is not None and column < len(self.cells) else ""


def read_address_list(text: str) -> AddressList:
    """Return the addresses, and the lines that have none, except the headings. Raises InvalidRequest.

    A table with headings has one column of addresses, and may have a column "Port". In any other text, each host name,
    IP address and URL counts, and a number that follows is the port.
    """
    rows = _read_rows(text)
    first_data = next((index for index, row in enumerate(rows) if any(map(_has_addresses, row.cells))), None)
    if first_data is None:
        raise InvalidRequest("the text has no address, such as shop.example.com or 192.168.1.20:8443", "text")
    headings = max(rows[:first_data], key=_rate_as_headings, default=None)
    if headings is None or _rate_as_headings(headings) < (False, 2):
        return AddressList(_collect_addresses(chain.from_iterable(map(_read_plain_row, rows))))
    column = _choose_address_column(headings, rows)
    port_column = _choose_port_column(headings, column)
    ignored = (other for other, cell in enumerate(headings.cells) if cell and other not in {column, port_column})
    return AddressList(
        addresses=_collect_addresses(_read_table(headings, rows, column, port_column)),
        column=_name_column(headings, column),
        port_column="" if port_column is None else _name_column(headings, port_column),
        ignored_columns=[_name_column(headings, other) for other in ignored],
    )


def _collect_addresses(found: Iterator[ListedAddress]) -> list[ListedAddress]:
    addresses = list(islice(found, _MAX_ROWS + 1))
    if len(addresses) > _MAX_ROWS:
        raise _build_size_error()
    return addresses


def _name_column(headings: _Row, column: int) -> str:
    return truncate_text(" ".join(headings.get_cell(column).split()) or str(column + 1), _MAX_HEADING_CHARACTERS)


def _read_rows(text: str) -> list[_Row]:
    lines = io.StringIO(text.removeprefix("\ufeff"), newline=None).readlines()
    delimiter = max(_DELIMITERS, key=lambda candidate: sum(candidate in line for line in lines[:_MAX_ROWS]))
    if text.count(delimiter) + len(lines) > _MAX_CELLS:
        raise InvalidRequest(f"the table has more than {_MAX_CELLS:,} cells: delete unused rows and columns", "text")
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)
    rows = []
    line = 1
    try:
        for cells in reader:
            if any(map(str.strip, cells)) and not cells[0].startswith(("# ", "sep=")):
                rows.append(_Row(line, [_normalize_cell(cell) for cell in cells]))
            if len(rows) > _MAX_ROWS:
                raise _build_size_error()
            line = reader.line_num + 1
    except csv.Error as error:
        raise InvalidRequest(f"line {line} is not valid CSV ({error}): check its quotation marks", "text") from None
    return rows


def _normalize_cell(cell: str) -> str:
    port = _GROUPED_PORT.fullmatch(cell.strip())
    return port[1] + port[2] if port else cell.strip()


def _build_size_error() -> InvalidRequest:
    return InvalidRequest(f"an owner can have at most {MAX_ENDPOINTS_PER_OWNER:,} endpoints: shorten the list", "text")


def _rate_as_headings(row: _Row) -> tuple[bool, int]:
    """Return whether a row names the column of addresses, and its number of cells. A title has only one cell."""
    cell_count = sum(map(bool, row.cells))
    return cell_count > 1 and any(map(_ADDRESS_HEADING.search, row.cells)), cell_count


def _rate_heading(heading: str) -> _HeadingFit:
    """Rate the whole heading, because a further word changes its meaning, as in "Domain user"."""
    words = re.findall(r"[^\W\d_]+", _IP_ADDRESS_HEADING.sub("ip", heading.lower().replace("_", " ")))
    specific_words = [word for word in words if not _VAGUE_HEADING_WORD.fullmatch(word)]
    if not specific_words:
        return _HeadingFit.VAGUE
    return _HeadingFit.HOST if all(map(_HOST_HEADING_WORD.fullmatch, specific_words)) else _HeadingFit.OTHER


def _choose_address_column(headings: _Row, rows: Sequence[_Row]) -> int:
    """Return the column whose heading fits best: file names and dotted usernames look like host names too.

    Among equal headings, the column with the most different hosts is chosen, because other columns repeat a machine's
    or a reseller's address.
    """
    hosts_by_column: defaultdict[int, set[str]] = defaultdict(set)
    for row in rows:
        for column, cell in enumerate(row.cells):
            if _has_addresses(cell):
                hosts_by_column[column].add(_extract_host(_split_words(cell)[0]))
    host_columns = {column for column, cell in enumerate(headings.cells) if _rate_heading(cell) is _HeadingFit.HOST}

    def rate_column(column: int) -> tuple[bool, _HeadingFit, int, bool]:
        heading = headings.get_cell(column)
        fit = _rate_heading(heading)
        # A name counts twice, because certificates are valid for names. No check can connect to a wildcard.
        hosts = [host for host in hosts_by_column[column] if "*" not in host]
        name_count = sum(not _is_ip_address(host) for host in hosts)
        is_plausible = bool(hosts) and fit is not _HeadingFit.OTHER
        return is_plausible, fit, len(hosts) + name_count, bool(_ADDRESS_HEADING.search(heading))

    return max(sorted(host_columns.union(hosts_by_column)), key=rate_column)


def _choose_port_column(headings: _Row, address_column: int) -> int | None:
    """Return the column whose heading has the word "port", and the fewest other words."""
    word_counts = {}
    for column, cell in enumerate(headings.cells):
        words = _HEADING_WORD.findall(cell)
        if column != address_column and any(map(_PORT_HEADING_WORD.fullmatch, words)):
            word_counts[column] = len(words)
    return min(word_counts, key=word_counts.__getitem__, default=None)


def _read_table(
    headings: _Row, rows: Sequence[_Row], address_column: int, port_column: int | None
) -> Iterator[ListedAddress]:
    for row in rows:
        if row is headings:
            continue
        cell = row.get_cell(address_column)
        if not _has_addresses(cell):
            yield ListedAddress(row.line, "")
            continue
        port_cell = row.get_cell(port_column)
        ports = [port_cell] if _PORT.fullmatch(port_cell) else _split_words(port_cell)
        for word in filter(_is_address, _split_words(cell)):
            for port in ports or [""]:
                yield ListedAddress(row.line, _add_port(word, port))


def _read_plain_row(row: _Row) -> Iterator[ListedAddress]:
    words = _split_words(" ".join(row.cells))
    if not any(map(_is_address, words)):
        yield ListedAddress(row.line, "")
    for word, following in zip_longest(words, words[1:], fillvalue=""):
        if _is_address(word):
            yield ListedAddress(row.line, _add_port(word, following if _PORT.fullmatch(following) else ""))


def _split_words(text: str) -> list[str]:
    words = text.replace(",", " ").replace(";", " ").split()
    return [word for word in words if word.lower() != "tcp"]


def _has_addresses(cell: str) -> bool:
    return any(map(_is_address, _split_words(cell)[:1]))


def _extract_host(address: str) -> str:
    host = address.rpartition("://")[2].partition("/")[0].lower()
    with_port = _HOST_AND_PORT.fullmatch(host)
    return with_port[1] if with_port else host


def _is_address(word: str) -> bool:
    if "://" in word:
        return True
    host = word.partition("/")[0]
    with_port = _HOST_AND_PORT.fullmatch(host)
    if with_port:
        return not with_port[1].isdigit()  # a time of day
    return _HOST_NAME.fullmatch(host) is not None or _is_ip_address(host)


def _is_ip_address(text: str) -> bool:
    if text.count(".") == 3 or ":" in text:
        with suppress(ValueError):
            ip_address(text.strip("[]"))
            return True
    return False


def _add_port(address: str, port: str) -> str:
    """Return an address as `HOST[:PORT][/STARTTLS]`. The address's own port goes before `port` and a URL's default."""
    scheme, separator, rest = address.partition("://")
    if not separator:
        host, _, suffix = address.partition("/")
        has_protocol = _HOST_AND_PORT.fullmatch(host) and suffix.lower() != "tcp"
        return address if has_protocol else _join_host_and_port(host, port)
    scheme = scheme.lower()
    if scheme not in _WEB_SCHEMES and scheme not in _PORT_BY_SCHEME:
        return address  # validation refuses the address
    joined = _join_host_and_port(rest.partition("/")[0], port or str(_PORT_BY_SCHEME.get(scheme, "")))
    return f"{joined}/{scheme}" if scheme in _PORT_BY_STARTTLS_SCHEME else joined


def _join_host_and_port(host: str, port: str) -> str:
    if not port or _HOST_AND_PORT.fullmatch(host):
        return host
    number = _PORT.fullmatch(port)
    return format_host_and_port(host.strip("[]"), int(number[1])) if number else f"{host}:{port}"
