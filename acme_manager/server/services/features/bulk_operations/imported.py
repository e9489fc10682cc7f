"""Describes what a person has to do for the imported certificates that a bulk operation selects."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationFailure, BulkOperationKind
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER, Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.state.state import ClusterState

IMPORTED_CAUSE = "imported"


def describe_manual_step(operation: BulkOperation, certificate: Certificate) -> BulkOperationFailure:
    """Return the instructions for an imported certificate that the operation can't process."""
    if operation.kind is BulkOperationKind.MOVE:
        step = f"skipped. To switch to automatic renewal, select the issuer '{IMPORTED_ISSUER}'"
    elif operation.should_skip_imported(certificate):
        step = "skipped. Import a new certificate from the CA"
    elif operation.kind is BulkOperationKind.REVOKE:
        step = "the operation waits until you revoke the certificate at its CA, and delete it here"
    else:
        step = "the operation waits until you import a replacement. Then revoke the old certificate at its CA"
    return BulkOperationFailure(key=certificate.key, cause=IMPORTED_CAUSE, error=f"imported certificate: {step}")


async def list_manual_steps(state: ClusterState, operation: BulkOperation) -> Sequence[BulkOperationFailure]:
    """Return the instructions for all selected certificates that need a person."""
    return [
        describe_manual_step(operation, certificate)
        async for certificate in state.certificates.iter_records_cooperatively()
        if certificate.renewer is Renewer.PERSON
        and (operation.kind is not BulkOperationKind.MOVE or operation.should_skip_imported(certificate))
        and operation.selector.matches(certificate, state.get_renewal_state(certificate), operation.started_at)
    ]


def build_manual_step_warnings(steps: Sequence[BulkOperationFailure]) -> Iterator[str]:
    """Yield a warning that names the certificates that need a person, if there are any."""
    if steps:
        keys = format_truncated_name_list([step.key for step in steps])
        yield f"certificates that need a person: {keys} ({steps[0].error})"
