"""Makes the server write records as releases before 0.6.0 did, for tests that mix old and new records."""

from __future__ import annotations

from contextlib import contextmanager
from unittest import mock

import attrs
from msgspec.structs import replace

from acme_manager.domain.certificates import certificate
from acme_manager.domain.certificates.identity import derive_uid
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificate_store import archiver
from acme_manager.server.services.orders import new_version
from acme_manager.server.services.orders.acceptance import OrderAcceptance
from acme_manager.server.services.revocation.revocation import RevocationService
from acme_manager.server.services.state import state


@contextmanager
def without_uids():
    to_json = certificate.certificate_to_json

    def to_json_without_uid(metadata):
        return to_json(replace(metadata, uid=""))

    with (
        mock.patch.object(new_version, "choose_uid", lambda new, _current: derive_uid(new.key)),
        mock.patch.object(certificate, "certificate_to_json", to_json_without_uid),
        mock.patch.object(state, "certificate_to_json", to_json_without_uid),
    ):
        yield


@contextmanager
def without_archive():
    with without_uids(), mock.patch.object(archiver.CertificateArchiver, "_save", mock.AsyncMock()):
        yield


def without_version_lists():
    async def attach_nothing(_service, new_record, *_newest):
        return new_record

    return mock.patch.object(RevocationService, "attach_other_certificates", attach_nothing)


def without_ca_ids():
    accept = OrderAcceptance.accept
    return mock.patch.object(OrderAcceptance, "accept", lambda *args: attrs.evolve(accept(*args), ca="", primary_ca=""))


def without_audit_fields(names):
    build_entry = AuditLog.build_entry

    def build_old_entry(log, **fields):
        return attrs.evolve(build_entry(log, **fields), **dict.fromkeys(names, ""))

    return mock.patch.object(AuditLog, "build_entry", build_old_entry)
