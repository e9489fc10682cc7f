"""The result of an impact analysis, with the summary that the API, the CLI and the web UI show."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Sequence
from datetime import datetime

import msgspec

from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

MAX_LISTED_DEPENDENTS = 100
_NOT_IN_USE_SUMMARY = "No host, ACME client or API client is known to depend on it."
_MISSING_EVIDENCE_SUMMARY = "There may be other dependents, because {}."


class ImpactAction(enum.StrEnum):
    """The action whose impact is analyzed."""

    DELETE = "delete"
    REVOKE = "revoke"
    REVOKE_EARLIER = "revoke_earlier"
    REPLACE = "replace"
    REPLACE_KEEPING_ACCOUNTS = "replace_keeping_accounts"
    RETIRE = "retire"
    RENAME = "rename"
    TRANSFER = "transfer"
    UPDATE = "update"


class DependentKind(enum.StrEnum):
    """How the server knows about a dependent: from its reports, its orders, its downloads, or endpoint checks."""

    HOST = "host"
    ACME_CLIENT = "acme_client"
    API_CLIENT = "api_client"
    ENDPOINT = "endpoint"


_SUMMARY_PREFIXES = {
    DependentKind.HOST: "On hosts",
    DependentKind.ACME_CLIENT: "ACME clients",
    DependentKind.API_CLIENT: "API clients",
    DependentKind.ENDPOINT: "Endpoints",
}


class Dependent(msgspec.Struct, frozen=True, kw_only=True):
    """A host, client or monitored endpoint that an action affects.

    - `certificate`: the ID of the certificate that it uses; empty if it only uses a token.
    - `service`: the endpoint at which the agent verifies the certificate, if any.
    - `effect`: what happens to it, as a sentence.
    - `outage_at`: when it stops working unless somebody acts; null if it recovers automatically.
    """

    kind: DependentKind
    owner: str
    name: str
    certificate: str = ""
    service: str = ""
    last_seen: datetime | None
    effect: str
    outage_at: datetime | None

    @property
    def key(self) -> tuple[str, ...]:
        """The values that identify the dependent in several impacts."""
        return self.kind, self.owner, self.name, self.certificate, self.service

    @property
    def label(self) -> str:
        """The name with the service, such as `web1 (localhost:443)`."""
        return f"{self.name} ({self.service})" if self.service else self.name


class PossibleDependent(Dependent, frozen=True):
    """A dependent whose outage depends on facts that the server lacks, such as the names that clients request."""


class ReplacedDependent(Dependent, frozen=True):
    """A host that has the certificate's files, but serves other certificates for all of its names."""


class Impact(msgspec.Struct, frozen=True, kw_only=True):
    """What an action on one object affects, according to the last reports, orders and downloads.

    - `exists`: false if the server has no such object, or the caller may not see it.
    - `serial`: of a certificate, the serial number of its current version.
    - `revokes`: true if a deletion revokes the certificate, as a private CA's client certificate.
    - `in_use`: true if the server knows a dependent.
    - `usage_unknown`: true if there may be other dependents, because records of use are lost or unreadable.
    - `dependents`: the first 100 of `dependent_count`, the earliest outage first.
    - `hosts`: the names of the hosts among the listed dependents.
    - `tokens`: the IDs of the tokens that stop working.
    - `outage_at`: the earliest outage; null if every dependent recovers automatically.
    - `warnings`: sentences about a pinned key that is replaced, and about other records that are affected.
    - `lost_names`: of a certificate's update, the lost names in use, for which the update needs `allow_in_use`.
    - `needs_confirmation`: true if the server refuses a certificate's update without `allow_in_use`, for any reason.
    """

    kind: str
    id: str
    exists: bool = True
    serial: str = ""
    revokes: bool = False
    in_use: bool
    usage_unknown: bool = False
    summary: str
    dependents: Sequence[Dependent] = ()
    dependent_count: int = 0
    hosts: Sequence[str] = ()
    tokens: Sequence[str] = ()
    outage_at: datetime | None = None
    warnings: Sequence[str] = ()
    lost_names: Sequence[str] = ()
    needs_confirmation: bool = False


class AffectedRecords(msgspec.Struct, frozen=True):
    """A sentence about records that an action affects, and whether these records mean that the object is in use."""

    sentence: str
    counts_as_use: bool
    is_summary: bool = False  # the sentence belongs in the summary, and is not a warning


class VersionUsage(msgspec.Struct, frozen=True):
    """The serial numbers and fingerprints of the versions in use, and a clause that says why there may be others."""

    identifiers: frozenset[str] = frozenset()
    missing_evidence: str = ""


def build_missing_impact(kind: str, object_id: str) -> Impact:
    """Return the impact of an action on an object that the server does not have."""
    return Impact(kind=kind, id=object_id, exists=False, in_use=False, summary=f"The server has no such {kind}.")


def build_impact(
    kind: str,
    object_id: str,
    dependents: Iterable[Dependent],
    now: datetime,
    *,
    tokens: Sequence[str] = (),
    records: Sequence[AffectedRecords] = (),
    missing_evidence: str = "",
) -> Impact:
    """Return the impact on these dependents and records. Only this function decides whether an object is in use.

    `missing_evidence` is a clause that says why there may be other dependents.
    """
    by_urgency = sorted(
        dependents, key=lambda dependent: (dependent.outage_at is None, dependent.outage_at or now, dependent.label)
    )
    listed = by_urgency[:MAX_LISTED_DEPENDENTS]
    outage_at = by_urgency[0].outage_at if by_urgency else None
    sentences = [affected.sentence for affected in records if affected.is_summary]
    if by_urgency or not sentences:
        sentences.insert(0, _summarize(by_urgency, outage_at, now, missing_evidence))
    elif missing_evidence:
        sentences.append(_MISSING_EVIDENCE_SUMMARY.format(missing_evidence))
    return Impact(
        kind=kind,
        id=object_id,
        in_use=bool(by_urgency) or any(affected.counts_as_use for affected in records),
        usage_unknown=bool(missing_evidence),
        summary=" ".join(sentences),
        dependents=listed,
        dependent_count=len(by_urgency),
        hosts=list(dict.fromkeys(dependent.name for dependent in listed if dependent.kind is DependentKind.HOST)),
        tokens=tokens,
        outage_at=outage_at,
        warnings=[affected.sentence for affected in records if not affected.is_summary],
    )


def _summarize(
    dependents: Sequence[Dependent], outage_at: datetime | None, now: datetime, missing_evidence: str
) -> str:
    if not dependents:
        return (
            f"Usage unknown: no dependent is recorded, but {missing_evidence}."
            if missing_evidence
            else _NOT_IN_USE_SUMMARY
        )
    users = [dependent for dependent in dependents if not isinstance(dependent, ReplacedDependent)]
    sentences = ["In use."] if users else []
    for kind, prefix in _SUMMARY_PREFIXES.items():
        labels = dict.fromkeys(dependent.label for dependent in users if dependent.kind is kind)
        if labels:
            sentences.append(f"{prefix}: {format_truncated_name_list(labels)}.")
    idle_hosts = dict.fromkeys(dependent.name for dependent in dependents if isinstance(dependent, ReplacedDependent))
    if idle_hosts:
        sentences.append(f"Installed on {format_truncated_name_list(idle_hosts)}, but not seen in use there.")
    if outage_at is None:
        sentences.append("No lasting outage is expected.")
    else:
        earliest = (dependent for dependent in dependents if dependent.outage_at == outage_at)
        is_only_possible = all(isinstance(dependent, PossibleDependent) for dependent in earliest)
        start = "immediately" if outage_at <= now else format_utc_time(outage_at)
        sentences.append(f"{'Possible' if is_only_possible else 'First'} outage: {start}.")
    if missing_evidence:
        sentences.append(_MISSING_EVIDENCE_SUMMARY.format(missing_evidence))
    return " ".join(sentences)
