"""The table of the operations that change a certificate, and the reasons why the other routes need no row."""

from __future__ import annotations

import enum
import re
from collections.abc import Awaitable, Callable

import attrs

from tests.simulation.ca_faults.subject import OTHER_ISSUER, Subject


class Revokes(enum.Enum):
    """Which of the versions from before an operation are to be revoked."""

    NOTHING = enum.auto()
    EARLIER = enum.auto()
    CURRENT = enum.auto()
    REPLACED = enum.auto()  # all of them, once the operation has stored its new version
    ALL = enum.auto()


@attrs.frozen
class Operation:
    """`run` returns whether the response claims that everything is done. By default, two versions exist before."""

    route: str
    run: Callable[[Subject], Awaitable[bool]]
    orders: int = 0
    revokes: Revokes = Revokes.NOTHING
    deletes: bool = False
    prepare: Callable[[Subject], Awaitable[None]] = Subject.issue_two_versions
    leaks_key: bool = False

    @property
    def starts_bulk_operation(self):
        return bool(re.search("operations|lock-out|replace-key", self.route))


def _order(route, run, **options):
    return Operation(route, run, orders=1, **options)


def _delete(route, run, **options):
    return Operation(route, run, revokes=Revokes.ALL, deletes=True, **options)


def _replace(route, run):
    return Operation(route, run, orders=1, revokes=Revokes.REPLACED)


OPERATIONS = {
    "request": _order(
        "POST /api/v1/certificate",
        lambda subject: subject.call("POST", "certificate", **subject.settings),
        prepare=Subject.skip,
    ),
    "renew": _order("POST /api/v1/certificate/renew", lambda subject: subject.act("renew")),
    "add-name": _order("PUT /api/v1/certificate", lambda subject: subject.edit(san=f"www.{subject.domain}")),
    "new-primary-name": _order("PUT /api/v1/certificate", Subject.change_primary_name),
    "new-primary-name-revoke-old": _replace(
        "PUT /api/v1/certificate", lambda subject: subject.change_primary_name(revoke=True)
    ),
    "revoke-old": _replace("PUT /api/v1/certificate", lambda subject: subject.edit(key_type="ec384", revoke=True)),
    "revoke-old-only": Operation(
        "PUT /api/v1/certificate", lambda subject: subject.edit(revoke=True), revokes=Revokes.EARLIER
    ),
    "replace-key": _replace("POST /api/v1/certificate/replace-key", lambda subject: subject.act("replace-key")),
    "revoke": _delete(
        "DELETE /api/v1/certificate/<issuer>/<domain>", lambda subject: subject.revoke("keyCompromise"), leaks_key=True
    ),
    "revoke-after-deletion": _delete(
        "DELETE /api/v1/certificate/<issuer>/<domain>",
        lambda subject: subject.revoke("superseded"),
        prepare=Subject.issue_and_delete,
    ),
    "revoke-deleted": _delete(
        "POST /api/v1/certificate/revoke-deleted",
        lambda subject: subject.act("revoke-deleted", deletion_id=subject.deletion_id),
        prepare=Subject.issue_and_delete,
    ),
    "revoke-earlier": Operation(
        "POST /api/v1/certificate/revoke-earlier",
        lambda subject: subject.act("revoke-earlier"),
        revokes=Revokes.EARLIER,
    ),
    "restore": Operation(
        "POST /api/v1/certificate/restore", lambda subject: subject.act("restore"), prepare=Subject.issue_and_delete
    ),
    "lock-out": _delete(
        "POST /api/v1/hosts/lock-out", Subject.lock_out, prepare=Subject.install_on_host, leaks_key=True
    ),
    "bulk-renew": _order("POST /api/v1/operations/renew", lambda subject: subject.start_bulk("renew")),
    "bulk-move": _order("POST /api/v1/operations/move", lambda subject: subject.start_bulk("move", to=OTHER_ISSUER)),
    "bulk-replace": _replace(
        "POST /api/v1/operations/replace", lambda subject: subject.start_bulk("replace", revoke=True)
    ),
    "bulk-revoke": _delete(
        "POST /api/v1/operations/revoke", lambda subject: subject.start_bulk("revoke", reason="superseded")
    ),
    "bulk-revoke-serial": Operation(
        "POST /api/v1/operations/revoke",
        lambda subject: subject.start_bulk("revoke", reason="superseded", names=[], serials=subject.serials_before[:1]),
        revokes=Revokes.EARLIER,
    ),
    "ui-renew": _order(
        "POST /ui/certificate-renew", lambda subject: subject.submit("certificate-renew", page="certificate")
    ),
    "ui-edit": _order(
        "POST /ui/certificate-update",
        lambda subject: subject.submit("certificate-update", key_type="ec384", skip_checks="on"),
    ),
    "ui-replace-key": _replace(
        "POST /ui/certificate-replace-key",
        lambda subject: subject.submit("certificate-replace-key", confirm=subject.domain, typed=subject.domain),
    ),
    "ui-revoke": _delete(
        "POST /ui/certificate-revoke",
        lambda subject: subject.submit("certificate-revoke", reason="keyCompromise", confirm=subject.domain),
        leaks_key=True,
    ),
    "ui-revoke-earlier": Operation(
        "POST /ui/certificate-revoke-earlier",
        lambda subject: subject.submit("certificate-revoke-earlier", typed=subject.domain),
        revokes=Revokes.EARLIER,
    ),
    "acme-order": _order("POST /acme/order/<id>/finalize", Subject.order_with_acme, prepare=Subject.register_account),
    "acme-revoke": Operation(
        "POST /acme/revoke-cert",
        Subject.revoke_with_acme,
        revokes=Revokes.CURRENT,
        deletes=True,
        prepare=Subject.issue_with_acme,
    ),
}

SAME_JOB_AS = {
    "DELETE /api/v1/certificate/<name>": "revoke",
    "POST /api/v1/certificate/automate": "request",
    "POST /api/v1/certificate/move-key": "renew",
    "POST /api/v1/operations/<id>/resume": "bulk-replace",
    "POST /ui/certificate-automate": "request",
    "POST /ui/certificate-delete": "ui-revoke",
    "POST /ui/certificate-request": "request",
    "POST /ui/certificate-restore": "restore",
    "POST /ui/certificates-retry": "renew",
    "POST /ui/host-lock-out": "lock-out",
    "POST /ui/operation-resume": "bulk-replace",
    "POST /ui/operation-start": "bulk-replace",
}
"""The routes that start the same job as a row."""

NEED_PKI_ENGINE = {"POST /api/v1/issuers/<name>/revocations", "POST /api/v1/issuers/<name>/revocations/restore"}
"""tests/integration/issuance/test_private_ca_faults.py tests the faults of a private CA's engine."""

CHANGE_NOTHING_AT_CA = {
    *(f"POST /api/v1/certificate/{name}" for name in ("cancel-order", "dismiss", "forget-copy", "import", "pause")),
    *(f"POST /api/v1/certificate/{name}" for name in ("prepare", "rename", "report", "resume")),
    *(f"POST /api/v1/certificate/{name}" for name in ("check", "renew/check", "renew/check/agent", "update/check")),
    *(f"POST /api/v1/certificates/{name}" for name in ("download", "key", "pkcs12")),
    *(f"POST /api/v1/operations/{name}" for name in ("<id>/abort", "<id>/pause", "accept-storage", "labels")),
    *(f"POST /api/v1/operations/{name}" for name in ("resync", "transfer")),
    *(f"POST /ui/certificate-{name}" for name in ("cancel-order", "copy", "dismiss", "forget-copy", "import", "key")),
    *(f"POST /ui/certificate-{name}" for name in ("pause", "pkcs12", "resume", "check", "renew-check", "update-check")),
    *(f"POST /ui/certificates-{name}" for name in ("dismiss", "label", "labels", "owner", "transfer")),
    *(f"POST /ui/operation-{name}" for name in ("abort", "new", "pause", "preview")),
    "POST /acme/order/<id>/certificate",
    "POST /api/v1/endpoints/from-certificate",
    "POST /ui/endpoints-of-certificate",
}
