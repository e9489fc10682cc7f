"""The alerts for certificates from which an edit has taken names or DNS credentials."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec

from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.impact.losses import CertificateLosses, LossKind
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


class LostCredentials(msgspec.Struct, ProblemFacts, frozen=True):
    """The certificates that can no longer use one set of DNS credentials."""

    certificate_keys: Sequence[str]


async def find_lost_names(state: NodeState) -> Iterable[Problem]:
    """Return the certificates that scripts download, and that have lost names without a confirmation."""
    return [
        Problem(
            key=f"lost names {certificate.key}",
            code="lost names",
            subject=Subject(ref=certificate.ref, resource=certificate),
            names=(shorten_id(certificate.key),),
            reason=f"The removed names include {format_truncated_name_list(loss.names)}",
            since=loss.at,
            fix=Fix(build_certificate_page_url(certificate.id)),
        )
        for certificate, loss in await CertificateLosses(state.sources.deps, LossKind.NAMES).list_active()
    ]


async def find_lost_credentials(state: NodeState) -> Iterable[Problem]:
    """Return each set of DNS credentials that certificates can no longer use."""
    keys_by_credentials = defaultdict[str, list[str]](list)
    for certificate, loss in await CertificateLosses(state.sources.deps, LossKind.DNS_CREDENTIALS).list_active():
        keys_by_credentials[loss.credentials].append(certificate.key)
    return [
        Problem(
            key=f"lost credentials {name}",
            code="lost credentials",
            names=(name,),
            reason=f"The affected certificates include {format_truncated_name_list(keys)}",
            fix=Fix("dns"),
            facts=LostCredentials(keys),
        )
        for name, keys in keys_by_credentials.items()
    ]
