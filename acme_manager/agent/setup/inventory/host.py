"""Lists what a migration can propose: one candidate for each certificate in use, and for each site without one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import attrs
import msgspec
from cryptography import x509

from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.file_sets import is_part_of_renewal
from acme_manager.agent.setup.inventory.model import Candidate, ClientCertificate, SkipReason
from acme_manager.agent.setup.inventory.references import SEARCHED_PLACES, PathReference
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.agent.setup.web_servers.host_files import is_chain_only
from acme_manager.agent.site_changes.names import select_valid_names
from acme_manager.agent.site_changes.origins import (
    has_trusted_root,
    is_private_certificate,
    is_publicly_logged,
    looks_purchased,
)
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.certificates.client_validation import TrustStore, is_self_issued
from acme_manager.domain.certificates.keys import (
    UNREADABLE_X509,
    KeyType,
    describe_public_key,
    encryption_to_key_type,
    find_x509_extension,
)
from acme_manager.domain.certificates.names import IdentifierType
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.migration import CurrentCa
from acme_manager.domain.hosts.placeholders import PLACEHOLDER_FILE_NAMES
from acme_manager.domain.text.name_lists import format_truncated_name_list


class HostInventory(msgspec.Struct, frozen=True, kw_only=True):
    """The candidates of a host. `client_certificates` include the certificates that no service was found to use."""

    candidates: Sequence[Candidate]
    client_certificates: Sequence[ClientCertificate]
    problems: Sequence[str]
    searched: Sequence[str] = SEARCHED_PLACES


@attrs.frozen
class _UsedCertificate:
    file: Path
    references: Sequence[PathReference]
    renewal: ClientCertificate | None = None


def take_inventory(places: AgentInstallation) -> HostInventory:
    """Find the host's unmanaged certificates and its sites without a certificate. Raises ConfigInvalid."""
    return build_inventory(HostSurvey(places))


def build_inventory(survey: HostSurvey) -> HostInventory:
    """Return the inventory of a host that has been surveyed. Raises ConfigInvalid."""
    trust = TrustStore(read_trusted_roots(None))
    problems = list(survey.problems)
    mod_md_names = sorted(name for sites in survey.web_servers for name in sites.mod_md_names)
    if mod_md_names:
        problems.append(
            f"Apache's mod_md gets the certificates of {format_truncated_name_list(mod_md_names)}, so these sites are "
            "not proposed. To migrate a site, first replace its MDomain line with SSLCertificateFile and "
            "SSLCertificateKeyFile lines for the present files"
        )
    groups = defaultdict(list)
    for used in _list_used_certificates(survey):
        leaf = LeafCertificate.from_certificate(survey.read_chain(used.file)[0])
        if not leaf.client_only:
            groups[leaf.names, leaf.key_type].append(used)
    candidates = []
    for group in groups.values():
        try:
            candidates.append(_build_candidate(survey, group, trust))
        except UNREADABLE_X509 as error:
            problems.append(f"the certificate in {group[0].file} can't be read: {error}")
    candidates += _list_site_candidates(survey)
    return HostInventory(
        candidates=sorted((candidate for candidate in candidates if candidate.names), key=lambda item: item.names[0]),
        client_certificates=survey.client_certificates,
        problems=problems,
    )


def find_trusted_file(places: AgentInstallation, names: Sequence[str], own_files: Iterable[Path]) -> str:
    """Return a trusted certificate among `own_files`, or one that a service other than a site has for these names."""
    trust = TrustStore(read_trusted_roots(None))
    for file in own_files:
        chain = read_chain(file)
        if chain and has_trusted_root(chain, trust):
            return str(file)
    for candidate in take_inventory(places).candidates:
        if candidate.is_trusted and candidate.targets and any(is_name_covered(names, name) for name in candidate.names):
            return candidate.file
    return ""


def _list_used_certificates(survey: HostSurvey) -> Iterator[_UsedCertificate]:
    attributed = set[PathReference]()
    for certificate in survey.client_certificates:
        references = survey.find_readers(certificate).references
        attributed.update(references)
        references = [reference for reference in references if not is_chain_only(reference.real_path)]
        if references:
            yield _UsedCertificate(Path(certificate.file), references, certificate)
    for reference in survey.list_unmanaged_references():
        is_placeholder = reference.real_path.name in PLACEHOLDER_FILE_NAMES
        if reference in attributed or is_placeholder or not survey.read_chain(reference.path):
            continue
        location = Path(reference.user.location)
        if not any(is_part_of_renewal(location, certificate) for certificate in survey.client_certificates):
            yield _UsedCertificate(reference.path, [reference])


def _build_candidate(survey: HostSurvey, group: Sequence[_UsedCertificate], trust: TrustStore) -> Candidate:
    """Return one candidate for certificates with the same names and key algorithm."""
    leaf = survey.read_chain(group[0].file)[0]
    renewals = [used.renewal for used in group if used.renewal]
    common_names = leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
    main_names = {*(str(name.value).lower() for name in common_names), *(renewal.name for renewal in renewals)}
    names = sorted(LeafCertificate.from_certificate(leaf).names, key=lambda name: (name not in main_names, name))
    key_type = encryption_to_key_type(describe_public_key(leaf.public_key()))
    reasons = (_find_skip_reason(survey.read_chain(used.file), used.renewal, trust) for used in group)
    users = survey.list_users(reference for used in group for reference in used.references)
    return Candidate(
        names=select_valid_names(names, IdentifierType.DNS, IdentifierType.IP),
        users=users,
        key_type=key_type if key_type.upper() in KeyType.__members__ else "",
        file=str(group[0].file),
        is_trusted=any(has_trusted_root(survey.read_chain(used.file), trust) for used in group),
        renewals=renewals,
        reason=next(filter(None, reasons), None),
        ca=_describe_ca(survey, group, trust),
    )


def _describe_ca(survey: HostSurvey, group: Sequence[_UsedCertificate], trust: TrustStore) -> CurrentCa | None:
    """Return the CA of a group, and prefer a private CA. Returns None for a self-signed certificate."""
    cas = []
    for used in group:
        chain = survey.read_chain(used.file)
        leaf = chain[0]
        if is_self_issued(leaf):
            continue
        key_id = find_x509_extension(leaf, x509.AuthorityKeyIdentifier)
        ca = CurrentCa(
            name=leaf.issuer.rfc4514_string(),
            key_id=key_id.key_identifier.hex() if key_id and key_id.key_identifier else "",
            acme_host=used.renewal.acme_host if used.renewal else "",
            is_private=not is_publicly_logged(leaf) and has_trusted_root(chain, trust),
        )
        cas.append(ca)
    return max(cas, key=lambda ca: ca.is_private, default=None)


def _find_skip_reason(
    chain: Sequence[x509.Certificate], renewal: ClientCertificate | None, trust: TrustStore
) -> SkipReason | None:
    if is_private_certificate(chain, lambda: trust):
        return SkipReason.PRIVATE
    if renewal is None and looks_purchased(chain[0]):
        return SkipReason.PURCHASED
    return None


def _list_site_candidates(survey: HostSurvey) -> Iterator[Candidate]:
    """Yield the sites without a certificate, unless another web server, such as a proxy, has their certificate.

    A site whose certificate file is missing counts too. The web server's configuration test later reports that file.
    """
    taken_names = {name for sites in survey.web_servers for name in (*sites.covered_names, *sites.mod_md_names)}
    for sites in survey.web_servers:
        for site_names, file in sites.site_files:
            valid_names = select_valid_names(filter(str.isascii, site_names), IdentifierType.DNS)
            names = [name for name in valid_names if name not in taken_names]
            taken_names.update(names)
            user = msgspec.structs.replace(sites.user, location=str(file))
            yield Candidate(names=names, users=[user], reason=SkipReason.NO_TLS)
