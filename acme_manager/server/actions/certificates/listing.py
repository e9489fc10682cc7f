"""Selects the certificates for a metadata request: filters, sort order and pages."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta

from acme_manager.common.errors import CertificateNotFound, InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator, run_in_thread_if
from acme_manager.common.util.paging import build_invalid_cursor_error
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate, CertificateId, FieldUsage, list_fields_with_usage
from acme_manager.domain.certificates.field_filter import CertificateFieldFilter
from acme_manager.domain.certificates.labels import matches_label_filter, parse_label_filter, parse_labels
from acme_manager.domain.certificates.names import (
    clean_pasted_name,
    fold_for_search,
    normalize_for_search,
    normalize_name,
)
from acme_manager.domain.hosts.key_exchange import CsrRequest
from acme_manager.domain.text.go_json import JsonFragments
from acme_manager.domain.text.search import build_hidden_search_text, parse_search_terms, to_hidden_spelling
from acme_manager.domain.times import parse_go_time
from acme_manager.server.http_server.requests.query import MAX_INTEGER_PARAMETER, describe_sort_choices
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.paging import SnapshotReader, format_page_links
from acme_manager.server.services.certificate_store.versions import CertificateVersion
from acme_manager.server.services.certificates.actions import CertificateService

SORTABLE_FIELDS = list_fields_with_usage(FieldUsage.API_SORT)
_SEARCHED_FIELDS = list_fields_with_usage(FieldUsage.API_SEARCH)
_MAX_CERTIFICATES_WITH_VERSIONS = 100
_THREAD_THRESHOLD_CERTIFICATES = 2000  # longer lists are filtered and sorted in a thread
_TIME_FIELDS = ("expires", "renewal_date")
# For each sort field whose value a change moves (mostly towards the end): the field with the time of that change.
_CHANGE_TIME_FIELDS = dict.fromkeys((*_TIME_FIELDS, "renewal_count"), "issued_at") | {"updated_at": "updated_at"}


class TimeWindowResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A time window: `start` and `end`, in RFC 3339."""

    start: str
    end: str


class AriWindowResponse(TimeWindowResponse, frozen=True, kw_only=True):
    """The renewal window that the CA suggests for a certificate (ARI, RFC 9773).

    `explanation` is the URL of the CA's page about the reason. `ask_again` is when the server will next query the CA.
    """

    explanation: str = ""
    ask_again: str = ""


class RenewalPlanResponse(msgspec.Struct, frozen=True, kw_only=True):
    """When and why a certificate will be renewed. Empty fields are omitted, and times are in RFC 3339.

    - `reason`: how the renewal time was chosen, as text.
    - `code`: the same as a code: `window`, `share`, `stored`, `ari`, `ari_late`, `latest_first_attempt`, `retry`,
      `calendar`,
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
    window: TimeWindowResponse | msgspec.UnsetType = msgspec.UNSET
    ari: AriWindowResponse | msgspec.UnsetType = msgspec.UNSET
    new_key_wanted: bool = False
    failures: int = 0
    last_error: str = ""
    cause: str = ""
    cure: str = ""
    next_try: str = ""
    waits_for: str = ""


class ListedCertificate(Certificate, frozen=True, kw_only=True):
    """The metadata of a certificate in a list. Empty fields are omitted.

    - `missing_names`: the names of `domain` and `san` that this version lacks because the CA has rejected them,
      separated by commas.
    - `key_disclosed`: true if the private key is compromised, or was pasted into a request. Update the certificate
      with a CSR for a new key.
    - `revoked_at`: set if the holder of the private key has revoked the certificate. The certificate needs a new key.
    - `others`: other versions that are still valid, as `serial:issued:expires,…` in Unix milliseconds. `:replaced` is
      appended if an ACME client has reported that it replaced the version.
    - `lookalikes`: other certificates whose names differ only in spaces, case or Unicode normalization.
    - `granted_as`: after a rename, the ID without the owner under which the caller's token got the certificate.
    - `is_key_holder`: true if the caller's host holds the key.
    - `csr_request`: the CSR that the server wants from the caller's host. See POST `/api/v1/host-csr`.
    - `versions`: with `versions=true`, the latest stored versions and all valid versions, newest first.
    """

    renewal: RenewalPlanResponse
    key_disclosed: bool = False
    granted_as: str = ""
    is_key_holder: bool = False
    csr_request: CsrRequest | None = None
    lookalikes: Sequence[str] = ()
    versions: Sequence[CertificateVersion] = ()


CertificateListResponse = list[ListedCertificate]


class CertificateWithEffectiveChallenges(ListedCertificate, frozen=True, kw_only=True):
    """The metadata of a certificate, with the challenge settings in effect: its own, or the issuer's defaults."""

    EffectiveDNSChallenge: str
    EffectiveHTTPChallenge: str


LegacyCertificateListResponse = list[CertificateWithEffectiveChallenges]


NameParameter = Annotated[str, Meta(description="The certificate's `name`, if it was requested with a name")]
OwnerParameter = Annotated[
    str, Meta(description="The certificate's owner. Only the admin API key needs it, if there are several owners")
]


class CertificateLookupQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string that identifies a certificate: `issuer` and `domain`, or `name`."""

    issuer: Annotated[str, Meta(description="The certificate's issuer, as named in the server's configuration")] = ""
    domain: Annotated[str, Meta(description="The certificate's primary domain")] = ""
    name: NameParameter = ""
    owner: OwnerParameter = ""


class CertificateListQuery(CertificateLookupQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/certificate/metadata`: filters, sort order and paging."""

    q: Annotated[
        str,
        Meta(
            description="Only certificates with this text in a name, the issuer or a label, or with this serial number"
        ),
    ] = ""
    label: Annotated[
        list[str], Meta(description="Only certificates with this label (`key` or `key=value`); can be repeated")
    ] = []
    sort: Annotated[
        str, describe_sort_choices("The field to sort by; prefix it with `-` for descending order", SORTABLE_FIELDS)
    ] = ""
    limit: Annotated[
        int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Maximum number of certificates per page; 0 means all")
    ] = 0
    offset: Annotated[int, Meta(ge=0, le=MAX_INTEGER_PARAMETER, description="Number of certificates to skip")] = 0
    after: Annotated[
        str, Meta(description="The paging cursor from the `next` link in the previous response; overrides `offset`")
    ] = ""
    versions: Annotated[bool, Meta(description="Include each certificate's stored versions")] = False


class PagingCursor(msgspec.Struct, frozen=True, array_like=True):
    """The end of a page: the key of its last certificate, and that certificate's value of the sort field.

    `newest` is the time of the latest change when the first page was built. Certificates that changed later are left
    out: otherwise a client that renews each listed certificate would get it again and again.
    """

    key: str
    value: str | int = ""
    newest: int = 0


class CertificateListPage(NamedTuple):
    """The certificates of a page, the page's offset, and the number of matches. See PagingCursor for `newest`."""

    certificates: Sequence[Certificate]
    start: int
    total: int
    newest: int = 0


class CertificateListRequest:
    """The parsed filters, sort order and paging of a request for the certificate list."""

    def __init__(self, query: CertificateListQuery) -> None:
        """Interpret the query. Raises InvalidRequest."""
        words = parse_search_terms(query.q)
        self.issuer = query.issuer
        self.domain = clean_pasted_name(query.domain)
        self.name = query.name
        self.q = fold_for_search(query.q)
        self.serial_spellings = [*map(to_hidden_spelling, words[0])] if len(words) == 1 else []
        self.labels = parse_label_filter(query.label)
        self.sort = query.sort.removeprefix("-")
        self.descending = query.sort.startswith("-")
        self.limit = query.limit or None
        self.offset = query.offset
        # The cursor takes precedence over `offset`, which shifts whenever a certificate is added or deleted.
        self.after = _parse_cursor(query.after, self.sort) if query.after else None
        self.versions = query.versions

    async def select_page(self, service: CertificateService, access: CertificateAccessFilter) -> CertificateListPage:
        """Return the requested page.

        Raises CertificateNotFound if a lookup by issuer and domain finds nothing, and InvalidRequest if versions are
        requested for too many certificates.
        """
        await service.prepare_name_index(access)
        if self.issuer or self.domain or self.name or self.q or self.labels or self.sort:
            find_matches = partial(self._find_matching_certificates, service, access)
            if self.after:
                matches = await SnapshotReader(self.after.newest).get_or_build(find_matches)
            else:
                matches = await find_matches()
            start = bisect_left(matches, True, key=self._is_after_cursor) if self.after else self.offset
            newest = self.after.newest if self.after else await self._find_newest_change_time(matches)
            page = CertificateListPage(matches[self._make_page_slice(start)], start, len(matches), newest)
        elif self.after:
            matches = service.list(access)
            start = bisect_left(matches, True, key=self._is_after_cursor)
            page = CertificateListPage(matches[self._make_page_slice(start)], start, len(matches))
        else:
            certificates, total = service.list_page(access, self._make_page_slice(self.offset))
            page = CertificateListPage(certificates, self.offset, total)
        if self.versions and len(page.certificates) > _MAX_CERTIFICATES_WITH_VERSIONS:
            message = (
                f"'versions=true' works for at most {_MAX_CERTIFICATES_WITH_VERSIONS} certificates at a time: add "
                f"'limit={_MAX_CERTIFICATES_WITH_VERSIONS}' and fetch the list in pages"
            )
            raise InvalidRequest(message, "limit")
        return page

    def _make_page_slice(self, start: int) -> slice:
        return slice(start, None if self.limit is None else start + self.limit)

    def _is_after_cursor(self, certificate: Certificate) -> bool:
        """Return whether a certificate comes after the end of the previous page."""
        assert self.after is not None
        if self.sort:
            sort_value = self._get_sort_key(certificate)
            cursor_value = self._to_sortable_value(self.after.value)
            if sort_value != cursor_value:
                return bool(sort_value < cursor_value if self.descending else sort_value > cursor_value)
        return certificate.key > self.after.key

    def format_link_header(self, page: CertificateListPage) -> str:
        """Return `Link` (RFC 8288) with the first, previous, next and last page; empty without a limit.

        The next page begins after the last certificate of this one, whatever is added or deleted in between.
        """
        if self.limit is None:
            return ""
        after = ""
        if page.certificates:
            last = page.certificates[-1]
            cursor = PagingCursor(last.key, getattr(last, self.sort) if self.sort else "", page.newest)
            after = msgspec.json.encode(cursor).decode()
        return format_page_links(page.start, self.limit, page.total, after)

    async def _find_matching_certificates(
        self, service: CertificateService, access: CertificateAccessFilter
    ) -> Sequence[Certificate]:
        key = ""
        is_lookup = access.owner is not None and self.issuer and self.domain
        if access.owner is not None and (self.name or is_lookup):
            key = service.resolve_id(CertificateId(access.owner, self.issuer, self.domain, self.name)).key
        certificates = list(service.list(access, key))
        if is_lookup and not certificates:
            raise CertificateNotFound(key)
        if is_lookup:
            return certificates
        return await run_in_thread_if(
            len(certificates) > _THREAD_THRESHOLD_CERTIFICATES, self._filter_and_sort, certificates
        )

    def _filter_and_sort(self, certificates: list[Certificate]) -> list[Certificate]:
        """Apply the catalogue's field and label filters, and this route's own rules for search and cursors."""
        if self.issuer or self.name or self.domain:
            field_filter = CertificateFieldFilter(
                issuer=self.issuer, name=self.name, domain=normalize_name(self.domain), literal_domain=self.domain
            )
            certificates = list(filter(field_filter.matches, certificates))
        if self.q:
            certificates = [certificate for certificate in certificates if self._matches_search_text(certificate)]
        if self.labels:
            certificates = [
                certificate
                for certificate in certificates
                if matches_label_filter(_parse_labels_or_empty(certificate), self.labels)
            ]
        if self.after:
            newest = self.after.newest
            certificates = [certificate for certificate in certificates if self._get_change_time(certificate) <= newest]
        if self.sort:
            certificates.sort(key=self._get_sort_key, reverse=self.descending)
        return certificates

    async def _find_newest_change_time(self, certificates: Sequence[Certificate]) -> int:
        newest = 0
        async for certificate in CooperativeIterator(certificates):
            newest = max(newest, self._get_change_time(certificate))
        return newest

    def _get_change_time(self, certificate: Certificate) -> int:
        return getattr(certificate, _CHANGE_TIME_FIELDS[self.sort]) if self.sort in _CHANGE_TIME_FIELDS else 0

    def _matches_search_text(self, certificate: Certificate) -> bool:
        serial = build_hidden_search_text([certificate.serial])
        return any(spelling in serial for spelling in self.serial_spellings) or any(
            self.q in normalize_for_search(getattr(certificate, field)) for field in _SEARCHED_FIELDS
        )

    def _get_sort_key(self, certificate: Certificate) -> Any:
        return self._to_sortable_value(getattr(certificate, self.sort))

    def _to_sortable_value(self, value: Any) -> Any:
        return _parse_sortable_timestamp(value) if self.sort in _TIME_FIELDS else value


def encode_certificate_metadata(
    certificates: Iterable[Certificate], access: CertificateAccessFilter, token_id: str = ""
) -> Iterator[JsonFragments]:
    """Yield the metadata of each certificate as encoded JSON, with the CSRs that the server wants from a token."""
    services = current_services()

    def get_extra_fields(certificate: Certificate) -> Mapping[str, Any]:
        fields = dict(services.certificates.actions.get_warning_fields(certificate, access=access))
        csr_request = services.orders.host_csrs.find_request(certificate, token_id) if token_id else None
        if token_id and certificate.key_token == token_id:
            fields["is_key_holder"] = True
        if csr_request is not None:
            fields["csr_request"] = msgspec.to_builtins(csr_request)
        binding = access.find_binding(certificate)
        if binding and binding.granted_id != certificate.key.partition("/")[2]:
            fields["granted_as"] = binding.granted_id
        elif binding and binding.first_granted_as:
            namesake = services.state.certificates.get(f"{certificate.owner}/{binding.first_granted_as}")
            if namesake is None or not access.covers(namesake):
                fields["granted_as"] = binding.first_granted_as
        return fields

    return services.renewal.plans.encode_list_entries(certificates, get_extra_fields)


def _parse_cursor(text: str, sort: str) -> PagingCursor:
    """Parse a paging cursor. Raises InvalidRequest unless it comes from a list with the same type of sort field."""
    with suppress(msgspec.MsgspecError, UnicodeEncodeError):
        cursor = msgspec.json.decode(text, type=PagingCursor)
        sample_value = getattr(Certificate(), sort) if sort else ""
        if type(cursor.value) is type(sample_value):
            return cursor
    raise build_invalid_cursor_error()


def _parse_labels_or_empty(certificate: Certificate) -> Mapping[str, str]:
    try:
        return parse_labels(certificate.labels)
    except InvalidRequest:  # written by another program
        return {}


def _parse_sortable_timestamp(text: str) -> float:
    try:
        return parse_go_time(text).timestamp()
    except ValueError:
        return float("-inf")
