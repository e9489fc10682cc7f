"""Refuses an unconfirmed edit whose new version a holder other than the caller would reject, or could not use.

The edit, the import, the bulk move and their previews all ask `EditHarmFinder`. Renewals and CA failover never do.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import attrs

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.access.origin import API_KEY_ACTOR
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.entries import format_actor_name
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.custody import KeyHolder, Renewer
from acme_manager.domain.certificates.keys import csrs_have_same_key, extract_leaf_public_key
from acme_manager.domain.deployments.deployment import Deployment, PlaceKind
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.versions.model import Flaw, IssuingCa
from acme_manager.domain.versions.trust import compare_cas
from acme_manager.server.services.deployments.downloads import DownloadedCopies
from acme_manager.server.services.deployments.entries import build_acme_client_deployment
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.impact.name_uses import CONFIRMATION_ADVICE, NameUseFinder
from acme_manager.server.services.impact.version_check import VersionChecker
from acme_manager.server.services.runtime.dependencies import NodeDeps

_LOST_ACCESS_REASON = "their tokens don't allow the new names or issuer, so they would get no further version"
_LOST_KEY_REASON = "they don't have the private key of the new CSR, and can't download that key from the server"


@attrs.frozen
class EditHarm:
    """The places that a new version would harm for one reason. `reason` has no final period."""

    places: Sequence[str]
    reason: str

    def describe(self) -> str:
        """Return the places and the reason, as a clause that follows "would affect"."""
        return f"{format_truncated_name_list(self.places)}: {self.reason}"


@attrs.frozen
class _Holder:
    """A place that has a version of the certificate, and will need the next version."""

    place: str
    token_ids: Sequence[str] = ()
    needs_key: bool = False


@attrs.frozen(kw_only=True, eq=False, repr=False)
class EditHarmFinder:
    """Decides which edits need a confirmation. Read-only, uses no storage, and works on every node."""

    deps: NodeDeps
    reports: HostReportRegistry
    downloads: DownloadedCopies
    name_uses: NameUseFinder
    version_checker: VersionChecker

    def reject_harmful_edit(
        self, current: Certificate, edited: Certificate, caller_id: str, revoke: RevocationReason | None = None
    ) -> None:
        """Raise InvalidRequest if an edit loses a name in use, or has any of the harms of `list_harms`."""
        self.name_uses.reject_lost_names(current, edited, caller_id)
        harms = self.list_harms(current, edited, caller_id, revoke)
        if harms:
            affected = ". It would also affect ".join(harm.describe() for harm in harms)
            raise InvalidRequest(
                f"{shorten_id(current.key)} was not changed. The new version would affect {affected}. "
                f"{CONFIRMATION_ADVICE}",
                "allow_in_use",
            )

    def list_harms(
        self, current: Certificate, edited: Certificate, caller_id: str = "", revoke: RevocationReason | None = None
    ) -> list[EditHarm]:
        """Return the holders whose peers may distrust the new CA, that lose their access, or that lack the new key.

        `revoke` is the reason for which the current version is revoked. An edit that replaces a leaked key has no harm,
        because nothing may delay that edit.
        """
        if self.deps.issuers.is_manual(
            edited.next_issuer
        ):  # the edit only yields a CSR, and `find_import_harm` follows
            return []
        distrust = self._describe_distrust(current, edited.next_issuer)
        loses_key = self.takes_key_from_holders(current, edited, caller_id)
        may_lose_access = (current.issuer, current.domain, current.san) != (edited.issuer, edited.domain, edited.san)
        if not (distrust or loses_key or may_lose_access):
            return []
        keeps_key = bool(edited.csr and current.csr) and csrs_have_same_key(current.csr, edited.csr)
        if not keeps_key and self._has_leaked_key(StoredCertificate(certificate=current), revoke):
            return []
        places_by_reason = dict[str, dict[str, None]]()
        for holder in self._iter_other_holders(current, caller_id):
            reason = distrust
            if may_lose_access and self.cuts_off_tokens(holder.token_ids, current, edited):
                reason = _LOST_ACCESS_REASON
            elif loses_key and holder.needs_key:
                reason = _LOST_KEY_REASON
            if reason:
                places_by_reason.setdefault(reason, {})[holder.place] = None
        return [EditHarm(list(places), reason) for reason, places in places_by_reason.items()]

    def find_import_harm(self, current: StoredCertificate, pem: str, ca: IssuingCa, caller_id: str) -> Flaw | None:
        """Return the flaw of an import from another CA, which the peers of other holders may distrust.

        The flaw's reason names the holders. An import that replaces a leaked key has no harm.
        """
        certificate = current.certificate
        source = None if certificate.imported else self.version_checker.find_ca_to_compare(current, "")
        flaw = next(compare_cas(source, ca), None)
        if flaw is None:
            return None
        keeps_key = extract_leaf_public_key(current.cert) == extract_leaf_public_key(pem)
        revoke = self.deps.state.directives.get_requirements(certificate).revoke
        if not keeps_key and self._has_leaked_key(current, revoke):
            return None
        places = list(dict.fromkeys(holder.place for holder in self._iter_other_holders(certificate, caller_id)))
        if not places:
            return None
        return Flaw(flaw.kind, flaw.hold, f"the new version would affect {EditHarm(places, flaw.reason).describe()}")

    def cuts_off_tokens(self, token_ids: Iterable[str], current: Certificate, edited: Certificate) -> bool:
        """Return True if one of a holder's tokens can download a certificate, but none can after the edit."""
        readers = [
            token
            for token in filter(None, map(self.deps.state.tokens.get, token_ids))
            if Scope.READ.is_granted_by(token.scope) and token.read_access.covers(current)
        ]
        return bool(readers) and not any(token.read_access.covers(edited) for token in readers)

    def takes_key_from_holders(self, current: Certificate, edited: Certificate, caller_id: str) -> bool:
        """Return True if an edit has a CSR for a key that the holders of the current key don't have.

        Agents and scripts renew by replacing their CSR, so a token that replaces a CSR takes nothing away.
        """
        if edited.key_holder is not KeyHolder.HOST:
            return False
        if current.is_key_on_server:
            return True
        return self.deps.state.tokens.get(caller_id) is None and not csrs_have_same_key(current.csr, edited.csr)

    def _describe_distrust(self, current: Certificate, issuer: str) -> str:
        """Return why peers may reject a version from an issuer; empty if the edit doesn't choose that issuer."""
        target = self.version_checker.find_configured_ca(issuer)
        if target is None or issuer in {current.next_issuer, self.deps.state.get_renewal_issuer(current)}:
            return ""
        source = self.version_checker.find_ca_to_compare(StoredCertificate(certificate=current), issuer)
        return next((flaw.reason for flaw in compare_cas(source, target)), "")

    def _has_leaked_key(self, stored: StoredCertificate, revoke: RevocationReason | None) -> bool:
        current = stored.certificate
        return (
            revoke is RevocationReason.keyCompromise
            or bool(current.revoked_at or self.deps.state.directives.get_requirements(current).leak_reported_at)
            or self.version_checker.has_compromised_key(stored)
        )

    def _iter_other_holders(self, certificate: Certificate, caller_id: str) -> Iterator[_Holder]:
        """Yield the holders other than the caller. `caller_id` is the ID of the token with which the caller acts."""
        now = self.deps.clock.now()
        holdings = self.reports.list_holdings(certificate)
        own_key = self.name_uses.find_host_of_caller(certificate, holdings, caller_id)
        for host, _ in holdings:
            if host.key != own_key:
                yield _Holder(f"the host {host.report.host}", host.senders, needs_key=True)
        for download in self.downloads.list_deployments(certificate, now, with_pending=True):
            if _is_own_download(download, caller_id):
                continue
            if download.kind is PlaceKind.SCRIPT:
                yield _Holder(f"the API client {download.place}", download.token_ids, download.may_have_key)
            else:  # a person who installs a copy can also install another key
                yield _Holder(f"the downloaded copy '{download.place}'", download.token_ids)
        if certificate.renewer is Renewer.CLIENT:
            yield _Holder(f"the ACME client {build_acme_client_deployment(certificate, now).place}")
        for status in self.name_uses.iter_serving_endpoints(certificate):
            yield _Holder(f"the endpoint {status.endpoint.title}")


def _is_own_download(download: Deployment, caller_id: str) -> bool:
    """Return True if the caller is known to have made a download, and has named no place that uses the copy."""
    if download.key_copy is not None and download.key_copy.has_named_place:
        return False
    if download.actor == API_KEY_ACTOR and not download.key_purpose:
        return False  # any administrator may have made the download
    return format_actor_name(download.actor, download.key_purpose).removeprefix("token ") == caller_id
