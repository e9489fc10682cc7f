"""The state of a monitored endpoint, and how each check changes that state. Times are in Unix seconds."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from acme_manager.domain.alerts.runbook import find_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.identity import build_version_key, list_version_keys
from acme_manager.domain.certificates.serials import Serial, normalize_serial
from acme_manager.domain.clock_skew import should_wait_until

CHECK_INTERVAL_SECONDS = 3600
RETRY_INTERVAL_SECONDS = 120
FAILURES_BEFORE_ALERT = 3
OVERDUE_AFTER_SECONDS = 3 * CHECK_INTERVAL_SECONDS


class EndpointProblemCode(enum.StrEnum):
    """The kinds of problems that an endpoint can have."""

    EXPIRING = "endpoint_expiring"  # also after the expiry
    REJECTED = "endpoint_rejected"
    UNTRUSTED = "endpoint_untrusted"
    OUTDATED = "endpoint_outdated"
    KEY_COMPROMISED = "endpoint_key_compromised"
    UNREACHABLE = "endpoint_unreachable"
    NOT_CHECKED = "endpoint_not_checked"


class EndpointEvidence(enum.Enum):
    """What its monitored endpoints show about the deployment of a managed certificate."""

    VERIFIED = enum.auto()  # every name has an endpoint, and all endpoints serve the current version
    NONE = enum.auto()  # no endpoint exists
    INSUFFICIENT = enum.auto()  # an endpoint does not confirm the current version
    NAMES_MISSING = enum.auto()  # only some names have an endpoint
    NOT_CHECKED = enum.auto()  # an endpoint has no complete check, so the deployment is not verified
    SERVED_ELSEWHERE = enum.auto()  # visitors of every name get another valid certificate


class Network(enum.StrEnum):
    """The kind of address at which a handshake was made."""

    PUBLIC = "public"
    LAN = "lan"


# Starts the reason of a problem that shares the code OUTDATED with other problems.
MISSING_CERTIFICATE_PREFIX = "the expected certificate "


class EndpointProblem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """A problem of an endpoint. `reason` is a clause. `outage_at` and `is_outage` are as in HealthReason."""

    code: EndpointProblemCode
    reason: str
    outage_at: int | None = None
    is_outage: bool = False
    certificate: str = ""  # the key of the managed certificate whose health the problem affects
    since: int = 0
    addresses: tuple[str, ...] = ()  # that have served the certificate
    advice_key: str = ""  # the runbook entry, if a more specific entry than that of the code applies

    @property
    def lacks_expected_certificate(self) -> bool:
        """Whether the certificate that the endpoint must serve no longer exists under its ID."""
        return self.reason.startswith(MISSING_CERTIFICATE_PREFIX)

    def describe(self, unix_now: float) -> str:
        """Return the reason. A certificate may have expired since the check that recorded the reason."""
        if self.outage_at is not None and self.outage_at <= unix_now:
            return self.reason.replace(" expires on ", " expired on ")
        return self.reason

    @property
    def runbook_key(self) -> str:
        """The key of the entry with the title and the advice."""
        if find_runbook_entry(self.advice_key):  # a later release may have recorded an unknown key
            return self.advice_key
        return "expected certificate" if self.lacks_expected_certificate else self.code.value


class ServedCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The certificate at one address. `managed` is the key of the owner's certificate of which it is a version."""

    names: str
    issuer: str
    serial: str
    sha256: str
    not_after: int
    managed: str = ""

    @property
    def serial_number(self) -> Serial:
        """The serial number in the form in which serial numbers are compared."""
        return normalize_serial(self.serial)

    @property
    def version_key(self) -> str:
        """The name of the managed version, which outlasts a rename; empty for an unmanaged certificate."""
        return build_version_key(self.managed.partition("/")[0], self.serial) if self.managed else ""

    def is_version_of(self, certificate: Certificate) -> bool:
        """Return True for any version of a managed certificate, also if that was renamed since the check."""
        return self.managed == certificate.key or self.version_key in list_version_keys(certificate)


class AddressResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The outcome of the last check at one address. See AddressProbeReport.

    An `error` beside a `certificate` says which part of the validation was left out.
    """

    address: str
    certificate: ServedCertificate | None = None
    error: str = ""
    skipped: bool = False


class EndpointState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The result of an endpoint's last check, and the time of the next check."""

    due_at: int = 0
    checked_at: int = 0
    addresses: tuple[AddressResult, ...] = ()
    omitted_addresses: int = 0
    error: str = ""  # why the last check has failed, for at least one address
    failures: int = 0  # in a row
    problems: tuple[EndpointProblem, ...] = ()
    validated_in: Network | None = None  # where an automatic endpoint has had its last valid handshake

    @property
    def certificates(self) -> list[ServedCertificate]:
        """The certificates of all addresses."""
        return [result.certificate for result in self.addresses if result.certificate is not None]

    def list_confirmed_fingerprints(self, key_type_by_certificate: Mapping[str, str]) -> list[str]:
        """Return the certificates that need no series of handshakes: none after a problem, or if an address is shared.

        An address with several chains is shared, unless the chains are managed certificates of different key types.
        """
        if self.problems:
            return []
        key_types_by_address: dict[str, list[str]] = {}
        for result in self.addresses:
            if result.certificate is not None:
                key_type = key_type_by_certificate.get(result.certificate.managed, "")
                key_types_by_address.setdefault(result.address, []).append(key_type)
        for key_types in key_types_by_address.values():
            if len(key_types) > 1 and len(set(key_types) - {""}) < len(key_types):
                return []
        return sorted({certificate.sha256 for certificate in self.certificates})

    @property
    def expires_at(self) -> int | None:
        """When the first of the served certificates expires."""
        return min((certificate.not_after for certificate in self.certificates), default=None)

    @property
    def has_result(self) -> bool:
        """Whether the endpoint's problems are known: not before the first check, nor while a connection is retried."""
        return bool(self.problems) or (bool(self.checked_at) and not self.failures)

    @property
    def skipped_parts(self) -> list[str]:
        """What the last check has left out, and why, as clauses."""
        parts = []
        answered = {result.address for result in self.addresses if result.certificate is not None}
        for result in self.addresses:
            if result.skipped and result.address not in answered:
                parts.append(f"an address was skipped, because {result.error}")
            elif result.skipped or (result.certificate is not None and result.error):
                parts.append(result.error)
        if self.omitted_addresses:
            total = len(self.addresses) + self.omitted_addresses
            parts.append(
                f"only {len(self.addresses)} of {total} addresses were checked: monitor each IP address with a server "
                "name (--server-name) instead"
            )
        return list(dict.fromkeys(parts))

    @property
    def is_complete(self) -> bool:
        """Whether the last check has validated the certificate of every address."""
        return bool(self.checked_at) and not (self.failures or self.error or self.skipped_parts)

    def is_due(self, now: int) -> bool:
        """Return True if the endpoint should be checked now."""
        return not should_wait_until(self.due_at, now, CHECK_INTERVAL_SECONDS)


def record_check(
    previous: EndpointState,
    addresses: Sequence[AddressResult],
    certificate_problems: Iterable[EndpointProblem],
    now: int,
    *,
    resolution_error: str = "",
) -> EndpointState:
    """Return the state after a check. A failed connection raises an alert only if it repeats, and resolves none."""
    addresses = _require_known_key_types(previous, addresses)
    error = resolution_error or _describe_failure(addresses)
    problems = list(certificate_problems)
    failures = previous.failures + 1 if error else 0
    interval = CHECK_INTERVAL_SECONDS
    if failures >= FAILURES_BEFORE_ALERT:
        problems.append(EndpointProblem(code=EndpointProblemCode.UNREACHABLE, reason=error))
        problems += (problem for problem in previous.problems if _is_repair_unseen(problem, addresses))
    elif failures:
        problems += (problem for problem in previous.problems if problem.code is not EndpointProblemCode.NOT_CHECKED)
        interval = RETRY_INTERVAL_SECONDS
    return EndpointState(
        due_at=now + interval,
        checked_at=now,
        addresses=tuple(addresses),
        error=error,
        failures=failures,
        problems=_select_worst_problems(problems, previous, now),
    )


def _require_known_key_types(previous: EndpointState, addresses: Sequence[AddressResult]) -> list[AddressResult]:
    """Count a skipped key type as a failed connection if the address is known to serve a second certificate."""
    answered = {result.address for result in addresses if result.certificate is not None}
    earlier_counts = Counter(result.address for result in previous.addresses if not result.skipped)
    required = {address for address in answered if earlier_counts[address] > 1}
    return [replace(result, skipped=False) if result.address in required else result for result in addresses]


def mark_if_overdue(state: EndpointState, agent: str, now: int) -> EndpointState:
    """Return the state with a problem if its check has been due for hours; otherwise the same object."""
    code = EndpointProblemCode.NOT_CHECKED
    if now - state.due_at < OVERDUE_AFTER_SECONDS or any(problem.code is code for problem in state.problems):
        return state
    checker = f"the agent on {agent}" if agent else "the server"
    problem = EndpointProblem(code=code, reason=f"the check by {checker} is overdue", since=now)
    return replace(state, problems=(*state.problems, problem))


def _is_repair_unseen(problem: EndpointProblem, addresses: Sequence[AddressResult]) -> bool:
    """Return True if a check has got no certificate from an address that has had a problem with its certificate."""
    if problem.code in {EndpointProblemCode.UNREACHABLE, EndpointProblemCode.NOT_CHECKED}:
        return False
    silent_addresses = [result.address for result in addresses if result.certificate is None]
    return len(silent_addresses) == len(addresses) or not set(silent_addresses).isdisjoint(problem.addresses)


def _describe_failure(addresses: Sequence[AddressResult]) -> str:
    """Return the first error. Skipped addresses are a failure only if the endpoint has no other address."""
    if not addresses:
        return "the name has no address"
    attempted = [result for result in addresses if not result.skipped]
    for result in attempted or addresses:
        if result.certificate is None:
            return f"{result.error} (at {result.address})" if len(attempted) > 1 else result.error
    return ""


def _select_worst_problems(
    problems: Iterable[EndpointProblem], previous: EndpointState, now: int
) -> tuple[EndpointProblem, ...]:
    """Return the most urgent problem of each kind and certificate, with the time since which the kind has lasted."""
    since_by_code = {problem.code: problem.since for problem in previous.problems}
    worst: dict[tuple[str, str], EndpointProblem] = {}
    for problem in sorted(problems, key=lambda problem: (not problem.is_outage, problem.outage_at or 0)):
        dated = replace(problem, since=since_by_code.get(problem.code, now))
        worst.setdefault((problem.code, problem.certificate), dated)
    return tuple(worst.values())
