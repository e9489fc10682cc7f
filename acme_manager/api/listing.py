"""Selects the certificates for a metadata request: filters, sort order and pages."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, NamedTuple
from urllib.parse import urlencode

import msgspec
from msgspec import Meta
from werkzeug.datastructures import MultiDict

from acme_manager.api.request import services
from acme_manager.config.readers import truth
from acme_manager.domain.access import Access, compared_name
from acme_manager.domain.certificate import Certificate, CertificateId, Use, used_in
from acme_manager.domain.go_json import Line
from acme_manager.domain.labels import has_labels, parse_labels, wanted_labels
from acme_manager.domain.names import as_stored, bare_name, searchable
from acme_manager.domain.search import words_in
from acme_manager.domain.times import parse_time
from acme_manager.errors import CertificateNotFound, InvalidRequest
from acme_manager.services.certificate_store.versions import CertificateVersion
from acme_manager.services.certificates.actions import Certificates
from acme_manager.util.concurrency import aside

SORTABLE = used_in(Use.API_SORT)
_SEARCHED = used_in(Use.API_SEARCH)
_MOST_WITH_VERSIONS = 100
_MANY = 2000  # longer lists are filtered and sorted in a thread
_TIMES = ("expires", "renewal_date")
# For each sort field whose value a change moves (mostly towards the end): the field with the time of that change.
_CHANGED = dict.fromkeys((*_TIMES, "renewal_count"), "issued_at") | {"updated_at": "updated_at"}


class TimeSpan(msgspec.Struct, frozen=True, kw_only=True):
    """A time window: `start` and `end`, in RFC 3339."""

    start: str
    end: str


class Suggested(TimeSpan, frozen=True, kw_only=True):
    """The renewal window that the CA suggests for a certificate (ARI, RFC 9773).

    `explanation` is the URL of the CA's page about the reason. `ask_again` is when the server will next query the CA.
    """

    explanation: str = ""
    ask_again: str = ""


class RenewalAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """When and why a certificate will be renewed. Empty fields are omitted, and times are in RFC 3339.

    - `reason`: how the renewal time was chosen, as text.
    - `code`: the same as a code: `window`, `share`, `stored`, `ari`, `ari_late`, `last_moment`, `retry`, `calendar`,
      `overridden`, `forced`, `held` (by a bulk operation), `no_issuer` or `unknown`.
    - `cause`: the category of the last failure.
    - `cure`: what resolves the failure: `time` (waiting), `another_ca`, or `person` (a manual fix).
    - `waits_for`: the CA's rate limit that currently delays the renewal.
    - `new_key_wanted`: true if the host must generate a new key and send a new CSR, because a bulk operation replaces
      the key or the key was refused.
    """

    code: str
    reason: str
    due: str = ""
    window: TimeSpan | msgspec.UnsetType = msgspec.UNSET
    ari: Suggested | msgspec.UnsetType = msgspec.UNSET
    new_key_wanted: bool = False
    failures: int = 0
    last_error: str = ""
    cause: str = ""
    cure: str = ""
    next_try: str = ""
    waits_for: str = ""


class ListedCertificate(Certificate, frozen=True, kw_only=True):
    """The metadata of a certificate in a list. Empty fields are omitted.

    - `key_disclosed`: true if the private key is exposed because it was pasted into a request. Update the certificate
      with a CSR for a new key.
    - `revoked_at`: set if the holder of the private key has revoked the certificate. The certificate needs a new key.
    - `others`: other versions that are still valid, as `serial:issued:expires,…` in Unix milliseconds. `:replaced` is
      appended if an ACME client has reported that it replaced the version.
    - `lookalikes`: other certificates whose names differ only in spaces, case or Unicode normalization.
    - `versions`: with `versions=true`, the latest stored versions and all valid versions, newest first.
    """

    renewal: RenewalAnswer
    key_disclosed: bool = False
    lookalikes: Sequence[str] = ()
    versions: Sequence[CertificateVersion] = ()


MetadataAnswer = list[ListedCertificate]


class OriginalCertificate(ListedCertificate, frozen=True, kw_only=True):
    """The metadata of a certificate, with the challenge settings in effect: its own, or the issuer's defaults."""

    EffectiveDNSChallenge: str
    EffectiveHTTPChallenge: str


OriginalCertificatesAnswer = list[OriginalCertificate]


_SORTS = {"enum": ["", *(f"{sign}{field}" for field in SORTABLE for sign in ("", "-"))]}


_LARGEST = 999_999_999


NameParameter = Annotated[str, Meta(description="The certificate's `name`, if it was requested with a name")]


class OneCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The query string that identifies a certificate: `issuer` and `domain`, or `name`."""

    issuer: Annotated[str, Meta(description="The certificate's issuer, as named in the server's configuration")] = ""
    domain: Annotated[str, Meta(description="The certificate's primary domain")] = ""
    name: NameParameter = ""


class MetadataQuery(OneCertificate, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/certificate/metadata`: filters, sort order and paging."""

    q: Annotated[
        str, Meta(description="Only certificates whose names, issuer, labels or serial number contain this text")
    ] = ""
    label: Annotated[
        list[str], Meta(description="Only certificates with this label (`key` or `key=value`); can be repeated")
    ] = []
    sort: Annotated[
        str, Meta(description="The field to sort by; prefix it with `-` for descending order", extra_json_schema=_SORTS)
    ] = ""
    limit: Annotated[
        int, Meta(ge=0, le=_LARGEST, description="Maximum number of certificates per page; 0 means all")
    ] = 0
    offset: Annotated[int, Meta(ge=0, le=_LARGEST, description="Number of certificates to skip")] = 0
    after: Annotated[
        str, Meta(description="The paging cursor from the `next` link in the previous response; overrides `offset`")
    ] = ""
    versions: Annotated[bool, Meta(description="Include each certificate's stored versions")] = False


class Cursor(msgspec.Struct, frozen=True, array_like=True):
    """The end of a page: the key of its last certificate, and that certificate's value of the sort field.

    `newest` is the time of the latest change when the first page was built. Certificates that changed later are left
    out: otherwise a client that renews each listed certificate would get it again and again.
    """

    key: str
    value: str | int = ""
    newest: int = 0


class ListingPage(NamedTuple):
    """The certificates of a page, the page's offset, and the number of matches. See PagingCursor for `newest`."""

    certificates: Sequence[Certificate]
    start: int
    total: int
    newest: int = 0


class Listing:
    """The parsed filters, sort order and paging of a request for the certificate list."""

    def __init__(self, args: MultiDict[str, str]) -> None:
        """Read the query string, ignoring unknown parameters. Raises InvalidRequest."""
        params = args.to_dict()  # a missing key is much cheaper in a plain dict
        sort = params.get("sort", "")
        words = words_in(params.get("q", ""))
        if sort and sort.removeprefix("-") not in SORTABLE:
            message = f"'sort' must be one of {', '.join(SORTABLE)}, with a leading '-' for the reverse order"
            raise InvalidRequest(message, "sort")
        self.issuer = params.get("issuer", "")
        self.domain = params.get("domain", "")
        self.name = params.get("name", "")
        self.domain = bare_name(self.domain)
        self.q = params.get("q", "").casefold()
        self.serials = words[0] if len(words) == 1 else ()  # serial numbers that `q` may mean, in stored form
        self.labels = wanted_labels(args.getlist("label"))
        self.sort = sort.removeprefix("-")
        self.descending = sort.startswith("-")
        self.limit = whole_number(params, "limit") or None
        self.offset = whole_number(params, "offset")
        # The cursor takes precedence over `offset`, which shifts whenever a certificate is added or deleted.
        self.after = _read_cursor(params["after"], self.sort) if params.get("after") else None
        self.versions = is_set(params, "versions")

    async def select(self, known: Certificates, access: Access) -> ListingPage:
        """Return the requested page.

        Raises CertificateNotFound if a lookup by issuer and domain finds nothing, and InvalidRequest if versions are
        requested for too many certificates.
        """
        await known.prepare(access)
        if self.issuer or self.domain or self.name or self.q or self.labels or self.sort or self.after:
            matches = await self._find(known, access)
            start = bisect_left(matches, True, key=self._follows) if self.after else self.offset
            newest = self.after.newest if self.after else max(map(self._changed_at, matches), default=0)
            page = ListingPage(matches[self._part(start)], start, len(matches), newest)
        else:
            certificates, total = known.page(access, self._part(self.offset))
            page = ListingPage(certificates, self.offset, total)
        if self.versions and len(page.certificates) > _MOST_WITH_VERSIONS:
            message = (
                f"'versions=true' works for at most {_MOST_WITH_VERSIONS} certificates at a time: add "
                f"'limit={_MOST_WITH_VERSIONS}' and fetch the list in pages"
            )
            raise InvalidRequest(message, "limit")
        return page

    def _part(self, start: int) -> slice:
        return slice(start, None if self.limit is None else start + self.limit)

    def _follows(self, certificate: Certificate) -> bool:
        """Return whether a certificate comes after the end of the previous page."""
        assert self.after is not None
        if self.sort:
            sort_value = self._sort_key(certificate)
            cursor_value = self._comparable(self.after.value)
            if sort_value != cursor_value:
                return bool(sort_value < cursor_value if self.descending else sort_value > cursor_value)
        return certificate.key > self.after.key

    def links(self, path: str, args: MultiDict[str, str], page: ListingPage) -> str:
        """Return `Link` (RFC 8288) with the first, previous, next and last page; empty without a limit.

        The next page begins after the last certificate of this one, whatever is added or deleted in between.
        """
        if self.limit is None:
            return ""
        paging_by_relation: dict[str, dict[str, Any]] = {"first": {"offset": 0}}
        if page.start:
            paging_by_relation["prev"] = {"offset": max(0, page.start - self.limit)}
        if page.certificates and page.start + self.limit < page.total:
            last = page.certificates[-1]
            cursor = Cursor(last.key, getattr(last, self.sort) if self.sort else "", page.newest)
            after = msgspec.json.encode(cursor).decode()
            paging_by_relation["next"] = {"offset": page.start + self.limit, "after": after}
        paging_by_relation["last"] = {"offset": max(0, (page.total - 1) // self.limit * self.limit)}
        other_params = [(name, value) for name, value in args.items(multi=True) if name not in {"offset", "after"}]
        return ", ".join(
            f'<{path}?{urlencode([*other_params, *paging.items()])}>; rel="{relation}"'
            for relation, paging in paging_by_relation.items()
        )

    async def _find(self, known: Certificates, access: Access) -> Sequence[Certificate]:
        key = ""
        is_lookup = self.issuer and self.domain
        if self.name or is_lookup:
            key = known.locate(CertificateId(access.owner or "", self.issuer, self.domain, self.name)).key
        certificates = list(known.list(access, key))
        if is_lookup and not certificates:
            raise CertificateNotFound(key)
        if is_lookup:
            return certificates
        return await aside(len(certificates) > _MANY, self._narrowed, certificates)

    def _narrowed(self, found: list[Certificate]) -> list[Certificate]:
        for field in ("issuer", "name"):
            required_value = getattr(self, field)
            if required_value:
                found = [certificate for certificate in found if getattr(certificate, field) == required_value]
        if self.domain:
            stored_domain = as_stored(self.domain)
            found = [
                certificate
                for certificate in found
                if certificate.domain == self.domain or compared_name(certificate) == stored_domain
            ]
        if self.q:
            found = [certificate for certificate in found if self._found_in(certificate)]
        if self.labels:
            found = [certificate for certificate in found if has_labels(_labels(certificate), self.labels)]
        if self.after:
            newest = self.after.newest
            found = [certificate for certificate in found if self._changed_at(certificate) <= newest]
        if self.sort:
            found.sort(key=self._sort_key, reverse=self.descending)
        return found

    def _changed_at(self, certificate: Certificate) -> int:
        return getattr(certificate, _CHANGED[self.sort]) if self.sort in _CHANGED else 0

    def _found_in(self, certificate: Certificate) -> bool:
        return certificate.serial in self.serials or any(
            self.q in searchable(getattr(certificate, field)) for field in _SEARCHED
        )

    def _sort_key(self, certificate: Certificate) -> Any:
        return self._comparable(getattr(certificate, self.sort))

    def _comparable(self, value: Any) -> Any:
        return _instant(value) if self.sort in _TIMES else value


def read_lines(certificates: Iterable[Certificate], access: Access) -> Iterator[Line]:
    """Yield the metadata of each certificate as encoded JSON."""
    return services().plans.lines(certificates, partial(services().certificates.marks, access=access))


def is_set(args: Mapping[str, str], name: str) -> bool:
    """Parse a boolean query parameter; `True`, `1` and `yes` are also accepted. Raises InvalidRequest."""
    try:
        return truth(args.get(name) or False)
    except ValueError:
        raise InvalidRequest(f"'{name}' must be true or false", name) from None


def whole_number(args: Mapping[str, str], name: str, usual: int = 0, numbers: range = range(_LARGEST + 1)) -> int:
    """Parse an integer query parameter that must be in the range `allowed`. Raises InvalidRequest."""
    text = args.get(name) or str(usual)
    if not (text.isascii() and text.isdigit()) or len(text) > 10 or int(text) not in numbers:
        message = f"'{name}' must be a whole number from {numbers[0]} to {numbers[-1]}, not '{text[:40]}'"
        raise InvalidRequest(message, name)
    return int(text)


def _read_cursor(text: str, sort: str) -> Cursor:
    """Parse a paging cursor. Raises InvalidRequest unless it comes from a list with the same type of sort field."""
    with suppress(msgspec.MsgspecError, UnicodeEncodeError):
        cursor = msgspec.json.decode(text, type=Cursor)
        sample_value = getattr(Certificate(), sort) if sort else ""
        if type(cursor.value) is type(sample_value):
            return cursor
    raise InvalidRequest(
        "'after' must be a paging cursor: use the 'next' URL from the previous response's Link header unchanged, "
        "with the same 'sort'",
        "after",
    )


def _labels(certificate: Certificate) -> Mapping[str, str]:
    try:
        return parse_labels(certificate.labels)
    except InvalidRequest:  # written by another program
        return {}


def _instant(text: str) -> float:
    try:
        return parse_time(text).timestamp()
    except ValueError:
        return float("-inf")
