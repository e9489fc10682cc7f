"""The status of a certificate that a monitored endpoint does not serve yet."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.endpoints.state import EndpointEvidence
from acme_manager.domain.health.condition import CertificateCondition, ConditionCode
from acme_manager.domain.health.status import choose_unverified_label
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from tests.unit.domain.health.assessments import assess


@pytest.mark.parametrize(
    ("facts", "label"),
    [
        ({"host_key": True}, "Not verified"),
        ({}, "Not verified"),
        ({"has_acme_client": True}, "Deploying"),
        ({"hosts": {HostDeploymentStatus.CURRENT: ["web"]}}, "Deploying"),
    ],
)
def test_manually_installed_certificate_is_never_deploying(facts, label):
    assessment = assess(
        dict(facts, validity=None, endpoint_evidence=EndpointEvidence.INSUFFICIENT), datetime(2026, 9, 1, tzinfo=UTC)
    )
    condition = CertificateCondition(code=ConditionCode.UNSEEN, severity=Severity.QUIET, sentence="")
    assert choose_unverified_label(assessment.inputs, assessment.deployment.places, condition) == label
