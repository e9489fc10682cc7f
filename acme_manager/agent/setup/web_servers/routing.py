"""Predicts which certificate each name gets, and compares the predictions from before and after a change."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import lru_cache
from pathlib import Path

import msgspec

from acme_manager.agent.setup.web_servers.key_types import NameMatch, SiteCertificate, find_best_match
from acme_manager.agent.web_config.model import ANY_ADDRESS, ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS, HTTPS_PORT
from acme_manager.domain.certificates.wildcards import is_name_covered

Address = tuple[str, int]
ANY_HOSTS = frozenset({ANY_ADDRESS, ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS})
_MAX_SHARED_OUTCOMES = 8192
_PREFIX_PATTERN = re.compile(r"[\w-]+\.\*")
REPLACE_ADVICE = "To switch to the wildcard, get a new install command, and end it with `sudo sh -s -- --replace`"
UNKNOWN_NAME = ""
"""Stands for all names that no site and no certificate has, and for clients without SNI."""


class Listener(msgspec.Struct, frozen=True):
    """The names that are known at one address, and the function that returns the certificates for any name."""

    names: frozenset[str]
    select_certificates: Callable[[str], Sequence[SiteCertificate]] = lambda _name: ()
    site_names: frozenset[str] = frozenset()  # without the names that only certificates have
    reaches_site: Callable[[str], bool] = lambda _name: True
    has_tls: bool = True
    proxy_protocol: bool = False
    strict_sni: bool = False  # a name without a certificate gets a refused handshake
    has_automatic_https: bool = False  # the web server obtains a certificate for a site without a certificate file
    redirected_names: frozenset[str] = frozenset()  # that the agent's redirect sends to HTTPS
    site_files: Sequence[tuple[Sequence[str], Path]] = ()  # the names and the file of each site


_NO_LISTENER = Listener(frozenset())


class NameOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The certificates that a name gets at one address, before and after a change. Clients prefer the first."""

    name: str
    address: Address
    before: tuple[SiteCertificate, ...]
    after: tuple[SiteCertificate, ...]
    has_tls: bool = True
    proxy_protocol: bool = False
    strict_sni: bool = False  # an empty `after` means a refused handshake, and not an unknown certificate
    is_configured: bool = False  # a site has the name, at any address
    has_own_site: bool = False  # a site at this address has the name after the change
    reaches_site: bool = True  # without any site, Caddy sends a matching certificate and an empty page
    is_new_address: bool = False
    gains_site: bool = False  # the name's site on port 80 gets this address
    loses_site: bool = False
    loses_certificate: bool = False  # the name's site stays without a certificate for the name
    changes_redirect: bool = False  # the name gains or loses the agent's redirect to HTTPS
    changes_pages: bool = False  # the name's site gets a person's edit, which may deny or redirect any request

    @property
    def was_covered(self) -> bool:
        """Whether the name got a certificate for that name before the change."""
        return any(is_name_covered(certificate.names, self.name) for certificate in self.before)

    @property
    def is_covered(self) -> bool:
        """Whether the name gets a certificate for that name after the change."""
        return any(is_name_covered(certificate.names, self.name) for certificate in self.after)

    @property
    def is_changing(self) -> bool:
        """Whether the name gets another site, certificate or redirect."""
        changes_site = self.is_new_address or self.gains_site or self.loses_site or self.changes_redirect
        return changes_site or self.before != self.after

    @property
    def breaks_name(self) -> bool:
        """Whether a name that may be in use gets a hostname mismatch. A wildcard is no sign that its apex is in use."""
        is_in_use = self.is_configured or find_best_match(self.before, self.name) is NameMatch.EXACT
        return is_in_use and self.was_covered and not self.is_covered and "*" not in self.name

    def gets_file(self, file: Path) -> bool:
        """Return True if the name gets this certificate after the change."""
        return any(certificate.path == file for certificate in self.after)

    def find_overriding_file(self, new: SiteCertificate) -> Path | None:
        """Return the certificate for the exact name that stays although a wildcard of `new` covers the name."""
        if new.match(self.name) is not NameMatch.WILDCARD:
            return None
        exact = (certificate.path for certificate in self.after if certificate.match(self.name) is NameMatch.EXACT)
        return next(exact, None)


def compare_listeners(
    before: Mapping[Address, Listener], after: Mapping[Address, Listener], new_names: Collection[str]
) -> Sequence[NameOutcome]:
    """Return the outcome for every known name at every address."""
    configured = {name for listener in before.values() for name in listener.site_names}
    plain_names = {name for listener in before.values() if not listener.has_tls for name in listener.site_names}
    outcomes = []
    for address, known in {**before, **after}.items():
        previous = _find_listener(before, address)
        listener = _find_listener(after, address)
        names = {*listener.names, *previous.names, *new_names, *_complete_prefix_patterns(listener.names, new_names)}
        if address[1] == HTTPS_PORT:
            names |= plain_names
        elif not known.has_tls:
            names |= configured
        added_names = (listener.site_names - previous.site_names) & plain_names
        removed_names = previous.site_names - listener.site_names
        changed_redirects = previous.redirected_names ^ listener.redirected_names
        falls_back_to_default = not (listener.strict_sni or listener.has_automatic_https)
        for name in sorted({*names, UNKNOWN_NAME}):
            old_certificates = sort_by_client_preference(previous.select_certificates(name))
            certificates = sort_by_client_preference(listener.select_certificates(name))
            site_name = name if name in listener.site_names else UNKNOWN_NAME
            outcome = NameOutcome(
                name=name,
                address=address,
                before=old_certificates,
                after=certificates,
                has_tls=known.has_tls,
                proxy_protocol=known.proxy_protocol,
                strict_sni=listener.strict_sni,
                is_configured=name in configured,
                has_own_site=name in listener.site_names,
                reaches_site=listener.reaches_site(name),
                is_new_address=previous is _NO_LISTENER,
                gains_site=name in added_names,
                loses_site=listener is _NO_LISTENER or name in removed_names,
                loses_certificate=falls_back_to_default and bool(old_certificates) and not certificates,
                changes_redirect=site_name in changed_redirects or is_name_covered(changed_redirects, name),
            )
            outcomes.append(_share_outcome(outcome))
    return outcomes


@lru_cache(_MAX_SHARED_OUTCOMES)
def _share_outcome(outcome: NameOutcome) -> NameOutcome:
    """Return one instance for equal outcomes. The plan of each certificate has the outcomes of all names."""
    return outcome


def _complete_prefix_patterns(site_names: Iterable[str], new_names: Iterable[str]) -> set[str]:
    """Return the names that match both a site such as `mail.*` and a wildcard of the new certificate."""
    labels = [name.removesuffix(".*") for name in site_names if _PREFIX_PATTERN.fullmatch(name)]
    return {name.replace("*", label) for name in new_names if name.startswith("*.") for label in labels}


def find_listening_host(host: str, listening_hosts: Collection[str]) -> str:
    """Return which of the addresses on one port gets the connections to an address; empty if none gets them."""
    candidates = (host, ANY_IPV6_ADDRESS if ":" in host else ANY_IPV4_ADDRESS, ANY_ADDRESS)
    return next((candidate for candidate in candidates if candidate in listening_hosts), "")


def list_hosts_behind(host: str, listening_hosts: Collection[str], candidates: Iterable[str]) -> Sequence[str]:
    """Return one of the addresses on a port, followed by the specific `candidates` whose connections it also gets."""
    others = set(candidates) - ANY_HOSTS - {host}
    return [host, *sorted(other for other in others if find_listening_host(other, listening_hosts) == host)]


def _find_listener(listeners: Mapping[Address, Listener], address: Address) -> Listener:
    host, port = address
    listening_hosts = [other_host for other_host, other_port in listeners if other_port == port]
    return listeners.get((find_listening_host(host, listening_hosts), port), _NO_LISTENER)


def sort_by_client_preference(certificates: Iterable[SiteCertificate]) -> tuple[SiteCertificate, ...]:
    """Return the certificates with ECDSA before RSA."""
    return tuple(sorted(certificates, key=lambda certificate: certificate.algorithm != "ECDSA"))


def merge_outcomes(consecutive_outcomes: Iterable[Sequence[NameOutcome]]) -> Sequence[NameOutcome]:
    """Return the outcomes of consecutive changes to one web server, without the states between the changes."""
    merged: dict[tuple[str, Address], NameOutcome] = {}
    for outcomes in consecutive_outcomes:
        for outcome in outcomes:
            earlier = merged.setdefault((outcome.name, outcome.address), outcome)
            if earlier.after != outcome.after or outcome.gains_site:
                gains_site = earlier.gains_site or outcome.gains_site
                merged[outcome.name, outcome.address] = msgspec.structs.replace(
                    earlier, after=outcome.after, gains_site=gains_site
                )
    return list(merged.values())


def format_outcome_notes(outcomes: Sequence[NameOutcome], *certificates: SiteCertificate) -> Sequence[str]:
    """Return notes on the other names that change their certificate, and on covered names that get no new one."""
    new_files = {certificate.path for certificate in certificates}
    new_names = {name for certificate in certificates for name in certificate.names}
    served_names = {outcome.name for outcome in outcomes if not new_files.isdisjoint(_list_files(outcome.after))}
    outcomes = [outcome for outcome in outcomes if outcome.has_tls]
    https_names = {outcome.name for outcome in outcomes if outcome.was_covered or outcome.is_covered}
    changed = []
    kept = []
    for outcome in sorted(outcomes, key=lambda outcome: outcome.name == UNKNOWN_NAME):
        label = f"  {outcome.name or 'names without a site'} on port {outcome.address[1]}"
        is_requested = any(new.path in new_files and outcome.name in new.names for new in outcome.after)
        is_first_default = not (outcome.before or outcome.gains_site or outcome.name in https_names)
        opens_ipv6 = outcome.is_new_address and ":" in outcome.address[0]
        if opens_ipv6 and outcome.name in https_names and not outcome.is_covered:
            continue  # the port is opened for IPv6 only if such a name has no IPv6 address
        if _list_files(outcome.before) == _list_files(outcome.after):
            if outcome.name not in served_names and is_name_covered(new_names, outcome.name):
                kept.append(f"{label}: {_format_files(outcome.after, new_files)}")
        elif not (is_requested or is_first_default):
            change = f"{_format_files(outcome.before, new_files)} -> {_format_files(outcome.after, new_files)}"
            changed.append(f"{label}: {change}{_format_mismatch_warning(outcome)}")
    notes = ["No other name changes its certificate."]
    if changed:
        notes = ["\n".join(["These other names will change their certificate:", *dict.fromkeys(changed)])]
    if kept:
        heading = "These names will not get the new certificate, although the certificate covers them:"
        notes.append("\n".join([heading, *dict.fromkeys(kept)]))
    wildcards = [new for new in certificates if any(name.startswith("*") for name in new.names)]
    if any(outcome.find_overriding_file(new) for new in wildcards for outcome in outcomes):
        notes.append(f"A certificate for the exact name takes precedence. {REPLACE_ADVICE}.")
    return notes


def _list_files(certificates: Sequence[SiteCertificate]) -> Sequence[Path]:
    return [certificate.path for certificate in certificates]


def _format_files(certificates: Sequence[SiteCertificate], new_files: set[Path]) -> str:
    files = ("the new certificate" if new_files == {file} else str(file) for file in _list_files(certificates))
    return " and ".join(files) or "no certificate file"


def _may_have_had_valid_https(outcome: NameOutcome) -> bool:
    """Return False if a name's clients have certainly found no valid certificate before the change."""
    if not outcome.before:
        return not outcome.gains_site
    is_pattern = not set(outcome.name).isdisjoint("*?~")
    return any(
        certificate.is_usable
        and (is_pattern or not certificate.names or is_name_covered(certificate.names, outcome.name))
        for certificate in outcome.before
    )


def _format_mismatch_warning(outcome: NameOutcome) -> str:
    if outcome.name == UNKNOWN_NAME or (outcome.after and is_name_covered(outcome.after[0].names, outcome.name)):
        return ""
    if not _may_have_had_valid_https(outcome):
        return ""
    if outcome.name.startswith("*"):
        return "\n    Warning: names below this wildcard get TLS errors, unless they have their own site."
    return "\n    Warning: clients will get TLS errors. If the name is in use, first give the name its own site."


def choose_local_address(addresses: Sequence[Address]) -> str:
    """Return the `host:port` at which this host reaches a site; empty if the site has no address."""
    if not addresses:
        return ""
    host, port = min(addresses, key=lambda address: address[0] not in {ANY_ADDRESS, ANY_IPV4_ADDRESS})
    if host in ANY_HOSTS:
        host = "::1" if host == ANY_IPV6_ADDRESS else "127.0.0.1"
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
