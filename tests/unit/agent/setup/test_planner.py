"""The planner's tables: facts and a desired state in, the plan out. Sites have their own tables."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
import yaml

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.setup.challenges.relay_service import RelaySocket
from acme_manager.agent.setup.desired.model import DesiredState
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.inventory.readers import FileReaders
from acme_manager.agent.setup.journal.changes import PUBLIC_RELAY, ChangeMetadata, ChangeRecord, RecordedBinding
from acme_manager.agent.setup.old_clients import RenewalStop, StopPlan
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.setup.plan.route_needs import RouteNeeds, decide_route_needs

PLACES = AgentInstallation(Path("/host"))
RENEWAL_FILE = "/etc/letsencrypt/renewal/a.test.conf"
OLD_FILE = "/etc/letsencrypt/live/a.test/fullchain.pem"
OLD = ClientCertificate(
    client="certbot", name="a.test", home="/etc/letsencrypt", file=OLD_FILE, paths=(), renewal_file=RENEWAL_FILE
)
STOPPED = ClientCertificate(
    client="certbot", name="a.test", home="", file=OLD_FILE, paths=(), renewal_file=RENEWAL_FILE, is_renewed=False
)
STANDALONE = ClientCertificate(
    client="certbot", name="a.test", home="", file=OLD_FILE, paths=(), renewal_file=RENEWAL_FILE, needs_port_80=True
)


def binding(identity, *names, listener="nginx", needs_route=True):
    return RecordedBinding(identity=identity, names=names, needs_route=needs_route, route_listener=listener)


def change(**metadata):
    return ChangeRecord(folder=Path("/host/1"), metadata=ChangeMetadata(name="a.test", **metadata))


def config(*identities):
    return yaml.safe_dump({"certificate": [{"install": identity} for identity in identities]})


@attrs.frozen(kw_only=True)
class Facts:
    """A host without a web server. `read_files` are the files that a service reads."""

    entries: tuple = ("a",)
    changes: tuple = ()
    client_certificates: tuple = ()
    read_files: tuple = ()
    relay_sockets: tuple = ()
    installs_all_certificates: bool = False
    is_search_complete: bool = True
    http_server: object = None
    places = PLACES
    config = AgentConfig()
    common = CommonSection(certificate_dir=Path("/certificates"))
    certificate_files = (Path("/certificates"), Path("/certificates/a.crt"))

    @property
    def config_text(self):
        return config(*self.entries)

    @property
    def installed_names(self):
        return {identity: [f"{identity}.test"] for identity in self.entries}

    def find_readers(self, files, _edits=()):
        paths = [files.file] if isinstance(files, ClientCertificate) else list(map(str, files))
        readers = [path for path in paths if path in self.read_files]
        timeouts = ["timeout"] if paths and not self.is_search_complete else []
        return FileReaders(references=readers, readers=readers, timeouts=timeouts)

    def is_renewal_stopped(self, file):
        return any(old.renewal_file == file and not old.is_renewed for old in self.client_certificates)

    def find_replaced_certificates(self, _names):
        return [old for old in self.client_certificates if old.is_renewed]

    def examine_stops(self, certificates):
        return StopPlan(
            [
                RenewalStop(certificate=old, obstacles=self.find_readers(old).readers, warnings=())
                for old in certificates
            ]
        )


A = binding("a", "a.test")
B = binding("b", "b.test")
MAIL = binding("mail", "mail.test", listener=PUBLIC_RELAY)


@pytest.mark.parametrize(
    ("recorded", "undone", "entries", "kept", "released", "releases_port_80"),
    [
        pytest.param([A, B], [], {"a": [], "b": []}, "a b", "", False, id="all entries exist"),
        pytest.param([A, B], [], {"a": []}, "a", "b", False, id="an entry is gone"),
        pytest.param([A, B], [B], {"a": [], "b": ["b.test"]}, "a b", "", False, id="undone, but the entry is older"),
        pytest.param([A], [], {"a": ["new.test"]}, "a new", "", False, id="a name was added later"),
        pytest.param([binding("", "a.test")], [], {}, "", "a", False, id="killed before the order"),
        pytest.param([A, binding("b", "a.test")], [], {"b": []}, "a", "", False, id="a successor needs the route"),
        pytest.param([A], [], {"other": ["a.test"]}, "a", "", False, id="a successor that the journal lacks"),
        pytest.param(
            [A, binding("dns", "a.test", listener="", needs_route=False)],
            [],
            {"dns": ["a.test"]},
            "",
            "a",
            False,
            id="a successor with DNS-01",
        ),
        pytest.param([MAIL], [], {"mail": []}, "", "", False, id="the relay has port 80"),
        pytest.param([MAIL], [], {}, "", "", True, id="the last user of port 80 is gone"),
        pytest.param(
            [MAIL, binding("b", "b.test", listener="")], [], {"b": []}, "b", "", False, id="port 80 is shared"
        ),
    ],
)
def test_routes_follow_the_entries(*, recorded, undone, entries, kept, released, releases_port_80):
    remaining = [item for item in recorded if item not in undone]
    assert decide_route_needs(recorded, remaining, entries) == RouteNeeds(
        kept_names={f"{label}.test" for label in kept.split()},
        released_names={f"{label}.test" for label in released.split()},
        releases_port_80=releases_port_80,
    )


WITHOUT_B = {PLACES.config: config("a")}
TWO_ENTRIES = ("a", "b")
B_FILE = "/certificates/b.crt"


@pytest.mark.parametrize(
    ("facts", "desired", "removed", "result"),
    [
        (Facts(), DesiredState(), set(), "applied"),
        (Facts(entries=TWO_ENTRIES), DesiredState(agent_files=WITHOUT_B), {"b"}, "applied"),
        (Facts(entries=TWO_ENTRIES, read_files=(B_FILE,)), DesiredState(agent_files=WITHOUT_B), {"b"}, "refused"),
        (Facts(entries=TWO_ENTRIES, is_search_complete=False), DesiredState(agent_files=WITHOUT_B), {"b"}, "refused"),
        (
            Facts(entries=TWO_ENTRIES, read_files=(B_FILE,)),
            DesiredState(agent_files=WITHOUT_B, force=True),
            {"b"},
            "warning",
        ),
        (
            Facts(entries=TWO_ENTRIES, read_files=("/certificates/a.crt",)),
            DesiredState(agent_files=WITHOUT_B),
            {"b"},
            "applied",
        ),
        (
            Facts(entries=TWO_ENTRIES, read_files=(B_FILE,), installs_all_certificates=True),
            DesiredState(agent_files=WITHOUT_B),
            {"b"},
            "applied",
        ),
        (Facts(read_files=("/certificates",)), DesiredState(agent_files={PLACES.config: None}), {"a"}, "refused"),
    ],
)
def test_entry_stays_while_a_service_reads_its_files(facts, desired, removed, result):
    plan = plan_host(facts, desired)
    assert plan.retirement.removed == removed
    assert (bool(plan.refusals), bool(plan.retirement.warnings)) == (result == "refused", result == "warning")


STOP = change(renewal_files=[RENEWAL_FILE], stopped_renewal_files=[RENEWAL_FILE])
INSTALL = change(renewal_files=[RENEWAL_FILE])
PORT_80 = (RelaySocket.PUBLIC,)


@pytest.mark.parametrize(
    ("facts", "desired", "expected"),
    [
        pytest.param(Facts(changes=(STOP,), client_certificates=(STOPPED,)), DesiredState(), "", id="stays stopped"),
        pytest.param(
            Facts(changes=(STOP,), client_certificates=(STOPPED,), read_files=(OLD_FILE,)),
            DesiredState(),
            "resumes",
            id="read again",
        ),
        pytest.param(
            Facts(changes=(INSTALL,), client_certificates=(STOPPED,), read_files=(OLD_FILE,)),
            DesiredState(),
            "",
            id="the user has stopped the renewal",
        ),
        pytest.param(
            Facts(changes=(STOP,), client_certificates=(STOPPED,)),
            DesiredState(restored=[STOP], undone=[STOP]),
            "resumes",
            id="undone",
        ),
        pytest.param(Facts(client_certificates=(OLD,)), DesiredState(stopped_renewals=[OLD]), "stops", id="on request"),
        pytest.param(
            Facts(client_certificates=(OLD,), read_files=(OLD_FILE,)),
            DesiredState(stopped_renewals=[OLD]),
            "",
            id="still read",
        ),
        pytest.param(Facts(http_server=object()), DesiredState(replaced_renewals=[OLD]), "", id="needs no port"),
        pytest.param(Facts(), DesiredState(replaced_renewals=[STANDALONE]), "", id="port 80 is free"),
        pytest.param(
            Facts(http_server=object()), DesiredState(replaced_renewals=[STANDALONE]), "stops", id="web server's port"
        ),
        pytest.param(
            Facts(relay_sockets=PORT_80), DesiredState(replaced_renewals=[STANDALONE]), "stops", id="relay's port"
        ),
    ],
)
def test_renewals_of_the_old_client(facts, desired, expected):
    renewals = plan_host(facts, desired).renewals
    assert bool(renewals.stops.automatic_stops) == (expected == "stops")
    assert renewals.resumed_files == ([RENEWAL_FILE] if expected == "resumes" else [])


@pytest.mark.parametrize(
    ("entries", "old_certificates", "replaced", "is_closed"),
    [
        pytest.param(("mail",), (), (), False, id="needed"),
        pytest.param((), (), (), True, id="no longer needed"),
        pytest.param(("mail",), (OLD,), (), False, id="the other client needs no port"),
        pytest.param(("mail",), (STANDALONE,), (), True, id="the other client needs the port"),
        pytest.param(("mail",), (STANDALONE,), (STANDALONE,), False, id="the other client is stopped"),
    ],
)
def test_relay_keeps_port_80_while_only_the_agent_needs_it(entries, old_certificates, replaced, is_closed):
    facts = Facts(
        entries=entries, changes=(change(bindings=[MAIL]),), client_certificates=old_certificates, relay_sockets=PORT_80
    )
    plan = plan_host(facts, DesiredState(replaced_renewals=replaced))
    assert list(plan.routes.closed_sockets) == (list(PORT_80) if is_closed else [])
    assert plan.is_empty == (not is_closed and not replaced)


def test_undo_of_a_removal_brings_back_the_port_and_the_stop():
    migration = change(bindings=[MAIL], stopped_renewal_files=[RENEWAL_FILE])
    removal = change(description="the removal of mail")
    facts = Facts(entries=(), changes=(removal, migration), client_certificates=(STANDALONE,))
    plan = plan_host(facts, DesiredState(agent_files={PLACES.config: config("mail")}, undone=[removal]))
    assert (plan.routes.returning, plan.renewals.reclaimed) == ([MAIL], [STANDALONE])
