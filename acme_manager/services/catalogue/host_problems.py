"""Decides which hosts share an alert, because they have the same problem."""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import NamedTuple

from acme_manager.services.catalogue.host_status import HostStatus

MAX_REASONS_PER_ALERT = 3  # the Hosts page has all


class HostProblemKind(enum.IntEnum):
    """The kinds of alerts about hosts, in the order in which alerts of equal severity are listed."""

    OUTDATED = enum.auto()
    DELETED = enum.auto()
    OFFLINE = enum.auto()
    DISCONNECTED = enum.auto()
    DUPLICATED = enum.auto()
    MANUAL_STEPS = enum.auto()
    CRL = enum.auto()
    UNVERIFIABLE = enum.auto()


class HostProblem(NamedTuple):
    """A problem of a host. All hosts with the same `kind` and `subject` share an alert, the lowest `rank` first."""

    kind: HostProblemKind
    subject: tuple[str, ...] = ()
    rank: float = 0.0


def iter_host_problems(host: HostStatus) -> Iterator[HostProblem]:
    """Yield the problems of a host that cause alerts."""
    if host.doubled:
        yield HostProblem(HostProblemKind.DUPLICATED, (host.alert_key,))
    for crl in host.expiring_crls:
        yield HostProblem(HostProblemKind.CRL, (crl.issuer,), crl.expires_at.timestamp())
    # A disconnected host keeps its alert after a week, because the end of that alert would announce a recovery.
    if host.disconnected_at and host.has_managed_certificates:
        yield HostProblem(HostProblemKind.DISCONNECTED, rank=host.disconnected_at.timestamp())
    elif host.silent and host.has_managed_certificates:
        yield HostProblem(HostProblemKind.OFFLINE, rank=host.reported.timestamp())
    if host.silent and not host.failed_verifications:
        return
    deployments = host.problem_deployments
    if deployments:
        subject = tuple(f"{deployment.use} {deployment.id.key}" for deployment in deployments)
        subject += tuple(f"leaked {deployment.id.key}" for deployment in deployments if deployment.has_leaked_key)
        worst_rank = min(deployment.severity.rank for deployment in deployments)
        yield HostProblem(HostProblemKind.OUTDATED, subject, worst_rank)
    for deployment in host.deleted:
        yield HostProblem(HostProblemKind.DELETED, (host.alert_key, deployment.id.key), deployment.severity.rank)
    if host.undone:  # hosts with one configuration have the same mistakes
        yield HostProblem(HostProblemKind.MANUAL_STEPS, tuple(host.undone[:MAX_REASONS_PER_ALERT]))
    if host.unverifiable_certificates:
        yield HostProblem(HostProblemKind.UNVERIFIABLE)
