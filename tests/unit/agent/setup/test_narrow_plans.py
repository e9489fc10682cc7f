"""A narrow plan equals the full plan, and its cost does not grow with the other sites."""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import pytest

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.apply.sites import _combine_changes
from acme_manager.agent.setup.challenges.routes import are_routes_in_place
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.sites import switching
from acme_manager.agent.setup.sites.switching import SiteSwitch, SwitchOptions, plan_site_switch
from acme_manager.agent.setup.transaction import addresses
from acme_manager.agent.setup.web_servers import apache, change, name_planner, nginx, sites
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.setup.web_servers.routing import merge_outcomes
from tests.support.self_signed import write_certificate

WEB_SERVERS = ["nginx", "apache"]


class Host:
    """A web server's configuration with one file for each site. No program runs."""

    def __init__(self, kind: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._kind = kind
        self._folder = folder
        self._server = {"nginx": nginx, "apache": apache}[kind].WEB_SERVER
        (folder / "sites").mkdir(parents=True)
        (folder / "nginx.conf").write_text("http { include sites/*; }")
        (folder / "apache2.conf").write_text("ServerName host.test\nListen 80\nListen 443\nInclude sites/*.conf\n")
        monkeypatch.setattr(nginx, "_locate_configuration", lambda: (folder, folder / "nginx.conf"))
        monkeypatch.setattr(apache, "_RED_HAT_SERVER_ROOT", folder)
        monkeypatch.setattr(apache, "list_modules_to_enable", lambda _modules: [])
        monkeypatch.setattr(change.WebServerDriver, "require_safe_to_run", lambda *_: None)
        monkeypatch.setattr(name_planner, "may_have_ipv6_clients", lambda names: "n3.test" in names)
        monkeypatch.setattr(switching, "is_web_server_stopped", lambda _server: False)
        monkeypatch.setattr(switching, "require_main_file_in_use", lambda _server: None)
        monkeypatch.setattr(switching, "require_ports_available", lambda *_: None)

    def add_site(self, file: str, names: Sequence[str], *, has_tls: bool = False, hosts: Sequence[str] = "*") -> None:
        certificate = self._folder / f"{file}.pem"
        if has_tls:
            write_certificate(certificate, "ECDSA", list(names))
        places = [f"{host}:{443 if has_tls else 80}" for host in hosts]
        if self._kind == "nginx":
            lines = [f"listen {address}{' ssl' if has_tls else ''};" for address in places]
            lines += [f"server_name {' '.join(names)};", f"root /srv/{file};"]
            lines += [f"ssl_certificate {certificate};", f"ssl_certificate_key {certificate};"] if has_tls else []
            lines = ["server {", *lines, "}"]
        else:
            lines = [f"ServerName {names[0]}", *(f"ServerAlias {name}" for name in names[1:])]
            lines += ["SSLEngine on", f"SSLCertificateFile {certificate}"] if has_tls else []
            lines = [f"<VirtualHost {' '.join(places)}>", *lines, "</VirtualHost>"]
        with (self._folder / f"sites/{file}.conf").open("a") as stream:
            stream.writelines(f"{line}\n" for line in lines)

    def plan(self, certificates: Sequence[Sequence[str]]) -> Sequence[SiteSwitch]:
        places = AgentInstallation(self._folder)
        options = SwitchOptions(redirects_to_https=True)
        readings = ConfigReadings()
        plans = list[SiteSwitch]()
        for names in certificates:
            enrollment = HostEnrollment("web", names, {"issuer": "le", "domain": names[0]}, "", "ec256")
            entry = EnrolledEntry(identity=f"le/{names[0]}", certificate_key=names[0])
            plans.append(plan_site_switch(self._server, enrollment, entry, places, options, plans, readings))
        return plans


def add_random_sites(host: Host, chance: random.Random) -> Sequence[Sequence[str]]:
    """Add sites that share names, files and addresses, and return the names of the certificates to plan."""
    certificates = []
    for number in range(14):
        names = [f"n{number}.test"]
        if chance.random() < 0.25:
            names.append(chance.choice([f"www.n{number}.test", f"n{chance.randrange(14)}.test", "*.n1.test", "*.test"]))
        has_tls = chance.random() < 0.3
        hosts = chance.choices([["*"], ["*", "[::]"], ["192.0.2.1"]], weights=[10, 2, 1])[0]
        host.add_site(f"{chance.randrange(60):02}", names, has_tls=has_tls, hosts=hosts)
        if not has_tls or chance.random() < 0.2:
            certificates.append([name for name in names[: chance.choice([1, 2, 2])] if "*" not in name])
    chance.shuffle(certificates)
    return certificates


def describe_plans(plans: Sequence[SiteSwitch]) -> object:
    outcomes = merge_outcomes(plan.change.outcomes for plan in plans)
    return (
        [(plan.change.edits, plan.change.left_out, plan.change.check, plan.notes) for plan in plans],
        [(plan.reloads_web_server, plan.change.newly_covered_names) for plan in plans],
        {outcome for outcome in outcomes if outcome.before != outcome.after},
    )


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", WEB_SERVERS)
def test_narrow_plans_equal_full_plans(kind, tmp_path):
    narrow_count = 0
    for seed in range(15):
        with pytest.MonkeyPatch.context() as monkeypatch:
            host = Host(kind, tmp_path / str(seed), monkeypatch)
            certificates = add_random_sites(host, random.Random(seed))
            plans = host.plan(certificates)
            narrow_count += sum(plan.narrow_planner is not None for plan in plans)
            monkeypatch.setattr(switching, "create_narrow_planner", lambda *_: None)
            assert describe_plans(plans) == describe_plans(host.plan(certificates)), seed
    assert narrow_count > 15


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", WEB_SERVERS)
def test_work_for_a_further_new_site_does_not_depend_on_the_other_sites(kind, tmp_path):
    def count_visited_sites(other_count: int, new_count: int) -> int:
        """Return the number of sites in all predictions of outcomes."""
        counts = []

        def build_site_listeners(visited, *arguments):
            counts.append(len(visited))
            return sites.build_site_listeners(visited, *arguments)

        with pytest.MonkeyPatch.context() as monkeypatch:
            host = Host(kind, tmp_path / f"{other_count}-{new_count}", monkeypatch)
            for module in (nginx, apache):
                monkeypatch.setattr(module, "build_site_listeners", build_site_listeners)
            for number in range(other_count):
                host.add_site(f"a{number}", [f"a{number}.test"], has_tls=number % 2 == 0)
            for number in range(new_count):
                host.add_site(f"n{number}", [f"n{number}.test"])
            plans = host.plan([[f"n{number}.test"] for number in range(new_count)])
        assert all(plan.reloads_web_server for plan in plans)
        return sum(counts)

    def count_for_ten_further_sites(other_count: int, new_count: int) -> int:
        return count_visited_sites(other_count, new_count + 10) - count_visited_sites(other_count, new_count)

    assert count_for_ten_further_sites(40, 20) == count_for_ten_further_sites(4, 2)


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", WEB_SERVERS)
def test_further_new_site_looks_up_no_path_of_the_earlier_plans(kind, tmp_path):
    def count_lookups(new_count: int) -> int:
        lookups = count()
        compute_hash = Path.__hash__

        def count_lookup(path: Path) -> int:
            next(lookups)
            return compute_hash(path)

        with pytest.MonkeyPatch.context() as monkeypatch:
            host = Host(kind, tmp_path / str(new_count), monkeypatch)
            for number in range(new_count):
                host.add_site(f"n{number}", [f"n{number}.test"])
            monkeypatch.setattr(Path, "__hash__", count_lookup)
            plans = host.plan([[f"n{number}.test"] for number in range(new_count)])
            _combine_changes(plans[-1].server, plans)
        return next(lookups)

    assert count_lookups(70) - count_lookups(60) < 1.1 * (count_lookups(20) - count_lookups(10))


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", WEB_SERVERS)
def test_check_of_the_routes_compares_no_site_with_every_edited_file(kind, tmp_path):
    def count_comparisons(site_count: int) -> int:
        comparisons = count()
        are_equal = Path.__eq__

        def count_comparison(path: Path, other: object) -> bool:
            next(comparisons)
            return are_equal(path, other)

        with pytest.MonkeyPatch.context() as monkeypatch:
            host = Host(kind, tmp_path / str(site_count), monkeypatch)
            for number in range(site_count):
                host.add_site(f"n{number}", [f"n{number}.test"])
            plans = host.plan([[f"n{number}.test"] for number in range(site_count)])
            monkeypatch.setattr(Path, "__eq__", count_comparison)
            are_routes_in_place(plans[0].server, (), [edit for plan in plans for edit in plan.change.edits])
        return next(comparisons)

    assert count_comparisons(40) < 5 * count_comparisons(10)


def test_plans_of_one_observation_search_the_sockets_once(tmp_path, monkeypatch):
    host = Host("nginx", tmp_path, monkeypatch)
    searches = []
    monkeypatch.setattr(switching, "require_ports_available", addresses.require_ports_available)
    monkeypatch.setattr(addresses, "is_address_in_use", lambda _address: True)
    monkeypatch.setattr(addresses, "list_listening_addresses", lambda names: searches.append(names) or {("::", 443)})
    host.add_site("a", ["a.test"], has_tls=True)
    for name in "bcde":
        host.add_site(name, [f"{name}.test"])
    assert all(plan.reloads_web_server for plan in host.plan([[f"{name}.test"] for name in "bcde"]))
    assert len(searches) == 1


def test_narrow_plan_does_not_overlook_a_site_that_proxies_to_the_new_site(tmp_path, monkeypatch):
    host = Host("nginx", tmp_path, monkeypatch)
    host.add_site("a", ["a.test"], has_tls=True)
    for name in ("b", "c", "d", "e"):
        host.add_site(name, [f"{name}.test"])
    (tmp_path / "sites/f.conf").write_text("server { server_name f.test; location / { proxy_pass http://e.test; } }")
    plans = host.plan([["b.test"], ["c.test"], ["d.test"], ["e.test"]])
    assert plans[2].narrow_planner is not None
    assert [list(plan.change.redirected_names) for plan in plans] == [["b.test"], ["c.test"], ["d.test"], []]
