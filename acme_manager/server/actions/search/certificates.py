"""Searches current, earlier, deleted and discovered certificates, and the audit log for destroyed certificates."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import attrs

from acme_manager.common.errors import CertificateNotFound
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.text import format_audit_title
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.certificates.wildcards import get_covering_wildcard
from acme_manager.domain.text.search import GlobalQuery, is_unique_identifier
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.audit import AuditFilterQuery, build_audit_search
from acme_manager.server.actions.discovery import matches_discovered_certificate
from acme_manager.server.actions.schemas import format_optional_time
from acme_manager.server.actions.search.certificate_hits import (
    build_current_hit,
    build_deleted_hit,
    build_discovered_hit,
    build_revoked_hit,
    build_version_hit,
)
from acme_manager.server.actions.search.results import SearchHit, SearchHitGroup, SearchKind
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.search.storage_index import SearchCoverage
from acme_manager.server.services.features.search.versions import VersionMatch

_AUDIT_SUBJECT = "Audit log entries"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class CertificateSearch:
    """One search for certificates, with at most `limit` results of each kind."""

    viewer: Viewer
    query: GlobalQuery
    limit: int
    coverage: SearchCoverage

    async def run(self) -> Sequence[SearchHitGroup]:
        """Return the results by kind. Some groups may be empty."""
        groups = await self._find_managed()
        has_current_match = any(group.kind is SearchKind.CURRENT and group.total for group in groups)
        if self._may_read and not (has_current_match or self._is_identified(groups)):
            groups.append(await self._find_revoked())
        if not self.viewer.public:
            groups.append(await self._find_discovered(is_identified=self._is_identified(groups)))
        if self.query.identifiers and self._may_read and not any(group.total for group in groups):
            groups.append(await self._find_audit_entries())
        return groups

    @property
    def _may_read(self) -> bool:
        """Whether the viewer may see deleted certificates and the audit log."""
        return self.viewer.has_scope(Scope.READ)

    def _is_identified(self, groups: Sequence[SearchHitGroup]) -> bool:
        """Return True if the query can mean only one certificate, which has been found."""
        return is_unique_identifier(self.query.identifiers) and any(group.total for group in groups)

    async def _find_managed(self) -> list[SearchHitGroup]:
        current = await self._find_current()
        if self._is_identified([current]):
            return [current]
        deleted = await self._find_deleted()
        if self.query.dns_name and not self.query.identifiers:
            return [current, await self._find_wildcards(), *await self._add_removed_names(deleted)]
        if not self.query.identifiers or self._is_identified([deleted]):
            return [current, await self._find_wildcards(), deleted]
        return await self._add_versions(current, deleted)

    async def _find_current(self) -> SearchHitGroup:
        if self.query.is_short_serial:
            return SearchHitGroup(SearchKind.CURRENT, (), 0)
        catalogue = current_services().monitoring.catalogue.certificates
        matches = await catalogue.search_certificates(self.viewer.read_access, self.query.text, self.limit)
        hits = [await build_current_hit(self.viewer, entry) for entry in matches.best]
        return SearchHitGroup(SearchKind.CURRENT, hits, matches.total)

    async def _find_wildcards(self) -> SearchHitGroup:
        name = self.query.dns_name
        covering = (
            await current_services().features.search.wildcards.get_all(get_covering_wildcard(name)) if name else ()
        )
        access = self.viewer.read_access
        records = [
            record
            async for record in CooperativeIterator(covering)
            if access.covers(record) and name not in collect_certificate_names(record.domain, record.san)
        ]
        records.sort(key=lambda record: record.key)
        return SearchHitGroup(SearchKind.WILDCARD, await self._build_current_hits(records[: self.limit]), len(records))

    async def _add_removed_names(self, deleted: SearchHitGroup) -> list[SearchHitGroup]:
        """Return the earlier and deleted certificates, with the valid versions for a name that an edit has removed."""
        names = {self.query.dns_name, get_covering_wildcard(self.query.dns_name)}
        search = current_services().features.search.versions
        matches = await search.find_by_removed_name(self.viewer.read_access, names, self.coverage)
        listed = {(hit.id, hit.serial) for hit in deleted.first}
        of_current = [match for match in matches if not match.is_deleted]
        of_deleted = [
            match
            for match in matches
            if match.is_deleted and self._may_read and (match.record.key, match.serial) not in listed
        ]
        earlier = SearchHitGroup(SearchKind.EARLIER, (), 0)
        return [await self._append_versions(earlier, of_current), await self._append_versions(deleted, of_deleted)]

    async def _append_versions(self, group: SearchHitGroup, matches: Sequence[VersionMatch]) -> SearchHitGroup:
        hits = [await build_version_hit(self.viewer, match) for match in matches[: self.limit - len(group.first)]]
        return SearchHitGroup(group.kind, [*group.first, *hits], group.total + len(matches))

    async def _find_deleted(self) -> SearchHitGroup:
        if not self._may_read:
            return SearchHitGroup(SearchKind.DELETED, (), 0)
        search = current_services().features.search.deleted
        entries, total = await search.find(self.viewer.read_access, self.query, self.limit, self.coverage)
        return SearchHitGroup(
            SearchKind.DELETED, [await build_deleted_hit(self.viewer, entry) for entry in entries], total
        )

    async def _find_revoked(self) -> SearchHitGroup:
        visible = build_audit_search(self.viewer.read_access, AuditFilterQuery())
        entries = await current_services().features.search.revoked.find(visible, self.query, self.coverage)
        hits = [await build_revoked_hit(self.viewer, entry) for entry in entries[: self.limit]]
        return SearchHitGroup(SearchKind.REVOKED, hits, len(entries))

    async def _add_versions(self, current: SearchHitGroup, deleted: SearchHitGroup) -> list[SearchHitGroup]:
        """Return the current, earlier and deleted certificates, with all versions that have the identifier."""
        earlier = SearchHitGroup(SearchKind.EARLIER, (), 0)
        listed = {(hit.id, hit.serial) for hit in (*current.first, *deleted.first)}
        search = current_services().features.search.versions
        for match in await search.find(self.viewer.read_access, self.query.identifiers, self.coverage):
            if (match.record.key, match.serial) in listed or (match.is_deleted and not self._may_read):
                continue
            if match.is_deleted:
                deleted = self._prepend(deleted, [await build_version_hit(self.viewer, match)])
            elif match.serial == match.record.serial_number:
                current = self._prepend(current, await self._build_current_hits([match.record]))
            else:
                earlier = self._prepend(earlier, [await build_version_hit(self.viewer, match)])
        return [current, earlier, deleted]

    def _prepend(self, group: SearchHitGroup, hits: Sequence[SearchHit]) -> SearchHitGroup:
        return SearchHitGroup(group.kind, [*hits, *group.first][: self.limit], group.total + len(hits))

    async def _build_current_hits(self, records: Sequence[Certificate]) -> Sequence[SearchHit]:
        hits = []
        for record in records:
            with suppress(CertificateNotFound):  # deleted during the search
                entry = await current_services().monitoring.catalogue.certificates.get_entry(record.id)
                if self.viewer.read_access.covers(entry.certificate):
                    hits.append(await build_current_hit(self.viewer, entry))
        return hits

    async def _find_discovered(self, *, is_identified: bool) -> SearchHitGroup:
        query = self.query
        visible = await current_services().features.discovery.list_visible_certificates(self.viewer.read_access)
        matches = []
        without_fingerprint = 0
        async for entry in CooperativeIterator(visible):
            if matches_discovered_certificate(entry, query):
                matches.append(entry)
            elif query.may_be_fingerprint and not entry.sha256:
                without_fingerprint += 1
        if without_fingerprint and not (matches or is_identified):
            self.coverage.gaps["Discovered certificates"] = (
                f"an earlier release has stored {without_fingerprint:,} of them without a fingerprint. Search for the "
                "serial number, or submit the certificates again"
            )
        hits = [build_discovered_hit(self.viewer, entry) for entry in matches[: self.limit]]
        return SearchHitGroup(SearchKind.DISCOVERED, hits, len(matches))

    async def _find_audit_entries(self) -> SearchHitGroup:
        """Search the newest part of the audit log, which is all that remains of a destroyed version."""
        criteria = build_audit_search(self.viewer.read_access, AuditFilterQuery(q=self.query.text))
        hits = []
        with self.coverage.limit_storage_step(_AUDIT_SUBJECT):
            page = await current_services().audit.search(criteria, limit=self.limit)
            hits = [
                SearchHit(
                    id=entry.object,
                    title=entry.object or entry.action,
                    detail=f"{format_audit_title(entry)} · {format_optional_time(entry.at)}",
                    link=build_page_url("audit", q=self.query.text),
                    history_link=build_page_url("audit", object=entry.object),
                )
                for entry in page.entries
            ]
            if not page.complete:
                self.coverage.gaps[_AUDIT_SUBJECT] = (
                    page.storage_error or "only the newest entries were read. Search the audit log for older entries"
                )
        return SearchHitGroup(SearchKind.AUDIT, hits, len(hits))
