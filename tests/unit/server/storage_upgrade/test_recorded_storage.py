"""Recorded storage and backups: every record is read in the current shape, and the API answers as before."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pyrage
import pytest

from acme_manager.common.storage import keys
from acme_manager.domain.access.token import token_from_json, token_to_storage_record
from acme_manager.domain.certificates.certificate import Certificate, list_unknown_secret_fields
from acme_manager.server.services.audit.stored_entries import read_entries
from acme_manager.server.services.backup.encryption import parse_private_keys
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.storage_upgrade.records.certificates import convert_certificate_secret
from acme_manager.server.storage_upgrade.records.entries import convert_entry
from acme_manager.server.storage_upgrade.records.storage import ConvertingStorage
from acme_manager.server.storage_upgrade.records.tokens import convert_token
from tests.fakes.storage import MemoryStorage
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import send
from tests.unit.server.services.backup.helpers import STORAGE_PREFIXES, read
from tests.unit.server.services.harness import FixedClock

pytestmark = pytest.mark.exhaustive

DATA = Path(__file__).parents[3] / "data"
RESPONSES = json.loads((DATA / "responses-0.6.0.json").read_text())
RESPONSES["format-37"] = json.loads((DATA / "format-37.json").read_text())["responses"]
RESPONSES["format-38"] = json.loads((DATA / "format-38.json").read_text())["responses"]
RECORDINGS = [*RESPONSES, "pasted-keys"]
BACKUPS = sorted(file.name for file in (DATA / "backups").glob("*.age"))
REMOVED_FIELDS = {"guards", "agreed", "most_certificates", "orders_a_week"}  # second names of a team's fields
ADVICE_FIELDS = {"remedy", "steps"}  # texts for people, which do not follow from the stored data
RELEASE_DEPENDENT_FIELDS = {"agent_outdated"}  # a recorded agent is outdated from the next release on
IGNORED_FIELDS = REMOVED_FIELDS | ADVICE_FIELDS | RELEASE_DEPENDENT_FIELDS
REWORDED_MESSAGES = {  # the recorded text, by the current text
    "The certificate is new, and no host reports having it.": (
        "The certificate is new, and no host has reported installing it yet."
    ),
}


async def load_recording(name):
    recorded = json.loads((DATA / f"{name}.json").read_text())
    storage = MemoryStorage(FixedClock())
    for path, content in recorded.get("storage", recorded).items():
        for version in content if isinstance(content, list) else [content]:
            storage.seed(path, version.get("value", version))
            if version.get("deleted"):
                await storage.delete(path)
    return storage


async def load_backup(name):
    storage = MemoryStorage(FixedClock())

    async def add_secrets(secrets):
        for secret in secrets:
            for value in filter(None, secret.versions):
                storage.seed(f"{STORAGE_PREFIXES[secret.below]}/{secret.key}", value)

    identities = parse_private_keys((DATA / "backups" / "key.txt").read_bytes())
    await read(pyrage.decrypt((DATA / "backups" / name).read_bytes(), identities), add_secrets)
    return storage


def check_certificate(secret):
    certificate = msgspec.json.decode(json.dumps(secret), type=Certificate)
    assert certificate.uid
    assert certificate.leaf_sha256
    assert list_unknown_secret_fields(secret) == []
    assert convert_certificate_secret(secret) is secret


def check_token(token_id, record):
    token = token_from_json(token_id, record)
    assert {binding.key for binding in token.bindings} == {key for key in token.certificates if not key.endswith("/")}
    assert json.loads(json.dumps(token_to_storage_record(token))).items() >= record.items()
    assert convert_token(record) is record


@pytest.mark.parametrize("name", [*RECORDINGS, *BACKUPS])
async def test_every_record_decodes_strictly(name):
    raw_storage = await (load_backup(name) if name in BACKUPS else load_recording(name))
    storage = ConvertingStorage(raw_storage, "certificates", "tokens")
    checked_count = 0
    for path in (*await storage.list("certificates"), *await storage.list("tokens")):
        for info in await storage.list_versions(path):
            record = (await storage.get(path, info.version)).value or {}
            if record and keys.parse_certificate_path("certificates", path):
                check_certificate(record)
            elif record and keys.parse_token_path("tokens", path):
                check_token(path.rpartition("/")[2], record)
            elif "/audit/0" in path:
                assert len(read_entries(record)) == len(record["entries"]), path
            else:
                continue
            checked_count += 1
    assert checked_count

    for declaration in list_declarations():
        contents = await StoredCollection(declaration, storage, "certificates").read_all()
        assert not contents.unreadable_paths
        for key, entry in contents.entries.items():
            encoded = declaration.encode(key, entry)
            assert declaration.parse(key, encoded) == entry, key
            if not getattr(entry, "may_share_uid", False):  # which is stored by omitting the UID
                assert convert_entry(declaration.kind, key, encoded) is encoded, key


def keep_recorded_fields(current, recorded):
    """Return the current JSON value with only those fields that the recorded value has, apart from intended changes."""
    if isinstance(current, dict) and isinstance(recorded, dict):
        if recorded.get("sha256") == "" and current["sha256"]:  # the converter has added the fingerprint
            current = current | {"sha256": ""}
        fields = {name: keep_recorded_fields(current[name], recorded[name]) for name in current if name in recorded}
        return fields | {name: recorded[name] for name in IGNORED_FIELDS.intersection(recorded)}
    if isinstance(current, list) and isinstance(recorded, list) and len(current) == len(recorded):
        return list(map(keep_recorded_fields, current, recorded))
    return REWORDED_MESSAGES.get(current, current) if isinstance(current, str) else current


@pytest.mark.parametrize("name", RESPONSES)
async def test_api_answers_as_the_previous_release_did(name):
    async with open_api(storage=await load_recording(name)) as api:
        if name == "format-16":  # its approval requests need a step. Elsewhere, steps change tokens on purpose
            await api.harness.upgrade.storage.run_due_steps()
        for path, recorded in RESPONSES[name].items():
            assert keep_recorded_fields(await send(api, f"GET {path}", 200), recorded) == recorded, path
        assert (await send(api, "GET /audit/verify", 200))["ok"]
