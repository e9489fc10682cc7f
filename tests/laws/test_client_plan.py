"""The agent's plan: whatever goes wrong around it, nothing that is wanted is ever deleted, and it comes to an end."""

from __future__ import annotations

import attrs
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acme_manager.agent.config.model import ClientConfig, CommonSection, Format, KeyRenewal, WantedCertificate
from acme_manager.agent.diff import DEFAULT_KEY_TYPE
from acme_manager.agent.planning import (
    FileState,
    Neighbour,
    NeighbourState,
    OnDisk,
    PlannedStep,
    Situation,
    StepKind,
    Unknown,
    plan,
)
from acme_manager.agent.state.model import (
    After,
    Delivery,
    Imported,
    KnownCertificate,
    Notes,
    read_record,
    write_record,
)
from acme_manager.domain.certificate import Certificate, quoted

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
wanted = st.builds(
    WantedCertificate,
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
    formats=st.sampled_from([(), (Format.PKCS12,)]),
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
    quoted_csr=st.sampled_from(["", "csr"]).map(quoted),
)
parts = st.sampled_from(FileState)
disks = st.builds(
    OnDisk,
    certificate=parts,
    key=parts,
    chain=parts,
    fingerprint=st.sampled_from(["f1", "f2"]),
    key_fits=st.booleans(),
    key_type=st.sampled_from(["ec256", "rsa2048"]),
    formats=st.sampled_from([frozenset(), frozenset({Format.PKCS12})]),
    untidy=st.sampled_from(["", "the mode of the key is 0644 instead of 0600"]),
)
entries = st.builds(
    KnownCertificate,
    issuer=st.sampled_from(ISSUERS),
    domain=st.sampled_from(NAMES),
    name=st.sampled_from(["", "web", "old"]),
    ours=st.booleans(),
    fingerprint=st.sampled_from(["f1", "f2"]),
    delete_from=st.sampled_from([0.0, 90.0, 200.0]),
    imported=st.none()
    | st.builds(
        Imported,
        source=st.just("/etc/letsencrypt/live/a.example/cert.pem"),
        names=st.sampled_from([("a.example",), ("a.example", "x.example")]),
        not_after=st.just(300.0),
        order_from=st.sampled_from([90.0, 200.0]),
    ),
)


def _identity(one: Certificate | KnownCertificate) -> str:
    return one.name or f"{one.issuer}/{one.domain}"


@st.composite
def situations(draw: st.DrawFn) -> Situation:
    config = ClientConfig(
        common=draw(commons),
        certificates=tuple({one.identity: one for one in draw(st.lists(wanted, max_size=4))}.values()),
    )
    listed = {_identity(one): one for one in draw(st.lists(certificates, max_size=5))}
    record = {_identity(one): one for one in draw(st.lists(entries, max_size=5))}
    identities = sorted({*config.wanted, *listed, *record})
    return Situation(
        config=config,
        server=listed if draw(st.booleans()) else Unknown("connection refused"),
        disk={one: draw(disks) for one in identities if draw(st.booleans())},
        record=record,
        now=100.0,
        max_deletions=draw(st.sampled_from([1, 0, 2, None])),
        unclear=draw(st.sampled_from(["", "", "an unknown key"])),
        listed=draw(st.sampled_from([frozenset(), frozenset(identities)])),
        neighbours=[
            Neighbour(path="/other.yml", state=draw(st.sampled_from(NeighbourState)), listed=frozenset({one}))
            for one in identities[:1]
            if draw(st.booleans())
        ],
        elsewhere={one: draw(st.sampled_from([{}, {"host": "f1"}, Unknown("timed out")])) for one in identities[1:2]},
        in_use={one: "/etc/nginx/nginx.conf" for one in identities[2:3] if draw(st.booleans())},
    )


@given(situations())
def test_nothing_that_is_wanted_is_deleted_and_nothing_that_others_made(situation: Situation) -> None:
    for step in plan(situation):
        if step.action in {StepKind.DELETE, StepKind.REMOVE, StepKind.SCHEDULE}:
            assert step.identity not in situation.config.wanted
            assert situation.record[step.identity].ours
    pulled = {step.action for step in plan(replace(situation, pull=True))}
    assert pulled <= {StepKind.KEEP, StepKind.FETCH, StepKind.RESTORE, StepKind.REPAIR, StepKind.REMAKE}


@given(situations())
def test_what_may_be_a_mistake_deletes_nothing(situation: Situation) -> None:
    steps = {step.identity: step.action for step in plan(situation)}
    gone = {one for one, action in steps.items() if action in {StepKind.DELETE, StepKind.REMOVE, StepKind.SCHEDULE}}
    assert not gone & {identity for one in situation.neighbours for identity in one.listed}
    assert not any(steps.get(one) in {StepKind.DELETE, StepKind.REMOVE} for one in situation.in_use)
    assert not any(others and steps.get(one) is StepKind.DELETE for one, others in situation.elsewhere.items())
    assert not (gone and (situation.unclear or not situation.config.certificates))
    if gone:  # something of what was listed before is still there
        assert situation.config.wanted.keys() & (situation.listed or situation.record.keys())


@given(situations())
def test_what_is_not_known_changes_nothing(situation: Situation) -> None:
    unknown = replace(situation, server=Unknown("timed out"))
    assert {step.action for step in plan(unknown)} <= {StepKind.KEEP}
    for identity, disk in situation.disk.items():
        unreadable = replace(disk, key=FileState.UNREADABLE, trouble="permission denied")
        blind = replace(situation, disk={**situation.disk, identity: unreadable})
        for step in plan(blind):
            if step.identity == identity and identity in situation.config.wanted:
                assert step.action is StepKind.KEEP


@given(situations())
def test_every_wanted_certificate_gets_exactly_one_step_with_a_reason(situation: Situation) -> None:
    steps = plan(situation)
    assert all(step.reason for step in steps)
    for identity in situation.config.wanted:
        assert [step.identity for step in steps].count(identity) == 1


@given(situations())
def test_a_plan_that_was_carried_out_leaves_nothing_to_do(situation: Situation) -> None:
    for _ in range(4):  # facts, ingredients and files may each need a run; deletions one at a time
        situation = _carried_out(situation)
    final = replace(situation, max_deletions=None)
    final = _carried_out(final)
    assert not [step for step in plan(final) if step.action not in {StepKind.KEEP, StepKind.SCHEDULE}]


def _carried_out(situation: Situation) -> Situation:
    """The world after a run in which everything went well."""
    for step in plan(situation):
        situation = _after(situation, step)
    return situation


def _after(situation: Situation, step: PlannedStep) -> Situation:
    if isinstance(situation.server, Unknown):
        return situation
    server, disk, record = dict(situation.server), dict(situation.disk), dict(situation.record)
    identity, common = step.identity, situation.config.common
    match step.action:
        case StepKind.CREATE | StepKind.REMAKE:
            assert step.wanted is not None
            server[identity] = _made(common, step.wanted)
        case StepKind.CHANGE:
            assert step.wanted is not None
            server[identity] = replace(
                server[identity], renewal_days=step.wanted.renewal_days, labels=step.wanted.labels
            )
        case StepKind.DELETE | StepKind.REMOVE:
            server.pop(identity, None)
            disk.pop(identity, None)
            record.pop(identity, None)
        case StepKind.SCHEDULE:
            record[identity] = attrs.evolve(record[identity], delete_from=step.at)
    if step.action in {StepKind.CREATE, StepKind.REMAKE, StepKind.FETCH, StepKind.RESTORE, StepKind.REPAIR}:
        present = server[identity]
        if common.certificate_deploy:
            disk[identity] = OnDisk(
                certificate=FileState.PRESENT,
                key=FileState.PRESENT,
                chain=FileState.PRESENT,
                fingerprint=present.fingerprint,
                key_fits=True,
                key_type=(step.wanted.key_type if step.wanted else "").lower() or DEFAULT_KEY_TYPE,
                formats=frozenset(step.wanted.formats if step.wanted else ()),
            )
    return replace(situation, server=server, disk=disk, record=record, now=situation.now)


def _made(common: CommonSection, one: WantedCertificate) -> Certificate:
    return Certificate(
        domain=one.domain,
        issuer=one.issuer,
        name=one.name,
        san=one.san,
        bundle=one.bundle,
        days=one.days or common.cert_days,
        renewal_days=one.renewal_days,
        labels=one.labels,
        key_type=(one.key_type or DEFAULT_KEY_TYPE),
        fingerprint="f-new",
        quoted_csr=quoted("csr"),
    )


deliveries = st.builds(
    Delivery,
    left=st.frozensets(st.sampled_from(After)),
    tries=st.integers(0),
    next_try=st.floats(0, 1e10),
    why=st.text(),
) | st.builds(Delivery, left=st.just(frozenset()), tries=st.integers(1), served=st.just(True))
named = st.text(min_size=1)


@given(st.builds(Notes, certificates=st.dictionaries(named, entries), deliveries=st.dictionaries(named, deliveries)))
def test_a_record_reads_back_as_it_was_written(notes: Notes) -> None:
    assert read_record(write_record(notes)) == notes
