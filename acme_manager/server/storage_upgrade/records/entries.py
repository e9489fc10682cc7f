"""Converts the entries of collections, whether they come from storage or from the shared map."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from acme_manager.common.storage import keys
from acme_manager.domain.certificates.identity import derive_uid
from acme_manager.domain.hosts.host_report import AgentHostReport, host_report_to_json
from acme_manager.server.storage_upgrade.records.certificates import convert_certificate_secret
from acme_manager.server.storage_upgrade.records.host_reports import convert_host_report
from acme_manager.server.storage_upgrade.records.tokens import convert_token

_UID_POSITION = 5  # in the array of a download


def convert_entry(kind: keys.RecordKind, key: str, encoded: bytes) -> bytes:
    """Return an encoded entry in its current shape. For a damaged entry, raises what a decoder raises."""
    convert = _CONVERTERS.get(kind)
    return encoded if convert is None else convert(key, encoded)


def _convert_field(encoded: bytes, field: str, convert: Callable[[Mapping[str, Any]], Mapping[str, Any]]) -> bytes:
    """Convert the record that an entry has in a field, if the entry has that field."""
    entry = msgspec.json.decode(encoded, type=dict[str, Any])
    record = entry.get(field)
    if not record:
        return encoded
    converted = convert(record)
    return encoded if converted is record else msgspec.json.encode(entry | {field: converted})


def _convert_deleted_certificate(_key: str, encoded: bytes) -> bytes:
    """Without a stored UID, a later certificate with the same ID may have the same derived UID."""
    entry = msgspec.json.decode(encoded, type=dict[str, Any])
    secret = convert_certificate_secret(entry["secret"])
    if secret is entry["secret"]:
        return encoded
    return msgspec.json.encode(entry | {"secret": secret, "may_share_uid": not entry["secret"].get("uid")})


def _convert_follow_up(_key: str, encoded: bytes) -> bytes:
    """An empty UID is that of a certificate without a stored UID. A follow-up about a DNS name or a path has none."""
    entry = msgspec.json.decode(encoded, type=dict[str, Any])
    if entry.get("certificate_uid") != "":
        return encoded
    return msgspec.json.encode(entry | {"certificate_uid": derive_uid(entry["name"])})


def _convert_renewal_test(key: str, encoded: bytes) -> bytes:
    entry = msgspec.json.decode(encoded, type=dict[str, Any])
    return (
        encoded if entry.get("certificate_uid") else msgspec.json.encode(entry | {"certificate_uid": derive_uid(key)})
    )


def _convert_usage(key: str, encoded: bytes) -> bytes:
    """Add the UID to the downloads of a certificate. Each download is an array, which early formats end sooner."""
    if "/" not in key:  # the uses of a token
        return encoded
    downloads = msgspec.json.decode(encoded, type=list[list[Any]])
    incomplete = [fields for fields in downloads if len(fields) <= _UID_POSITION or not fields[_UID_POSITION]]
    for fields in incomplete:
        if len(fields) == _UID_POSITION - 1:
            fields.append(0)  # the version is unknown
        fields[_UID_POSITION : _UID_POSITION + 1] = [derive_uid(key)]
    return msgspec.json.encode(downloads) if incomplete else encoded


def _convert_host(_key: str, encoded: bytes) -> bytes:
    if b'"why"' not in encoded and b'"undone"' not in encoded:  # most reports have no sentences, and some are large
        return encoded
    return _convert_field(encoded, "report", _convert_report_record)


def _convert_report_record(record: Mapping[str, Any]) -> Mapping[str, Any]:
    report = msgspec.convert(record, AgentHostReport)
    converted = convert_host_report(report)
    return record if converted is report else host_report_to_json(converted)


def _convert_queued_request(_key: str, encoded: bytes) -> bytes:
    return _convert_field(encoded, "rights", convert_token)


def _convert_revocation_copy(_key: str, encoded: bytes) -> bytes:
    record = msgspec.json.decode(encoded, type=dict[str, Any])
    converted = convert_certificate_secret(record)
    return encoded if converted is record else msgspec.json.encode(converted)


_CONVERTERS: Mapping[keys.RecordKind, Callable[[str, bytes], bytes]] = {
    keys.DELETED_CERTIFICATE: _convert_deleted_certificate,
    keys.FOLLOW_UPS: _convert_follow_up,
    keys.HOST: _convert_host,
    keys.QUEUED_REQUEST: _convert_queued_request,
    keys.RENEWAL_TEST_RESULTS: _convert_renewal_test,
    keys.UNREVOKED: _convert_revocation_copy,
    keys.USAGE: _convert_usage,
}
