"""The alert for an unrestricted issuer that can't fail over, because its fallback is restricted."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.issuers.defining_files import find_issuer_files
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


def find_blocked_fallbacks(state: NodeState) -> Iterator[Problem]:
    """Yield each issuer that lists a fallback which the server doesn't use."""
    settings = state.sources.deps.settings
    for name, issuer in settings.issuers.items():
        if issuer.blocked_fallbacks:
            yield Problem(
                key=f"blocked fallback {name}",
                code="blocked fallback",
                subject=Subject(ref=Ref(kind=ObjectKind.ISSUER, name=name)),
                names=(name,),
                arguments={"FALLBACK": ",".join(issuer.fallback + issuer.blocked_fallbacks)},
                reason=f"These fallbacks are restricted, and '{name}' is not: {', '.join(issuer.blocked_fallbacks)}",
                defining_files=find_issuer_files(settings.config, name),
                fix=Fix("issuers"),
            )
