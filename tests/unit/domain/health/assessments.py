"""Evaluates a certificate from a flat mapping of the fields of `ConditionInputs` and `CertificatePlaces`."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from acme_manager.domain.health.assessment import CertificateAssessment, assess_certificate
from acme_manager.domain.health.condition import CertificateCondition, ConditionInputs
from acme_manager.domain.health.places import CertificatePlaces


def assess(facts: Mapping[str, Any], now: datetime) -> CertificateAssessment:
    places = {name: value for name, value in facts.items() if name in CertificatePlaces.__struct_fields__}
    inputs = {name: value for name, value in facts.items() if name not in places}
    return assess_certificate(ConditionInputs(**inputs), CertificatePlaces(**places), now)


def summarize(facts: Mapping[str, Any], now: datetime) -> CertificateCondition:
    return assess(facts, now).summarize()


def evaluate_condition(inputs: ConditionInputs, now: datetime) -> CertificateCondition:
    return assess_certificate(inputs, CertificatePlaces(), now).condition
