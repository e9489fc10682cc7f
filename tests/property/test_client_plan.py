"""Properties of the agent's plan: it never deletes a configured certificate, and it converges."""

from __future__ import annotations

import attrs
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.agent.config.model import (
    DEFAULT_KEY_TYPE,
    AgentConfig,
    CertificateFileFormat,
    CommonSection,
    ConfiguredCertificate,
    KeyRenewal,
)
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
from acme_manager.agent.state.local_deployments import LocalDeploymentState, PostDeployHook
from acme_manager.agent.state.model import (
    AgentState,
    CertificateStateEntry,
    ImportRecord,
    parse_state_file,
    serialize_state_file,
)
from acme_manager.domain.certificates.certificate import Certificate, encode_quoted_text

NAMES = ("a.example", "b.example", "*.c.example")
ISSUERS = ("one", "two")

commons = st.builds(
    CommonSection,
    certificate_deploy=st.booleans(),
    certificate_backup=st.booleans(),
    certificate_keyfile_no_generate=st.booleans(),
    delay_before_delete=st.sampled_from([0.0, 50.0]),
    cert_days=st.sampled_from([0, 90]),
)
configured_certificates = st.builds(
    ConfiguredCertificate,
    domain=st.sampled_from(NAMES),
    issuer=st.sampled_from(ISSUERS),
    name=st.sampled_from(["", "web"]),
    san=st.sampled_from(["", "x.example", "x.example, y.example"]),
    bundle=st.booleans(),
    days=st.sampled_from([0, 30]),
    renewal_days=st.sampled_from(["", "20-30"]),
    labels=st.sampled_from(["", "team=web"]),
    key_type=st.sampled_from(["", "rsa2048"]),
    key_renewal=st.sampled_from(KeyRenewal),
    formats=st.sampled_from([(), (CertificateFileFormat.PKCS12,)]),
)
certificates = st.builds(
    Certificate,
    domain=st.sampled_from(NAMES),
    issuer=st.sampled_from(ISSUERS),
    name=st.sampled_from(["", "web", "old"]),
    san=st.sampled_from(["", "x.example", "y.example,x.example"]),
    bundle=st.booleans(),
    days=st.sampled_from([0, 30, 90]),
    labels=st.sampled_from(["", "team=web"]),
    key_type=st.sampled_from(["", "ec256", "rsa2048"]),
    fingerprint=st.sampled_from(["f1", "f2"]),
    quoted_csr=st.sampled_from(["", "csr"]).map(encode_quoted_text),
)
parts = st.sampled_from(FileState)
disks = st.builds(
    InstalledFilesState,
    certificate=parts,
    key=parts,
    chain=parts,
    fingerprint=st.sampled_from(["f1", "f2"]),
    key_matches=st.booleans(),
    key_type=st.sampled_from(["ec256", "rsa2048"]),
    formats=st.sampled_from([frozenset(), frozenset({CertificateFileFormat.PKCS12})]),
    permission_problem=st.sampled_from(["", "the mode of the key is 0644 instead of 0600"]),
)
entries = st.builds(
    CertificateStateEntry,
    issuer=st.sampled_from(ISSUERS),
    domain=st.sampled_from(NAMES),
    name=st.sampled_from(["", "web", "old"]),
    was_created_here=st.booleans(),
    fingerprint=st.sampled_from(["f1", "f2"]),
    delete_from=st.sampled_from([0.0, 90.0, 200.0]),
    imported=st.none()
    | st.builds(
        ImportRecord,
        source=st.just("/etc/letsencrypt/live/a.example/cert.pem"),
        names=st.sampled_from([("a.example",), ("a.example", "x.example")]),
        not_after=st.just(300.0),
        order_from=st.sampled_from([90.0, 200.0]),
    ),
)


def _identity(entry: Certificate | CertificateStateEntry) -> str:
    return entry.name or f"{entry.issuer}/{entry.domain}"


@st.composite
def situations(draw: st.DrawFn) -> PlanInput:
    config = AgentConfig(
        common=draw(commons),
        certificates=tuple(
            {
                configured.identity: configured for configured in draw(st.lists(configured_certificates, max_size=4))
            }.values()
        ),
    )
    listed = {_identity(certificate): certificate for certificate in draw(st.lists(certificates, max_size=5))}
    record = {_identity(entry): entry for entry in draw(st.lists(entries, max_size=5))}
    identities = sorted({*config.certificates_by_identity, *listed, *record})
    return PlanInput(
        config=config,
        server=listed if draw(st.booleans()) else FailedServerQuery("connection refused"),
        disk={identity: draw(disks) for identity in identities if draw(st.booleans())},
        record=record,
        unix_now=100.0,
        max_deletions=draw(st.sampled_from([1, 0, 2, None])),
        config_doubt=draw(st.sampled_from(["", "", "an unknown key"])),
        previously_configured=draw(st.sampled_from([frozenset(), frozenset(identities)])),
        other_configs=[
            OtherAgentConfig(
                path="/other.yml", state=draw(st.sampled_from(OtherConfigStatus)), identities=frozenset({identity})
            )
            for identity in identities[:1]
            if draw(st.booleans())
        ],
        other_hosts={
            identity: draw(st.sampled_from([{}, {"host": "f1"}, FailedServerQuery("timed out")]))
            for identity in identities[1:2]
        },
        in_use={identity: "/etc/nginx/nginx.conf" for identity in identities[2:3] if draw(st.booleans())},
    )


@given(situations())
def test_configured_and_foreign_certificates_are_never_deleted(situation: PlanInput) -> None:
    for step in plan_steps(situation):
        if step.action in {StepAction.DELETE, StepAction.REMOVE, StepAction.SCHEDULE}:
            assert step.identity not in situation.config.certificates_by_identity
            assert situation.record[step.identity].was_created_here
    pulled = {step.action for step in plan_steps(replace(situation, config=situation.config.as_pull_only()))}
    assert pulled <= {StepAction.KEEP, StepAction.FETCH, StepAction.RESTORE, StepAction.REPAIR}


@given(situations())
def test_possible_mistake_deletes_nothing(situation: PlanInput) -> None:
    steps = {step.identity: step.action for step in plan_steps(situation)}
    removed = {
        identity
        for identity, action in steps.items()
        if action in {StepAction.DELETE, StepAction.REMOVE, StepAction.SCHEDULE}
    }
    assert not removed & {identity for other_config in situation.other_configs for identity in other_config.identities}
    assert not any(steps.get(identity) in {StepAction.DELETE, StepAction.REMOVE} for identity in situation.in_use)
    assert not any(
        others and steps.get(identity) is StepAction.DELETE for identity, others in situation.other_hosts.items()
    )
    assert not (removed and (situation.config_doubt or not situation.config.certificates))
    if removed:  # something of what was listed before is still there
        assert situation.config.certificates_by_identity.keys() & (
            situation.previously_configured or situation.record.keys()
        )


@given(situations())
def test_unknown_state_changes_nothing(situation: PlanInput) -> None:
    unknown = replace(situation, server=FailedServerQuery("timed out"))
    assert {step.action for step in plan_steps(unknown)} <= {StepAction.KEEP}
    for identity, disk in situation.disk.items():
        unreadable = replace(disk, key=FileState.UNREADABLE, key_matches=False, read_error="permission denied")
        blind = replace(situation, disk={**situation.disk, identity: unreadable})
        for step in plan_steps(blind):
            if step.identity == identity and identity in situation.config.certificates_by_identity:
                assert step.action is StepAction.KEEP


@given(situations())
def test_every_wanted_certificate_gets_exactly_one_step_with_a_reason(situation: PlanInput) -> None:
    steps = plan_steps(situation)
    assert all(step.reason for step in steps)
    for identity in situation.config.certificates_by_identity:
        assert [step.identity for step in steps].count(identity) == 1


@given(situations())
def test_a_plan_that_was_carried_out_leaves_nothing_to_do(situation: PlanInput) -> None:
    for _ in range(4):  # facts, ingredients and files may each need a run; deletions one at a time
        situation = _carried_out(situation)
    final = replace(situation, max_deletions=None)
    final = _carried_out(final)
    assert not [step for step in plan_steps(final) if step.action not in {StepAction.KEEP, StepAction.SCHEDULE}]


def _carried_out(situation: PlanInput) -> PlanInput:
    """Return the state after a successful run."""
    for step in plan_steps(situation):
        situation = _after(situation, step)
    return situation


def _after(situation: PlanInput, step: PlannedStep) -> PlanInput:
    if isinstance(situation.server, FailedServerQuery):
        return situation
    server, disk, record = dict(situation.server), dict(situation.disk), dict(situation.record)
    identity, common = step.identity, situation.config.common
    match step.action:
        case StepAction.CREATE | StepAction.REISSUE:
            assert step.configured is not None
            server[identity] = _made(common, step.configured)
        case StepAction.CHANGE:
            assert step.configured is not None
            server[identity] = replace(
                server[identity], renewal_days=step.configured.renewal_days, labels=step.configured.labels
            )
        case StepAction.DELETE | StepAction.REMOVE:
            server.pop(identity, None)
            disk.pop(identity, None)
            record.pop(identity, None)
        case StepAction.SCHEDULE:
            record[identity] = attrs.evolve(record[identity], delete_from=step.at)
    if step.action in {StepAction.CREATE, StepAction.REISSUE, StepAction.FETCH, StepAction.RESTORE, StepAction.REPAIR}:
        present = server[identity]
        if common.certificate_deploy:
            disk[identity] = InstalledFilesState(
                certificate=FileState.PRESENT,
                key=FileState.PRESENT,
                chain=FileState.PRESENT,
                fingerprint=present.fingerprint,
                key_matches=True,
                key_type=(step.configured.key_type if step.configured else "").lower() or DEFAULT_KEY_TYPE,
                formats=frozenset(step.configured.formats if step.configured else ()),
            )
    return replace(situation, server=server, disk=disk, record=record, unix_now=situation.unix_now)


def _made(common: CommonSection, configured: ConfiguredCertificate) -> Certificate:
    return Certificate(
        domain=configured.domain,
        issuer=configured.issuer,
        name=configured.name,
        san=configured.san,
        bundle=configured.bundle,
        days=configured.days or common.cert_days,
        renewal_days=configured.renewal_days,
        labels=configured.labels,
        key_type=(configured.key_type or DEFAULT_KEY_TYPE),
        fingerprint="f-new",
        quoted_csr=encode_quoted_text("csr"),
    )


deliveries = st.builds(
    LocalDeploymentState,
    pending_hooks=st.frozensets(st.sampled_from(PostDeployHook)),
    attempts=st.integers(0),
    next_attempt_at=st.floats(0, 1e10),
    error=st.text(),
) | st.builds(LocalDeploymentState, pending_hooks=st.just(frozenset()), attempts=st.integers(1), served=st.just(True))
named = st.text(min_size=1)


@given(
    st.builds(AgentState, certificates=st.dictionaries(named, entries), deployments=st.dictionaries(named, deliveries))
)
def test_a_record_reads_back_as_it_was_written(notes: AgentState) -> None:
    assert parse_state_file(serialize_state_file(notes)) == notes
