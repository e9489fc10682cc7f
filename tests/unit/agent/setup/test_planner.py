"""The planner's tables: facts and a desired state in, the plan out. Sites have their own tables."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
import yaml
from msgspec.structs import replace

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.challenges.relay_service import RelaySocket
from acme_manager.agent.setup.desired.model import Binding, DesiredState
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import ClientCertificate, FileUser
from acme_manager.agent.setup.inventory.readers import FileReaders
from acme_manager.agent.setup.inventory.references import PathReference
from acme_manager.agent.setup.journal.changes import (
    PUBLIC_RELAY,
    ChangeMetadata,
    ChangeRecord,
    CommandKind,
    RecordedBinding,
)
from acme_manager.agent.setup.old_clients import RenewalStop, StopPlan
from acme_manager.agent.setup.plan.planner import plan_host
from acme_manager.agent.setup.plan.route_needs import RouteNeeds, decide_route_needs
from acme_manager.agent.setup.sites.switching import SiteSwitch
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.common.errors import Conflict
from acme_manager.common.installation.files import FLAGS_VARIABLE

NGINX = nginx.WEB_SERVER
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
    return RecordedBinding(
        identity=identity, names=names, needs_route=needs_route, route_listener=listener, routed_names=names
    )


def change(**metadata):
    return ChangeRecord(
        folder=Path("/host/1"),
        metadata=ChangeMetadata(name="a.test", **{"kind": CommandKind.SERVICE_UPDATE, **metadata}),
    )


def config(*identities):
    return yaml.safe_dump({"certificate": [{"install": identity} for identity in identities]})


@attrs.frozen(kw_only=True)
class WebServers:
    """A host with nginx or without a web server. Each name has one site, whose file has the route or is empty."""

    on_port_80: object = None
    routed_names: frozenset = frozenset()
    unswitchable_names: tuple = ()

    @property
    def installed(self):
        return {"nginx": NGINX} if self.on_port_80 else {}

    def has_route(self, _server):
        return bool(self.routed_names)

    def are_routes_in_place(self, server, edits, names):
        return not self.predict_route_change(server, edits, add=names).edits

    def predict_route_change(self, _server, _edits, *, add=(), remove=(), keep=()):
        added = [ConfigFileEdit(path=Path(name), before="", after="route") for name in set(add) - self.routed_names]
        unneeded = self.routed_names.intersection(remove).difference(keep)
        removed = [ConfigFileEdit(path=Path(name), before="route", after="") for name in unneeded]
        return WebServerConfigChange(edits=[*added, *removed])

    def predict_switch(self, server, enrollment, entry, _options, _earlier):
        if enrollment.title in self.unswitchable_names:
            raise Conflict("no site")
        certificate = NewCertificate(names=enrollment.names, paths=["new"])
        return SiteSwitch(entry=entry, certificate=certificate, server=server, settings={})


@attrs.frozen(kw_only=True)
class Facts:
    """A host. `read_files` are the files that a service reads."""

    entries: tuple = ("a",)
    changes: tuple = ()
    client_certificates: tuple = ()
    read_files: tuple = ()
    relay_sockets: tuple = ()
    installs_all_certificates: bool = False
    is_search_complete: bool = True
    web_servers: WebServers = attrs.field(factory=WebServers)
    places = PLACES
    config = AgentConfig()
    site_names = ()
    common = CommonSection(certificate_dir=Path("/certificates"))
    certificate_files = (Path("/certificates"), Path("/certificates/a.crt"))

    @property
    def config_text(self):
        return config(*self.entries)

    @property
    def installed_names(self):
        return {identity: [f"{identity}.test"] for identity in self.entries}

    @property
    def valid_names(self):
        return {f"{identity}.test" for identity in self.entries}

    def find_readers(self, files, _edits=()):
        paths = [files.file] if isinstance(files, ClientCertificate) else list(map(str, files))
        readers = [path for path in paths if path in self.read_files]
        timeouts = ["timeout"] if paths and not self.is_search_complete else []
        references = [PathReference(Path(path), FileUser(service="mail", location="mail.conf")) for path in readers]
        return FileReaders(references=references, readers=readers, timeouts=timeouts)

    def choose_entry(self, enrollment):
        return EnrolledEntry(identity=enrollment.entry["name"], certificate_key="")

    def render_configs(self, identities, _switches):
        return identities

    def explain_unavailable_relay(self, _socket):
        return ""

    def list_manual_resumptions(self, _files):
        return []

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


@pytest.mark.parametrize(
    ("defaults", "keeps_access"),
    [
        (None, False),
        (f"{FLAGS_VARIABLE}='--client.pull-only'\n", True),
        (f"# Add --client.pull-only to install all certificates.\n{FLAGS_VARIABLE}=''\n", False),
    ],
)
def test_host_keeps_its_access_only_if_the_restored_flags_install_all_certificates(defaults, keeps_access):
    plan = plan_host(Facts(entries=TWO_ENTRIES), DesiredState(agent_files={**WITHOUT_B, PLACES.defaults: defaults}))
    assert bool(plan.retirement.access_obstacle) == keeps_access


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
            Facts(changes=(STOP,), client_certificates=(STOPPED,), is_search_complete=False),
            DesiredState(),
            "",
            id="incomplete search",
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
        pytest.param(Facts(client_certificates=(OLD,)), DesiredState(renewals_to_stop=[OLD]), "stops", id="on request"),
        pytest.param(
            Facts(client_certificates=(OLD,), read_files=(OLD_FILE,)),
            DesiredState(renewals_to_stop=[OLD]),
            "",
            id="still read",
        ),
        pytest.param(
            Facts(web_servers=WebServers(on_port_80=NGINX)),
            DesiredState(renewals_to_stop_for_port_80=[OLD]),
            "",
            id="needs no port",
        ),
        pytest.param(Facts(), DesiredState(renewals_to_stop_for_port_80=[STANDALONE]), "", id="port 80 is free"),
        pytest.param(
            Facts(web_servers=WebServers(on_port_80=NGINX)),
            DesiredState(renewals_to_stop_for_port_80=[STANDALONE]),
            "stops",
            id="web server's port",
        ),
        pytest.param(
            Facts(relay_sockets=PORT_80),
            DesiredState(renewals_to_stop_for_port_80=[STANDALONE]),
            "stops",
            id="relay's port",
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
    plan = plan_host(facts, DesiredState(renewals_to_stop_for_port_80=replaced))
    assert list(plan.routes.closed_sockets) == (list(PORT_80) if is_closed else [])
    assert plan.is_empty == (not (is_closed or replaced))


@pytest.mark.parametrize(("old_certificate", "is_opened"), [(STANDALONE, False), (STOPPED, True)])
def test_relay_gets_port_80_back_once_the_other_client_is_stopped(old_certificate, is_opened):
    facts = Facts(entries=("mail",), changes=(change(bindings=[MAIL]),), client_certificates=(old_certificate,))
    assert plan_host(facts, DesiredState()).routes.opens_port_80 == is_opened


@pytest.mark.parametrize(
    ("hooks", "dropped_names", "is_stopped"),
    [((), ["b.test"], True), (["copy-to-nas"], ["b.test"], False), (["copy-to-nas"], ["a.test", "b.test"], True)],
)
def test_dropped_name_stops_no_hook_of_the_remaining_names(hooks, dropped_names, is_stopped):
    shared = replace(OLD, names=["a.test", "b.test", "dead.test"], hooks=hooks)
    facts = Facts(entries=TWO_ENTRIES, client_certificates=(shared,))
    stops = plan_host(facts, DesiredState(dropped_names=dropped_names)).renewals.stops
    assert bool(stops.automatic_stops) == is_stopped
    assert ("its hooks may still be needed for a.test." in "".join(stops.describe())) == (not is_stopped)


@pytest.mark.parametrize(
    ("differences", "undone", "is_resumed"),
    [
        pytest.param({}, [STOP, INSTALL], False, id="the sites are gone"),
        pytest.param({}, [STOP], True, id="only the stop is undone"),
        pytest.param({"entries": ("a",)}, [STOP, INSTALL], True, id="the name is in use"),
        pytest.param({"read_files": (OLD_FILE,)}, [STOP, INSTALL], True, id="the files are read"),
        pytest.param({"is_search_complete": False}, [STOP, INSTALL], True, id="incomplete search"),
    ],
)
def test_undo_of_a_migration_resumes_only_renewals_that_may_be_needed(differences, undone, is_resumed):
    facts = Facts(entries=(), changes=(STOP, INSTALL), client_certificates=(replace(STOPPED, names=["a.test"]),))
    plan = plan_host(attrs.evolve(facts, **differences), DesiredState(restored=undone, undone=undone))
    assert bool(plan.renewals.resumed_files) == is_resumed


def test_undo_of_a_removal_stops_the_competing_client_again():
    migration = change(bindings=[MAIL], stopped_renewal_files=[RENEWAL_FILE])
    removal = change(description="the removal of mail", removed_identity="mail")
    facts = Facts(entries=(), changes=(removal, migration), client_certificates=(STANDALONE,))
    plan = plan_host(facts, DesiredState(agent_files={PLACES.config: config("mail")}, undone=[removal]))
    assert plan.renewals.reclaimed == [STANDALONE]


def install(label, *, needs_route=True, requires_all_sites=False):
    names = (f"{label}.test",)
    enrollment = HostEnrollment("web", names, {"name": label}, "", needs_route=needs_route)
    return Binding(
        enrollment=enrollment,
        web_servers=[None if requires_all_sites else NGINX],
        requires_all_sites=requires_all_sites,
    )


@pytest.mark.parametrize(
    ("entries", "routed", "bindings", "added", "restored", "removed"),
    [
        pytest.param("a b", "a b", [], "", "", "", id="nothing to do"),
        pytest.param("a b", "a b", [install("c")], "c", "", "", id="a new certificate"),
        pytest.param("a b", "a b", [install("c", needs_route=False)], "", "", "", id="a certificate with DNS-01"),
        pytest.param("a b", "a", [], "", "b", "", id="a site was restored from a backup"),
        pytest.param("a b", "a", [install("b")], "b", "", "", id="the install command for that site"),
        pytest.param("a", "a b", [], "", "", "b", id="an entry was deleted manually"),
        pytest.param("a", "a b", [install("c")], "c", "", "b", id="the next install command shows that removal"),
        pytest.param("a", "a b", [install("b")], "", "", "", id="the entry comes back"),
        pytest.param("", "a b", [], "", "", "a b", id="the last entry is gone"),
    ],
)
def test_routes_of_a_web_server(*, entries, routed, bindings, added, restored, removed):
    def list_labels(*changes):
        return " ".join(sorted(edit.path.stem for change in changes for edit in change.edits))

    web_servers = WebServers(on_port_80=NGINX, routed_names=frozenset(f"{label}.test" for label in routed.split()))
    facts = Facts(
        entries=entries.split(),
        changes=(change(bindings=[A, B]),),
        web_servers=web_servers,
        relay_sockets=(RelaySocket.LOOPBACK,),
    )
    routes = plan_host(facts, DesiredState(bindings=bindings)).routes
    assert (list_labels(routes.addition.change) if routes.addition else "") == added
    assert (list_labels(routes.missing.change) if routes.missing else "") == restored
    assert list_labels(*routes.removals.values()) == removed
    assert bool(routes.closed_sockets) == (not entries)


@pytest.mark.parametrize("requires_all_sites", [False, True])
def test_refused_binding_stops_the_command_unless_it_requires_all_sites(requires_all_sites):
    facts = Facts(web_servers=WebServers(unswitchable_names=("b.test",)))
    bindings = [install(label, requires_all_sites=requires_all_sites) for label in "bc"]
    plan = plan_host(facts, DesiredState(bindings=bindings))
    assert [item.identity for item in plan.bindings.items] == ["", "c"]
    assert bool(plan.refusals) != requires_all_sites
