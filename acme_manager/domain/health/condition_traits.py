"""What each condition code means for badges, for the outage forecast and for the keys of problems."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.health.status_labels import (
    DEPLOYED_LABEL,
    DEPLOYING_LABEL,
    NOT_DEPLOYED_LABEL,
    NOT_VERIFIED_LABEL,
    OUTDATED_ON_HOST_LABEL,
)


class ConditionTraits(NamedTuple):
    """The properties that all conditions with one code share.

    - `severity`: of the badge in summaries of many certificates.
    - `stops_renewals`: the condition explains an overdue renewal, and an outage begins at expiry.
    - `has_renewal_key`: the problem keeps one key from the first failed renewal to the expiry. Silences and the
      notification history store that key, so never change this value for a released code.
    """

    severity: Severity
    label: str
    stops_renewals: bool
    has_renewal_key: bool = False


CONDITION_TRAITS: Mapping[ConditionCode, ConditionTraits] = {
    ConditionCode.EXPIRED: ConditionTraits(Severity.BAD, "Expired", stops_renewals=False, has_renewal_key=True),
    ConditionCode.REVOKED: ConditionTraits(Severity.BAD, "Revoked", stops_renewals=False),
    ConditionCode.UNTRUSTED: ConditionTraits(Severity.BAD, "Untrusted", stops_renewals=False),
    ConditionCode.FAILING: ConditionTraits(Severity.BAD, "Renewal failed", stops_renewals=True, has_renewal_key=True),
    ConditionCode.LATE: ConditionTraits(Severity.BAD, "Renewal overdue", stops_renewals=False, has_renewal_key=True),
    ConditionCode.KEY_DISCLOSED: ConditionTraits(Severity.BAD, "Key exposed", stops_renewals=False),
    ConditionCode.MANUAL_RENEWAL: ConditionTraits(Severity.WARN, "Manual renewal due", stops_renewals=False),
    ConditionCode.NO_ISSUER: ConditionTraits(Severity.WARN, "Issuer missing", stops_renewals=True),
    ConditionCode.UNRENEWABLE: ConditionTraits(
        Severity.WARN, "Not renewable", stops_renewals=True, has_renewal_key=True
    ),
    ConditionCode.NOT_SERVED: ConditionTraits(Severity.WARN, NOT_DEPLOYED_LABEL, stops_renewals=False),
    ConditionCode.OLD_SERVED: ConditionTraits(Severity.WARN, OUTDATED_ON_HOST_LABEL, stops_renewals=False),
    ConditionCode.NOT_INSTALLED: ConditionTraits(Severity.WARN, OUTDATED_ON_HOST_LABEL, stops_renewals=False),
    ConditionCode.REQUEST_FAILED: ConditionTraits(Severity.WARN, "Request failed", stops_renewals=False),
    ConditionCode.REMOVED: ConditionTraits(Severity.WARN, "Removed from storage", stops_renewals=False),
    ConditionCode.HELD: ConditionTraits(Severity.WARN, "Renewal on hold", stops_renewals=True),
    ConditionCode.PAUSED: ConditionTraits(Severity.QUIET, "Renewal paused", stops_renewals=True, has_renewal_key=True),
    ConditionCode.UNKNOWN: ConditionTraits(Severity.WARN, "Unknown expiry", stops_renewals=False),
    ConditionCode.WAITING: ConditionTraits(
        Severity.BUSY, "Renewal waiting", stops_renewals=False, has_renewal_key=True
    ),
    ConditionCode.DUE: ConditionTraits(Severity.BUSY, "Renewal due", stops_renewals=False),
    ConditionCode.RENEWING: ConditionTraits(Severity.BUSY, "In progress", stops_renewals=False),
    ConditionCode.ARRIVING: ConditionTraits(Severity.BUSY, DEPLOYING_LABEL, stops_renewals=False),
    ConditionCode.ISSUED: ConditionTraits(Severity.QUIET, "Issued", stops_renewals=False),
    ConditionCode.UNSEEN: ConditionTraits(Severity.QUIET, NOT_VERIFIED_LABEL, stops_renewals=False),
    ConditionCode.FINE: ConditionTraits(Severity.GOOD, DEPLOYED_LABEL, stops_renewals=False),
}


def get_condition_label(code: ConditionCode) -> str:
    """Return the label of a condition, one or two words."""
    return CONDITION_TRAITS[code].label
