"""Avoids the orders of a migration that would fail, and leaves no trace of a failed order."""

from __future__ import annotations

from collections.abc import Set
from contextlib import suppress

from acme_manager.common.errors import AcmeManagerError, InvalidRequest, IssuanceTimedOut, OutcomeUnknown
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import CertificateId, CertificateParams
from acme_manager.domain.health.condition import MAX_ATTEMPT_DURATION
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.jobs import JobRunner


async def require_no_dns_fault(
    preflight: PreflightChecker, caller: Token, params: CertificateParams, dispensable_names: Set[str] = frozenset()
) -> None:
    """Raise InvalidRequest if DNS shows that the CA would refuse an authorized request.

    The order can continue without the `dispensable_names`.
    """
    faults = await preflight.find_dns_faults(caller, params)
    for blocker in faults.blockers:
        if not (blocker.names and set(blocker.names) <= dispensable_names):
            raise InvalidRequest(f"{blocker.detail}. Fix: {blocker.remedy}" if blocker.remedy else blocker.detail)


async def require_names_present(
    preflight: PreflightChecker, caller: Token, params: CertificateParams, dispensable_names: Set[str] = frozenset()
) -> None:
    """Raise InvalidRequest with the names of an authorized request that reach no challenge route, if there are any."""
    findings = await preflight.find_names_elsewhere(caller, params)
    details = [finding.detail for finding in findings if not set(finding.names) <= dispensable_names]
    if details:
        raise InvalidRequest(
            f"nothing was ordered, because a name does not point to this host: {'; '.join(details)}. Correct the DNS "
            f"records, or remove the name from its site. If the CA can validate the name anyway, run '{SYNC_COMMAND}'"
        )


async def finish_or_dismiss(jobs: JobRunner, deletion: DeletionService, certificate_id: CertificateId) -> None:
    """Wait for a running order, and raise its error. The failure is dismissed: the host keeps its old certificate."""
    timeout_error = IssuanceTimedOut("the CA has not finished the order in time: try again later")
    try:
        with raise_on_timeout(MAX_ATTEMPT_DURATION.total_seconds(), timeout_error):
            return await jobs.wait_until_finished(certificate_id.key)
    except OutcomeUnknown:
        raise
    except AcmeManagerError as error:
        failure = error
    with suppress(AcmeManagerError):  # the failed request then stays visible, and a person can dismiss it
        await deletion.dismiss_failed_request(certificate_id)
    raise failure
