"""The plan of the install command agrees with handshakes before and after the change, on real web servers."""

from __future__ import annotations

import re

import attrs
import pytest

from acme_manager.agent.setup.web_servers.change import merge_edits
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME, format_outcome_notes
from tests.integration.agent.web_server import KINDS, WebServer
from tests.support.self_signed import write_certificate

APEX = "example.test"
WILDCARD = "*.example.test"
PAY = "pay.example.test"
WWW = "www.example.test"
OTHER = "other.test"
PROBED_NAMES = {APEX: APEX, PAY: PAY, WWW: WWW, OTHER: OTHER, WILDCARD: "any.example.test", UNKNOWN_NAME: "a.invalid"}
CERTIFICATES = {
    "wildcard": ("ECDSA", [WILDCARD, APEX]),
    "old-wildcard": ("ECDSA", [WILDCARD, APEX]),
    "pay": ("RSA", [PAY]),
    "pay-ecdsa": ("ECDSA", [PAY]),
    "apex": ("ECDSA", [APEX, WWW]),
    "other": ("RSA", [OTHER]),
}
# Each scenario has the sites, the certificates to install, and what names must get in the end.
SCENARIOS = {
    "default site changes": (
        [([PAY], "wildcard"), ([WWW], "wildcard"), ([OTHER], "other")],
        ["pay"],
        {PAY: "pay", WWW: "wildcard", OTHER: "other"},
    ),
    "exact name leaves a shared site": (
        [([PAY, WWW, APEX], "old-wildcard")],
        ["pay", "wildcard"],
        {PAY: "pay", WWW: "wildcard", APEX: "wildcard"},
    ),
    "exact names below a wildcard site": (
        [([OTHER], "other"), ([APEX, WILDCARD], "wildcard")],
        ["pay", "apex"],
        {PAY: "pay", WWW: "apex", APEX: "apex", WILDCARD: "wildcard", OTHER: "other"},
    ),
    "wildcard after exact names": (
        [([APEX, WWW], "apex"), ([PAY, WILDCARD], "pay")],
        ["wildcard"],
        {PAY: "pay", WWW: "apex", APEX: "apex", WILDCARD: "wildcard"},
    ),
    "default site without names": ([([], "pay-ecdsa")], ["wildcard"], {PAY: "pay-ecdsa", WWW: "wildcard"}),
}


def list_cases():
    for kind in KINDS:
        for number, (scenario, (sites, _, _)) in enumerate(SCENARIOS.items()):
            if kind != "caddy" or all(names for names, _ in sites):  # Caddy has no default site
                yield pytest.param(kind, scenario, number % 2 == 0)
                yield pytest.param(kind, scenario, number % 2 == 1, marks=pytest.mark.long)


@pytest.mark.parametrize(("kind", "scenario", "snippets"), list(list_cases()))
async def test_plan_lists_exactly_the_names_that_change(kind, scenario, snippets, tmp_path, monkeypatch):
    sites, installations, expected = SCENARIOS[scenario]
    files = {label: tmp_path / f"agent/{label}.pem" for label in CERTIFICATES}
    labels = {write_certificate(files[label], *CERTIFICATES[label]): label for label in CERTIFICATES}
    server = WebServer(kind, tmp_path, monkeypatch)
    server.configure_sites([(names, [files[label]]) for names, label in sites], snippets=snippets)

    async def observe():
        async with server.running():
            return {name: labels.get(server.fetch_certificate(sni)) for name, sni in PROBED_NAMES.items()}

    def get_label(certificates):
        return certificates[0].path.stem if certificates else None

    after = await observe()
    for label in installations:
        new = server.describe(files[label], *CERTIFICATES[label])
        outcomes = server.apply(new).outcomes
        before = after
        after = await observe()
        predicted = {
            outcome.name: (get_label(outcome.before), get_label(outcome.after))
            for outcome in outcomes
            if outcome.name in PROBED_NAMES
        }
        assert predicted == {name: (before[name], after[name]) for name in predicted}, server.config.read_text()

        note = format_outcome_notes(outcomes, new.read_certificate(new.file))[0]
        listed = set(re.findall(r"^  (.*) on port", note.replace("names without a site", UNKNOWN_NAME), re.MULTILINE))
        changed = {name for name in predicted if before[name] != after[name]}
        assert listed & set(PROBED_NAMES) == changed - set(new.names)
        assert ("clients will get TLS errors" in note) == (APEX in changed and after[APEX] == "pay")
    assert {name: after[name] for name in expected} == expected


@pytest.mark.parametrize("kind", KINDS)
async def test_wildcard_replaces_exact_certificates_on_request(kind, tmp_path, monkeypatch):
    files = {label: tmp_path / f"agent/{label}.pem" for label in ("pay", "apex", "other", "wildcard")}
    labels = {write_certificate(file, *CERTIFICATES[label]): label for label, file in files.items()}
    server = WebServer(kind, tmp_path, monkeypatch)
    server.configure_sites([(CERTIFICATES[label][1], [files[label]]) for label in ("pay", "apex", "other")])
    new = attrs.evolve(server.describe(files["wildcard"], *CERTIFICATES["wildcard"]), replaces_exact=True)
    assert server.apply(new).served_files == {files["wildcard"], files["other"]}
    assert not server.apply(new).edits
    async with server.running():
        served = {name: labels.get(server.fetch_certificate(name)) for name in (PAY, APEX, WWW, OTHER)}
    assert served == {PAY: "wildcard", APEX: "wildcard", WWW: "wildcard", OTHER: "other"}


@pytest.mark.parametrize("kind", KINDS)
async def test_plans_for_several_certificates_build_on_each_other(kind, tmp_path, monkeypatch):
    server = WebServer(kind, tmp_path, monkeypatch)
    sites = [([WWW, OTHER], [tmp_path / "www.pem"]), ([PAY], [tmp_path / "pay.pem"])]
    for names, (file,) in sites:
        write_certificate(file, "ECDSA", names)
    server.configure_sites(sites)
    planned = []
    edits = []
    for name in (WWW, PAY):
        new = server.describe(tmp_path / f"agent/{name}.pem", "ECDSA", [name])
        planned.append(attrs.evolve(new, earlier=list(planned), dropped_names=[OTHER]))
        edits += server.module.WEB_SERVER.plan_change(planned[-1], edits).edits
    (edit,) = merge_edits(edits)
    assert edit.before == server.config.read_text()
    assert not [file for _, (file,) in sites if str(file) in edit.after]
    server.config.write_text(edit.after)
    expected = [write_certificate(new.file, "ECDSA", new.names) for new in planned]
    async with server.running():
        assert [server.fetch_certificate(name) for name in (WWW, PAY)] == expected
