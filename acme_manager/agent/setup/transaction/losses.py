"""Decides which differences between the visits before and after a change are losses for clients. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME, NameOutcome
from acme_manager.agent.web_config.model import HTTP_PORT, HTTPS_PORT
from acme_manager.common.tls_probe.judge import CertificateJudge
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.tls_probe.visits import Visit
from acme_manager.domain.certificates.verdict import REJECTION_CODES, Verdict, VerdictCode

_MIN_REDIRECT_STATUS = 300
_MIN_ERROR_STATUS = 400
_UNTRUSTED_CODES = REJECTION_CODES | {VerdictCode.UNKNOWN_ROOT}
_LOST_KEY_TYPE = "clients that support only {key_type} can no longer connect"

Visits = Mapping[NameOutcome, Visit]


class VisitComparer:
    """Compares the visits before and after a change with the plan. `leaves_by_file` has the planned certificates."""

    def __init__(
        self, before: Visits, after: Visits, judge: CertificateJudge, leaves_by_file: Mapping[Path, LeafCertificate]
    ) -> None:
        self._before = before
        self._after = after
        self._judge = judge
        self._leaves_by_file = leaves_by_file
        self._pages_before = _index_by_url(before)
        self._pages_after = _index_by_url(after)

    def find_loss(self, outcome: NameOutcome) -> str:
        """Return what the clients of a name have lost, apart from a valid chain; empty if they have lost nothing."""
        if _is_planned_fallthrough(outcome) or self._is_left_without_certificate(outcome):
            return ""
        before = self._before[outcome]
        after = self._after[outcome]
        plain_url = f"http://{outcome.name}/"
        url = _format_url(outcome)
        had_loop = _is_loop(plain_url if outcome.gains_site else url, self._pages_before)
        if after.is_redirect and _is_loop(url, self._pages_after) and not had_loop:
            return self._describe_loop(outcome)
        if outcome.changes_redirect and after.status:  # the redirect may have hidden an error of the site
            return ""
        if outcome.changes_pages and after.status:
            return ""
        if outcome.gains_site and not outcome.was_covered:  # another name's site has answered before, or none
            plain = self._pages_before.get(plain_url, Visit())
            is_comparable = plain.status < _MIN_REDIRECT_STATUS and after.status != before.status
            return _describe_new_error(plain, after) if is_comparable else ""
        for client in sorted(before.leaves.keys() & after.errors.keys()):
            return f"{client} clients can no longer connect ({after.errors[client]}){_advise_key_type(outcome)}"
        for key_type in self._list_lost_key_types(outcome):
            if any(file.algorithm == key_type and file.match(outcome.name) for file in outcome.after):
                return _LOST_KEY_TYPE.format(key_type=key_type)
        if before.requests_client_certificate and not after.requests_client_certificate and not outcome.gains_site:
            return "the site no longer requests a client certificate"
        is_as_on_port_80 = outcome.gains_site and after.status == self._pages_before.get(plain_url, before).status
        return "" if is_as_on_port_80 else _describe_new_error(before, after)

    def find_rejection(self, outcome: NameOutcome) -> str:
        """Return why clients reject a certificate where they have accepted the previous one; otherwise nothing."""
        if _is_planned_fallthrough(outcome) or outcome.name == UNKNOWN_NAME:
            return ""
        if self._is_left_without_certificate(outcome):
            return "the site has no certificate, so clients can no longer connect"
        old_leaves = self._before[outcome].leaves
        for client, leaf in self._after[outcome].leaves.items():
            if old_leaves.get(client, leaf) == leaf:
                continue
            old = self._judge.judge(old_leaves[client], outcome.name)
            new = self._judge.judge(leaf, outcome.name)
            if new.is_rejected and not old.is_rejected:
                return f"clients reject the certificate ({new.describe(REJECTION_CODES)})"
            lost_trust = describe_lost_trust(old, new)
            if lost_trust:
                return lost_trust
        return ""

    def find_dropped_redirect(self, outcome: NameOutcome) -> str:
        """Return what clients get on port 80 in place of a redirect to HTTPS; empty if no redirect was dropped.

        Once Caddy manages no certificate itself, a `:80` site takes precedence over Caddy's automatic redirects.
        """
        after = self._after[outcome]
        if outcome.has_tls or after.location or not self._before[outcome].location.startswith("https://"):
            return ""
        return (
            f"clients get {after.response} instead of the redirect to HTTPS. Add a site for http://{outcome.name} "
            "that redirects to HTTPS"
        )

    def find_unplanned_redirect(self, outcome: NameOutcome) -> str:
        """Return the loss if a start page has gained a redirect, or its redirect has another target."""
        before = self._before[outcome]
        after = self._after[outcome]
        stays_at_own_site = outcome.has_own_site and not (outcome.gains_site or outcome.is_new_address)
        if not (stays_at_own_site and 0 < before.status < _MIN_ERROR_STATUS and after.is_redirect):
            return ""
        if outcome.changes_pages or (before.is_redirect and before.location == after.location):
            return ""
        gains_https = any(other.name == outcome.name and other.before != other.after for other in self._after)
        is_planned = outcome.changes_redirect or (gains_https and not outcome.has_tls)  # Caddy adds this redirect
        if is_planned and _normalize_url(after.location) == f"https://{outcome.name}/":
            return ""
        return f"clients get {after.response} instead of {before.response}"

    def find_serving_error(self, outcome: NameOutcome, installed: LeafCertificate) -> str:
        """Return why a name doesn't get the installed certificate with its chain; empty if the name gets both."""
        after = self._after[outcome]
        for leaf in after.leaves.values():
            if leaf.fingerprint == installed.fingerprint:
                fault = self._judge.judge(leaf).chain_fault
                is_servers_fault = not self._judge.judge(installed).chain_fault
                return f"the site sends a wrong chain ({fault.reason})" if fault and is_servers_fault else ""
        if after.leaves:
            return "the site still serves another certificate"
        return f"the certificate is not served ({min(after.errors.values())}){_advise_key_type(outcome)}"

    def list_differences(self, outcome: NameOutcome) -> Iterator[str]:
        """Yield the changes that the plan has not announced."""
        before = self._before[outcome]
        after = self._after[outcome]
        planned = {
            self._leaves_by_file[file.path].fingerprint for file in outcome.after if file.path in self._leaves_by_file
        }
        is_known = outcome.before == outcome.after or not outcome.after
        unplanned = after.fingerprints - planned - (before.fingerprints if is_known else set())
        if unplanned and not outcome.loses_certificate:
            yield "the site serves another certificate than planned"
        if outcome.gains_site and after.location.startswith("http://"):
            yield f"the new HTTPS site redirects to {after.location}: change that redirect to https://"
        if outcome.gains_site or outcome.is_new_address or outcome.changes_redirect or _is_planned_fallthrough(outcome):
            return
        for key_type in self._list_lost_key_types(outcome):
            if all(file.algorithm != key_type for file in outcome.before):  # otherwise, the plan has announced this
                yield _LOST_KEY_TYPE.format(key_type=key_type)
        if before.response != after.response:
            yield f"{after.response} instead of {before.response}"
        if after.requests_client_certificate and not before.requests_client_certificate:
            yield "the site now requests a client certificate"

    def _describe_loop(self, outcome: NameOutcome) -> str:
        """Return the loss for a new redirect loop, with the step to take if the planned redirect closes that loop."""
        secure_page = self._pages_after.get(f"https://{outcome.name}/", Visit())
        gains_redirect = any(other.name == outcome.name and other.changes_redirect for other in self._after)
        if gains_redirect and secure_page.location.startswith("http://"):
            return (
                f"the site redirects in a loop, because it sends HTTPS visitors back to {secure_page.location}. "
                "To get HTTPS without the redirect from HTTP, add --no-redirect"
            )
        return f"the site redirects in a loop ({self._after[outcome].response})"

    def _list_lost_key_types(self, outcome: NameOutcome) -> list[str]:
        """Return the key types that a name no longer gets, while the name still gets a certificate."""
        remaining = self._after[outcome].list_key_types(outcome.name)
        return sorted(self._before[outcome].list_key_types(outcome.name) - remaining) if remaining else []

    def _is_left_without_certificate(self, outcome: NameOutcome) -> bool:
        """Return True if the plan has removed a name's last certificate, and no default replaces that certificate.

        With `strict-sni`, HAProxy refuses the handshake instead of serving a certificate that clients reject.
        """
        is_planned = outcome.was_covered and not outcome.after
        return is_planned and bool(self._before[outcome].leaves) and not self._after[outcome].leaves


def describe_lost_trust(old: Verdict, new: Verdict) -> str:
    """Return the loss if a certificate of an unknown CA, such as a staging CA, replaces a trusted certificate."""
    if old.has(*_UNTRUSTED_CODES) or not new.has(VerdictCode.UNKNOWN_ROOT):
        return ""
    return (
        f"the site loses its trusted certificate ({new.describe(_UNTRUSTED_CODES)}). If your clients "
        "trust that CA, add its root certificate to this host's trust store"
    )


def describe_unrestored_visit(before: Visit, restored: Visit) -> str:
    """Return how a visit after a rollback differs from the baseline; empty if the old state is back."""
    if (before.leaves, before.requests_client_certificate) != (restored.leaves, restored.requests_client_certificate):
        return "the TLS handshake differs"
    return _describe_new_error(before, restored)


def _is_planned_fallthrough(outcome: NameOutcome) -> bool:
    """Return True if the plan moves a name to another name's site or certificate, or closes the port."""
    if outcome.is_covered:
        return False
    if outcome.loses_certificate:
        return True
    stays_at_own_site = outcome.has_own_site and not outcome.gains_site
    return outcome.loses_site or (outcome.before != outcome.after and not stays_at_own_site)


def _describe_new_error(before: Visit, after: Visit) -> str:
    if 0 < before.status < _MIN_ERROR_STATUS and not 0 < after.status < _MIN_ERROR_STATUS:
        return f"clients get {after.response} instead of {before.response}"
    return ""


def _advise_key_type(outcome: NameOutcome) -> str:
    lost = {file.algorithm for file in outcome.before} - {"", *(file.algorithm for file in outcome.after)}
    if not lost:
        return ""
    return (
        f". The site's cipher list may require an {min(lost)} certificate: extend the list, or change the "
        "certificate's key type"
    )


def _format_url(outcome: NameOutcome) -> str:
    return _normalize_url(f"{'https' if outcome.has_tls else 'http'}://{outcome.name}:{outcome.address[1]}/")


def _normalize_url(url: str) -> str:
    origin = url.lower().removesuffix("/")
    return origin.removesuffix(f":{HTTPS_PORT if origin.startswith('https:') else HTTP_PORT}") + "/"


def _index_by_url(visits: Visits) -> Mapping[str, Visit]:
    """Return the response for each URL. Of several addresses, one at which the name has its own site counts."""
    outcomes = sorted(visits, key=lambda outcome: outcome.has_own_site)
    return {_format_url(outcome): visits[outcome] for outcome in outcomes if visits[outcome].status}


def _is_loop(url: str, pages: Mapping[str, Visit]) -> bool:
    """Return True if the redirects between this host's start pages never end. No other page is requested."""
    seen = set()
    while url in pages and url not in seen:
        seen.add(url)
        location = pages[url].location
        url = url if location == "/" else _normalize_url(location)
    return url in seen
