"""The planner's decisions, case by case. tests/property has the properties that hold for all inputs."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import attrs
import pytest
import trustme
from msgspec.structs import replace

from acme_manager.agent.config.model import (
    AgentConfig,
    CertificateFileFormat,
    CommonSection,
    ConfiguredCertificate,
    KeyRenewal,
    ListedCertificate,
)
from acme_manager.agent.run.plan.diff import digest_configured_settings, is_older_than_installed
from acme_manager.agent.run.plan.model import (
    FailedServerQuery,
    FileState,
    InstalledFilesState,
    OtherAgentConfig,
    OtherConfigStatus,
    PlanInput,
    PlannedStep,
    StepAction,
)
from acme_manager.agent.run.plan.planner import plan_steps
from acme_manager.agent.state.model import CertificateStateEntry, ImportRecord
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, encode_quoted_text
from acme_manager.domain.certificates.keys import hash_pem_text
from tests.fakes.secrets import pem

NOW, DAY = 1_000_000_000.0, 86400.0
NAME = "ca/example.com"
CONFIGURED = ConfiguredCertificate(issuer="ca", domain="example.com")
PRESENT = ListedCertificate(
    issuer="ca", domain="example.com", key_type="EC256", fingerprint="f", quoted_csr=encode_quoted_text("c")
)
THERE, MISSING, UNREADABLE = FileState.PRESENT, FileState.MISSING, FileState.UNREADABLE
ON_DISK = InstalledFilesState(
    certificate=THERE,
    key=THERE,
    chain=THERE,
    fingerprint="f",
    key_matches=True,
    key_type="ec256",
)
ENTRY = CertificateStateEntry(issuer="ca", domain="example.com", was_created_here=True, fingerprint="f")
STAYS = ConfiguredCertificate(issuer="ca", domain="stays.org")
FLAGS = {flag: flag for flag in ("new_key", "blocked", "held", "final")} | {"spared": "revocation_skip_reason"}
Changes = Mapping[str, Any]
SAME: Changes = {}


def situation(
    common: Changes = SAME,
    config_changes: Changes = SAME,
    present: Changes = SAME,
    disk: Changes = SAME,
    entry: Changes = SAME,
    alone: bool = False,
    **more: Any,
) -> PlanInput:
    """Return a plan input that needs no action, with the given changes applied.

    None means absent. With `alone`, no other certificate stays configured.
    """
    stays = {} if alone else {STAYS.identity: STAYS}
    listed = stays if config_changes is None else {NAME: attrs.evolve(CONFIGURED, **config_changes), **stays}
    server = {identity: replace(PRESENT, domain=certificate.domain) for identity, certificate in stays.items()}
    facts = {
        "config": AgentConfig(
            common=CommonSection(**{"certificate_deploy": True, **common}), certificates=tuple(listed.values())
        ),
        "server": server if present is None else {NAME: replace(PRESENT, **present), **server},
        "disk": dict.fromkeys(stays, ON_DISK) | ({} if disk is None else {NAME: replace(ON_DISK, **disk)}),
        "record": {} if entry is None else {NAME: attrs.evolve(ENTRY, **entry)},
        "previously_configured": frozenset({NAME, *stays}),
        "unix_now": NOW,
    }
    if more.pop("pull_only", False):
        facts["config"] = facts["config"].as_pull_only()
    return PlanInput(**facts | more)


def step_for(identity: str, situation: PlanInput) -> PlannedStep | None:
    """Return the planned step for a certificate, which gets at most one."""
    steps = [step for step in plan_steps(situation) if step.identity == identity]
    assert len(steps) <= 1
    return steps[0] if steps else None


def in_short(step: PlannedStep | None) -> str:
    return (
        " ".join([step.action, *(flag for flag, field in FLAGS.items() if getattr(step, field))]) if step else "nothing"
    )


# Changes that several situations have.
NO_FILES = {"certificate_deploy": False}
NO_KEYS = {"certificate_keyfile_no_generate": True}
BACKUP = {"certificate_backup": True}
REVOKES = {"revoke_on_update": True}
REVOKES_HERE = {**REVOKES, "certificate_dir": Path("/certificates")}
RENEW = {"key_renewal": KeyRenewal.RENEW}
DEVICE = {"device_key": True}
ONE_MORE = {"san": "x.example.com"}
OTHER_KEY = {"key_type": "rsa2048"}
IMPORTED = {"imported": ImportRecord(source="/a.pem", names=("example.com",), not_after=NOW + DAY, order_from=NOW + 1)}
GIVEN_UP = {"rolled_back_fingerprint": "f", "rolled_back_at": NOW}
# Complete plan inputs.
UNCONFIGURED = {"config_changes": None}
NOT_THERE = {"present": None}
LOST = {"disk": {"key": MISSING}}
OLD = {"entry": GIVEN_UP, "disk": {"fingerprint": "e"}}
UNSAVED = {"backup_enabled": True, "entry": {"lacks_backup": True}}
UNCLEAR = {"config_doubt": "a typo"}
IN_USE = {"in_use": {NAME: "/nginx.conf has its files: take them out there"}}
SHARED = {"other_hosts": {NAME: {"b": "f"}}}
AS_BEFORE = {
    "entry": {"matched_settings_digest": digest_configured_settings(CommonSection(certificate_deploy=True), CONFIGURED)}
}
UNSURE = {"other_hosts": {NAME: FailedServerQuery("timed out")}}
PULLED = {"pull_only": True}
CLEANED = {**UNCONFIGURED, **NOT_THERE, **PULLED, "cleanup": True}
SILENT = {"server": FailedServerQuery("timed out")}
BY_HAND = f"if no service on any host uses the certificate any more, run: acme-manager-client delete {NAME}$"


def beside(state: OtherConfigStatus) -> Changes:
    """Return a state in which another configuration also lists the certificate."""
    return {"other_configs": [OtherAgentConfig(path="/other.yml", state=state, identities=frozenset({NAME}))]}


ORPHAN = beside(OtherConfigStatus.GONE)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("expected", "reason", "changes"),
    [
        ("keep", "^up to date$", {}),
        # It is not on the server.
        ("create", "does not exist on the server", NOT_THERE),
        ("create new_key", "", {**NOT_THERE, "disk": None}),
        ("create new_key", "", {**NOT_THERE, "disk": OTHER_KEY}),
        ("create new_key", "", {**NOT_THERE, "config_changes": RENEW}),
        ("create", "", {**NOT_THERE, "config_changes": RENEW, "common": NO_KEYS}),
        ("keep blocked", "there is no key file", {**NOT_THERE, "disk": None, "common": NO_KEYS}),
        ("create new_key", "", {**NOT_THERE, "disk": None, "common": NO_KEYS, "config_changes": DEVICE}),
        ("create final", "", {**NOT_THERE, **UNCLEAR}),
        ("keep blocked", "can't be read", {**NOT_THERE, "disk": {"key": UNREADABLE}}),
        # It was imported, and is not due.
        ("keep", "^imported from /a.pem, valid until 2001-09-10; .* on 2001-09-09$", {**NOT_THERE, "entry": IMPORTED}),
        ("keep", "^imported", {**NOT_THERE, "entry": IMPORTED, "disk": OTHER_KEY}),
        ("keep", "^up to date$", {"entry": IMPORTED}),
        ("repair", "^0644$", {**NOT_THERE, "entry": IMPORTED, "disk": {"permission_problem": "0644"}}),
        ("create", "", {**NOT_THERE, "entry": IMPORTED, "disk": {"key_matches": False}}),
        ("create", "", {**NOT_THERE, "entry": IMPORTED, "disk": {"fingerprint": "e"}}),
        ("create", "", {**NOT_THERE, "entry": IMPORTED, "config_changes": ONE_MORE}),
        ("create new_key", "", {**NOT_THERE, "entry": IMPORTED, "config_changes": OTHER_KEY}),
        ("create", "", {**NOT_THERE, "entry": IMPORTED, "order_now": NAME}),
        ("create", "", {**NOT_THERE, "entry": IMPORTED, "unix_now": NOW + 1}),
        # The certificate exists, but differs from the configuration.
        ("remake", "^san changed$", {"config_changes": ONE_MORE}),
        ("remake final", "^san changed$", {"present": ONE_MORE}),
        ("remake final", "^domain changed$", {"present": {"domain": "example.org"}}),
        (
            "keep",
            "",
            {"config_changes": {"san": "b.org,a.org"}, "present": {"san": "a.org, B.org", "domain": "Example.COM"}},
        ),
        ("remake", "^days changed$", {"common": {"cert_days": 30}}),
        ("keep", "", {"common": {"cert_days": 30}, "config_changes": {"days": 60}, "present": {"days": 60}}),
        ("remake new_key", "^bundle, san, key_type ch", {"config_changes": {**ONE_MORE, **OTHER_KEY, "bundle": True}}),
        ("keep", "", {"config_changes": OTHER_KEY, "present": {"key_type": ""}}),
        ("remake new_key", "", {"config_changes": {**ONE_MORE, **RENEW}}),
        ("remake new_key", "", {"config_changes": ONE_MORE, "disk": None}),
        ("remake new_key", "", {"config_changes": ONE_MORE, "disk": None, "common": BACKUP}),
        ("remake", "", {"config_changes": ONE_MORE, "disk": None, "common": {**NO_FILES, **BACKUP}}),
        ("remake new_key", "^the server requires a new key$", {"present": {"new_key_wanted": True}}),
        ("change", "^renewal_days, labels changed$", {"config_changes": {"labels": "a=b", "renewal_days": "20"}}),
        # Its key is elsewhere.
        ("keep blocked", "its private key would be lost", {"common": NO_FILES}),
        ("keep", "certificate_deploy is false", {"common": {**NO_FILES, **BACKUP}}),
        (
            "fetch",
            "key has not been backed up",
            {"common": {**NO_FILES, **BACKUP}, "disk": {"pending_key_matches": True}},
        ),
        ("keep", "private key is on the device", {"config_changes": DEVICE, "disk": None}),
        ("keep", "private key is on the device", {"config_changes": DEVICE, "disk": None, "common": NO_FILES}),
        (
            "remake new_key",
            "older version than the device",
            {"config_changes": DEVICE, "present": {"issued_at": 1}, "entry": {"issued_at": 2}},
        ),
        ("keep", "", {"config_changes": DEVICE, "present": {"issued_at": 2}, "entry": {"issued_at": 2}}),
        ("keep", "", {"config_changes": DEVICE, "entry": {"issued_at": 2}}),
        (
            "keep",
            "",
            {"config_changes": DEVICE, "present": {"issued_at": 1}, "entry": {"issued_at": int((NOW + 301) * 1000)}},
        ),
        ("keep", "", {"config_changes": DEVICE, "present": {"issued_at": 1}, "entry": None}),
        ("keep", "", {"present": {"issued_at": 1}, "entry": {"issued_at": 2}}),
        # Its files are not as they should be.
        ("keep blocked", "can't be read: denied$", {"disk": {"chain": UNREADABLE, "read_error": "denied"}}),
        ("fetch", "the certificate file is missing", {"disk": {"certificate": MISSING}}),
        ("fetch", "different version", {"disk": {"fingerprint": "e", "key_matches": False}}),
        ("remake new_key", "^the key is missing, and there is no backup$", LOST),
        ("restore", "^the key is missing$", {**LOST, "common": BACKUP}),
        ("restore", "^the key is missing$", {**LOST, "present": {"quoted_csr": encode_quoted_text("")}}),
        ("remake", "^the key does not match the certificate, and", {"disk": {"key_matches": False}}),
        ("remake", "^the key does not match", {"disk": {"key_matches": False, "certificate": MISSING}}),
        ("remake new_key", "^the key does not match", {"disk": {"key_matches": False, **OTHER_KEY}}),
        ("fetch", "^the chain file is missing$", {"disk": {"chain": MISSING}}),
        ("keep", "", {"disk": {"chain": MISSING}, "config_changes": {"bundle": True}, "present": {"bundle": True}}),
        (
            "repair",
            "must be created: jks, der$",
            {"config_changes": {"formats": (CertificateFileFormat.JKS, CertificateFileFormat.DER)}},
        ),
        (
            "repair",
            "^0644$",
            {
                "disk": {"permission_problem": "0644", "formats": {CertificateFileFormat.JKS}},
                "config_changes": {"formats": (CertificateFileFormat.JKS,)},
            },
        ),
        # A backup has failed.
        ("fetch", "certificate has not been backed up yet", UNSAVED),
        ("keep", "", {"entry": {"lacks_backup": True}}),
        ("keep", "", {"backup_enabled": True}),
        ("keep", "", {"backup_enabled": True, "entry": None}),
        ("change", "", {**UNSAVED, "config_changes": {"labels": "a=b"}}),
        ("keep blocked", "", {**UNSAVED, "disk": {"key": UNREADABLE}}),
        ("keep", "", {**UNSAVED, **UNCONFIGURED, **PULLED}),
        # The server's version was rolled back on this host.
        ("keep blocked", "rolled back because post_cmd_run", OLD),
        ("keep blocked", "rolled back", {"entry": GIVEN_UP, **LOST, "common": BACKUP}),
        ("fetch", "^the installed version ends$", {**OLD, "rollback_unusable_reasons": {NAME: "ends"}}),
        ("fetch", "", {**OLD, "forced": True}),
        ("fetch", "", {"entry": None, "disk": {"fingerprint": "e"}}),
        ("fetch", "", {**OLD, "unix_now": NOW + DAY}),
        ("fetch", "", {**OLD, "present": {"fingerprint": "g"}}),
        ("remake", "", {"entry": GIVEN_UP, "config_changes": ONE_MORE}),
        # A new entry may be a mistake.
        (
            "keep blocked",
            "^san changed, but .* x.example.com would be removed from the certificate and a typo$",
            {"present": ONE_MORE, **UNCLEAR},
        ),
        (
            "keep blocked",
            "old certificate would be revoked and",
            {"config_changes": ONE_MORE, **UNCLEAR, "common": REVOKES},
        ),
        ("remake", "", {"config_changes": ONE_MORE, **UNCLEAR}),
        ("remake final", "", {"config_changes": ONE_MORE, "common": REVOKES}),
        ("remake final", "", {"config_changes": ONE_MORE, "common": REVOKES_HERE, "entry": None}),
        ("remake final", "", {"config_changes": ONE_MORE, "common": REVOKES_HERE, "disk": {"fingerprint": ""}}),
        (
            "remake spared",
            "",
            {"config_changes": ONE_MORE, "common": REVOKES_HERE, "disk": {"fingerprint": ""}, "entry": None},
        ),
        (
            "remake final",
            "",
            {"config_changes": ONE_MORE, "common": REVOKES_HERE | NO_FILES | BACKUP, "disk": None, "entry": None},
        ),
        ("remake new_key spared", "", {"present": {"new_key_wanted": True}, **UNCLEAR, "common": REVOKES}),
        ("remake new_key", "", {"present": {"new_key_wanted": True}, **UNCLEAR}),
        ("restore", "", {**LOST, "common": {**REVOKES, **BACKUP}}),
        (
            "keep blocked",
            "and /other.yml lists the same certificate$",
            {"present": ONE_MORE, **beside(OtherConfigStatus.PRESENT)},
        ),
        ("remake final", "", {"present": ONE_MORE, **ORPHAN}),
        # Other hosts list the certificate.
        ("remake", "^san changed$", {"config_changes": ONE_MORE, "other_hosts": {NAME: {}}}),
        ("remake", "^san changed$", {"config_changes": ONE_MORE, **UNSURE}),
        ("remake", "^san changed$", {"config_changes": ONE_MORE, **SHARED}),
        ("remake final", "", {"present": ONE_MORE, **SHARED}),
        ("keep blocked", "^the host b lists .*, and san on the server", {"present": ONE_MORE, **AS_BEFORE, **SHARED}),
        ("fetch", "different", {"present": {**ONE_MORE, "fingerprint": "g"}, **AS_BEFORE, **SHARED}),
        ("keep", "^the host b lists .*, and labels on the", {"present": {"labels": "a=b"}, **AS_BEFORE, **SHARED}),
        ("change", "^labels changed$", {"present": {"labels": "a=b"}, **AS_BEFORE, "other_hosts": {NAME: {}}}),
        (
            "remake new_key final",
            "; the host b uses the old certificate, .* certificate_backup is set on both hosts$",
            {"present": {**ONE_MORE, "new_key_wanted": True}, **SHARED},
        ),
        ("remake new_key", "key_type changed$", {"config_changes": OTHER_KEY, "common": BACKUP, **SHARED}),
        ("remake new_key", "key_type changed$", {"config_changes": OTHER_KEY, "other_hosts": {NAME: {"b": "e"}}}),
        ("keep", "^up to date$", {**SHARED, **IN_USE}),
        # The configuration does not list the certificate.
        ("delete final", "^the certificate is no longer in the configuration$", UNCONFIGURED),
        ("remove final", "and not on the server either$", {**UNCONFIGURED, **NOT_THERE}),
        ("keep", "because this agent did not create it$", {**UNCONFIGURED, "entry": {"was_created_here": False}}),
        ("nothing", "", {**UNCONFIGURED, **NOT_THERE, "entry": {"was_created_here": False}}),
        ("keep", "did not create it", {**UNCONFIGURED, **beside(OtherConfigStatus.MOVED)}),
        (
            "keep blocked held",
            "^the certificate belongs to /other.yml, which uses",
            {**UNCONFIGURED, **beside(OtherConfigStatus.PRESENT)},
        ),
        ("keep blocked held", f"configuration file /other.yml, .*; {BY_HAND}", {**UNCONFIGURED, **ORPHAN}),
        (
            "delete final",
            "",
            {
                **UNCONFIGURED,
                "other_configs": [
                    OtherAgentConfig(path="/other.yml", state=OtherConfigStatus.PRESENT, identities=frozenset())
                ],
            },
        ),
        ("keep blocked held", "not in the configuration, but is kept because a typo$", {**UNCONFIGURED, **UNCLEAR}),
        ("keep blocked held", f"lists no certificates at all; {BY_HAND}", {**UNCONFIGURED, "alone": True}),
        (
            "keep blocked held",
            f"the configuration lists 'shop' in its place, .*; {BY_HAND}",
            {**UNCONFIGURED, "entry": {"replaced_by": "shop"}},
        ),
        (
            "keep blocked held",
            "^the certificate is no longer .*, but /nginx.conf has its files: take them out there$",
            {**UNCONFIGURED, **IN_USE},
        ),
        ("keep blocked held", f"whether another host uses it: timed out; {BY_HAND}", {**UNCONFIGURED, **UNSURE}),
        ("keep blocked held", "no longer .*, but the host b still lists it: .* from b, ", {**UNCONFIGURED, **SHARED}),
        ("keep blocked held", "no longer .*, but the host b", {**UNCONFIGURED, **UNCLEAR, **SHARED}),
        (
            "keep blocked held",
            "is not in .* because a typo",
            {**UNCONFIGURED, **UNCLEAR, "other_hosts": {NAME: FailedServerQuery("")}},
        ),
        ("delete final", "", {**UNCONFIGURED, "other_hosts": {NAME: {}}}),
        (
            "keep",
            "configuration, but 1 deletions are due at once, more than --client.max-deletions=0 allows",
            {**UNCONFIGURED, "max_deletions": 0},
        ),
        ("keep", "because a typo", {**UNCONFIGURED, "max_deletions": 0, **UNCLEAR}),
        # Files are cleaned up.
        ("keep", "", {"cleanup": True}),
        (
            "remove final",
            "is neither on",
            {**UNCONFIGURED, **NOT_THERE, "entry": {"was_created_here": False}, "cleanup": True},
        ),
        (
            "keep blocked held",
            f"lists no certificates at all, .*; {BY_HAND}",
            {**UNCONFIGURED, **NOT_THERE, "alone": True, "cleanup": True, **PULLED},
        ),
        ("keep blocked held", "because a typo$", {**CLEANED, **UNCLEAR}),
        ("remove final", "", CLEANED),
        ("keep", "but 1 del", {**CLEANED, "max_deletions": 0}),
        (
            "nothing",
            "",
            {**UNCONFIGURED, **NOT_THERE, "entry": {"was_created_here": False}, "cleanup": True, "alone": True},
        ),
        # Pull-only mode: only existing certificates are installed.
        ("keep", "^up to date$", {**PULLED, **UNCONFIGURED}),
        (
            "keep",
            "^up to date, but the certificate lacks x.org, y.org: ",
            {**PULLED, "config_changes": {"san": "y.org,x.org"}},
        ),
        (
            "fetch",
            "^the certificate file is missing$",
            {**PULLED, "config_changes": ONE_MORE, "disk": {"certificate": MISSING}},
        ),
        (
            "keep blocked",
            ": denied$",
            {**PULLED, "config_changes": ONE_MORE, "disk": {"key": UNREADABLE, "read_error": "denied"}},
        ),
        ("restore", "", {**PULLED, **LOST}),
        ("nothing", "", {**PULLED, "present": {"acme_account": "caddy"}}),
        ("nothing", "", {**PULLED, "config_changes": DEVICE}),
        ("keep blocked", f"no longer lists .* delete {NAME} --remove-entry`", {**PULLED, **NOT_THERE}),
        ("keep", "^the certificate is not requested, .*pull-only", {**PULLED, **NOT_THERE, "entry": None}),
        ("nothing", "", {**PULLED, **NOT_THERE, **UNCONFIGURED}),
        ("keep", "^up to date$", {**PULLED, **IN_USE}),
        ("keep", "^up to date$", {**PULLED, **IN_USE, **UNCONFIGURED}),
        ("keep blocked", "no longer lists", {**PULLED, **IN_USE, **NOT_THERE}),
        (
            "keep blocked held",
            "no longer lists .*, but /nginx.conf has",
            {**PULLED, **IN_USE, **NOT_THERE, **UNCONFIGURED},
        ),
        (
            "nothing",
            "",
            {**PULLED, **IN_USE, **NOT_THERE, **UNCONFIGURED, **ORPHAN},
        ),
        # The server does not answer.
        ("keep", "could not be fetched: timed out$", {**SILENT, "disk": None}),
        ("keep", "could not be fetched", {**SILENT, **UNCONFIGURED}),
        ("keep", "could not be fetched", {**SILENT, **UNCONFIGURED, "entry": None, **PULLED}),
        ("nothing", "", {**SILENT, "disk": None, **PULLED}),
    ],
)
def test_each_situation_has_its_step(expected: str, reason: str, changes: dict[str, Any]) -> None:
    given = situation(**changes)
    step = step_for(NAME, given)
    assert in_short(step) == expected
    if step:
        assert re.search(reason, step.reason)
        assert str(step) == f"{step.action} {NAME}: {step.reason}"
        assert step.server_certificate == given.for_certificate(NAME).server_certificate


MONTH = 30 * DAY


@pytest.mark.parametrize(
    ("recorded", "servers", "expected"),
    [
        (0.0, None, (StepAction.SCHEDULE, NOW + 50)),
        (0.0, NOW + 300, (StepAction.SCHEDULE, NOW + 50)),
        (0.0, NOW + 301, (StepAction.SCHEDULE, NOW + 351)),
        (0.0, NOW - 301, (StepAction.SCHEDULE, NOW + 50)),
        (NOW + 1, None, (StepAction.SCHEDULE, NOW + 1)),
        (NOW, None, (StepAction.DELETE, 0.0)),
        (1.0, None, (StepAction.DELETE, 0.0)),
        (NOW, NOW - 301, (StepAction.SCHEDULE, NOW)),
        (NOW, NOW + 301, (StepAction.DELETE, 0.0)),
        (NOW + 50 + MONTH, None, (StepAction.SCHEDULE, NOW + 50 + MONTH)),
        (NOW + 51 + MONTH, None, (StepAction.SCHEDULE, NOW + 50)),
    ],
)
def test_deletion_is_due_by_both_clocks_and_ignores_dates_from_a_wrong_clock(
    recorded: float, servers: float | None, expected: tuple[StepAction, float]
) -> None:
    entry, common = {"delete_from": recorded}, {"delay_before_delete": 50.0}
    step = step_for(NAME, situation(common, config_changes=None, entry=entry, server_now=servers))
    assert step is not None
    assert (step.action, step.at) == expected


@pytest.mark.parametrize(
    ("new", "alone", "suspected"),
    [
        ({"name": "shop", "domain": "example.com"}, False, True),
        ({"name": "shop", "domain": "another.net", "san": "example.com"}, False, True),
        ({"domain": "exmaple.com"}, False, True),
        ({"domain": "another.net"}, False, False),
        ({"domain": "another.net"}, True, True),
    ],
)
def test_certificate_stays_if_a_new_entry_may_be_a_rename(new: dict[str, str], alone: bool, suspected: bool) -> None:
    certificate = ConfiguredCertificate(**{"issuer": "ca", **new})
    given = situation(config_changes=None, alone=alone)
    config = attrs.evolve(given.config, certificates=(*given.config.certificates, certificate))
    record = {NAME: ENTRY, STAYS.identity: attrs.evolve(ENTRY, was_created_here=False)}
    # Without the previous configuration, the state file is used.
    for listed in (
        given.previously_configured,
        frozenset(),
    ):
        step = step_for(NAME, replace(given, config=config, previously_configured=listed, record=record))
        assert step is not None
        assert (in_short(step), step.replaced_by) == (
            ("keep blocked held", certificate.identity) if suspected else ("delete final", "")
        )
    others = step_for(NAME, replace(given, config=config, **ORPHAN))
    assert others is not None
    assert others.replaced_by == ""


def test_all_deletions_are_made_or_none_if_there_are_too_many() -> None:
    given = situation(config_changes=None)
    second, foreign = attrs.evolve(ENTRY, domain="b.org"), replace(PRESENT, domain="c.org")
    given = replace(given, record={NAME: ENTRY, "ca/b.org": second}, server={**given.server, "ca/c.org": foreign})
    held = ["keep", "keep", "keep blocked held", "keep blocked held"]
    assert [in_short(step) for step in plan_steps(given)] == held  # one deletion per run by default
    assert "2 deletions are due at once, more than --client.max-deletions=1 allows" in plan_steps(given)[-1].reason
    for enough in (2, None):
        deletions = [in_short(step) for step in plan_steps(replace(given, max_deletions=enough))][2:]
        assert deletions == ["delete final", "remove final"]


ISSUED, ONE_DAY = datetime(2026, 1, 1, tzinfo=UTC), timedelta(1)
SINCE = int(ISSUED.timestamp() * 1000)


def dated(begins: int, ends: int) -> str:
    """Return a certificate valid between two days, counted from the issuance of the installed certificate."""
    return pem(ends * ONE_DAY, (ends - begins) * ONE_DAY, now=ISSUED)


OURS = dated(0, 90)
RECORDED = attrs.evolve(ENTRY, issued_at=SINCE + 5, fingerprint=hash_pem_text(OURS))


def from_server(cert: str, issued_at: int) -> StoredCertificate:
    return StoredCertificate(certificate=Certificate(issued_at=issued_at), cert=cert)


@pytest.mark.parametrize(
    ("begins", "issued_at", "entry", "older"),
    [
        (0, SINCE - 1, None, True),
        (0, SINCE, None, False),
        (0, 1, None, True),
        (0, 0, None, False),  # the Go program does not report the time
        (-1, 1, None, True),
        (1, 1, None, False),
        (0, SINCE + 4, RECORDED, True),
        (0, SINCE + 5, RECORDED, False),
        (0, SINCE + 4, attrs.evolve(RECORDED, fingerprint="f"), False),
        (0, SINCE - 1, attrs.evolve(RECORDED, issued_at=0), True),
    ],
)
def test_older_server_version_is_detected_from_server_clock_and_ca_dates(
    begins: int, issued_at: int, entry: CertificateStateEntry | None, older: bool
) -> None:
    assert is_older_than_installed(from_server(dated(begins, 90), issued_at), OURS, entry, ISSUED) is older


@pytest.mark.parametrize(("hours", "older"), [(3, True), (0, False)], ids=["restored", "clock was ahead"])
def test_server_clock_decides_between_versions_from_different_cas(hours: int, older: bool) -> None:
    issued = trustme.CA().issue_cert("example.test", not_before=ISSUED + timedelta(hours=1))
    stored = from_server(issued.cert_chain_pems[0].bytes().decode(), SINCE + 3_600_000)
    backdated = attrs.evolve(RECORDED, issued_at=SINCE + 7_200_000)
    assert is_older_than_installed(stored, OURS, backdated, ISSUED + timedelta(hours=hours)) is older


def test_a_version_that_has_expired_is_older_than_one_that_has_not() -> None:
    for theirs, ours, day, older in [(80, 90, 79, False), (80, 90, 80, True), (80, 90, 90, False), (90, 80, 80, False)]:
        assert (
            is_older_than_installed(from_server(dated(1, theirs), SINCE), dated(0, ours), None, ISSUED + day * ONE_DAY)
            is older
        )
    assert not is_older_than_installed(from_server(OURS, 1), OURS, None, ISSUED + 90 * ONE_DAY)
    assert not is_older_than_installed(from_server(OURS, 1), "no certificate", None, ISSUED)


@pytest.mark.parametrize(
    ("present", "loss"), [({"san": "shop.example.com"}, "shop.example.com"), ({"reuse_key": True}, "its pinned key")]
)
@pytest.mark.parametrize("disk", [None, {"fingerprint": "of an unrelated certificate"}])
def test_a_new_entry_takes_nothing_from_a_certificate_that_was_requested_on_the_server(
    present: Changes, loss: str, disk: Changes
) -> None:
    collision = {"config_changes": ONE_MORE, "present": {**present, "quoted_csr": Certificate().quoted_csr}}
    step = step_for(NAME, situation(**collision, disk=disk, entry=None))
    assert in_short(step) == "keep blocked"
    assert f"would lose {loss}" in step.reason
    assert step_for(NAME, situation(**collision)).action is StepAction.REISSUE
