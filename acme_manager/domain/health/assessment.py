"""Combines the condition of a certificate with the faults at its places. Each of the two is evaluated once."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

import msgspec
from msgspec.structs import replace

from acme_manager.domain.health.condition import CertificateCondition, ConditionCode, ConditionInputs
from acme_manager.domain.health.condition_rules import is_minor, list_conditions, select_condition
from acme_manager.domain.health.faults import JudgedPlaces, judge_places
from acme_manager.domain.health.place_conditions import describe_deployment_progress, describe_failed_deployments
from acme_manager.domain.health.places import CertificatePlaces


class CertificateAssessment(msgspec.Struct, frozen=True, kw_only=True):
    """What is wrong with a certificate, and with its places, at the time `at`."""

    at: datetime
    inputs: ConditionInputs
    conditions: Sequence[CertificateCondition]  # see `list_conditions`
    condition: CertificateCondition  # describes only the certificate, and is the source of the certificate's alert
    deployment: JudgedPlaces

    def summarize(self) -> CertificateCondition:
        """Return the one condition that the API and filters have for a certificate together with its places."""
        own = self.condition
        summary = describe_failed_deployments(self.deployment, self.at) if is_minor(own) else None
        if summary is None and own.code is ConditionCode.FINE:
            summary = describe_deployment_progress(
                own, self.deployment, self.at, has_acme_client=self.inputs.has_acme_client
            )
        times = (own.until, *self.deployment.iter_transition_times())
        until = min((time for time in times if time is not None and time > self.at), default=None)
        return replace(summary or own, until=until)


def assess_certificate(inputs: ConditionInputs, places: CertificatePlaces, now: datetime) -> CertificateAssessment:
    """Evaluate a certificate and its places."""
    is_site_removed = places.have_only_removed_sites and not inputs.has_acme_client
    inputs = replace(
        inputs,
        is_observed=places.is_observed,
        is_served_elsewhere=places.have_other_certificates and not inputs.has_acme_client,
        hosts_with_removed_site=tuple(places.hosts_with_removed_site) if is_site_removed else (),
    )
    conditions = list_conditions(inputs, now)
    return CertificateAssessment(
        at=now,
        inputs=inputs,
        conditions=conditions,
        condition=select_condition(conditions, inputs, now),
        deployment=judge_places(places, inputs.validity, inputs.plan, now),
    )
