"""On random hosts, a visitor gets every page after `sync` that it got before, and a disabled site is gone."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random
from urllib.parse import urlsplit

import pytest
import trio

from tests.integration.agent.web_host import TLS
from tests.integration.commands.sites import APACHE, NGINX, SiteFiles, WebServer
from tests.integration.health.fleet import ISSUER
from tests.integration.health.server import Server, open_server
from tests.integration.install.certificates import (
    create_install_command,
    issue_new_certificate,
    read_roots,
    remove_hosts,
)
from tests.integration.install.host import ROOTS_FILE, Host, build_stop_script, open_host
from tests.integration.site import case
from tests.integration.visitors.application import run_application
from tests.integration.visitors.layouts import APPLICATION_PATH, IPV4, IPV6, Layout, Site
from tests.integration.visitors.visitor import POSTED_BODY, Result, Visit, Visitor
from tests.support import closing_check
from tests.support.mounts import MOUNTS
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program
from tests.support.source_tree import THIS_CHECKOUT, extract_commit

pytestmark = [
    pytest.mark.skipif(bool(why_no_hosts()), reason="the web servers need ports 80 and 443 of an isolated network"),
    MOUNTS,
    pytest.mark.starts_first,
]

SYNC = "acme-manager-client sync --yes"
AGENT_COMMIT = os.environ.get("TESTS_AGENT_COMMIT", "")
EXCUSES = ("could form a loop", "at all its addresses", "can't be configured for")
BACKOFF_SECONDS = (0, 0.5, 2, 8)  # after a reload, old workers can still accept connections
Results = Mapping[Visit, Result]


class Trial:
    """One host, on which sites are added and disabled. The methods raise AssertionError at the first fault."""

    def __init__(
        self, server: Server, host: Host, visitor: Visitor, name: str, seed: int, folder: Path, application_url: str
    ) -> None:
        self._server = server
        self._host = host
        self._visitor = visitor
        self._name = name
        self._rng = Random(seed)
        self._web_server: WebServer = APACHE if seed % 2 else NGINX
        self._layout = Layout(self._web_server, self._rng, f"{self._name}.example.test", application_url)
        self._written: set[Path] = set()
        self._transcript = folder / f"{self._name}.transcript"

    async def run(self) -> None:
        find_program(self._web_server.program)
        await self._enroll()
        added = []
        for count in (3, 2):
            sites = [self._layout.add_plain_site() for _ in range(count)]
            before = await self._publish()
            output = await self._sync_with_confirmation()
            await self._expect(
                partial(find_lost_pages, before), partial(find_sites_without_redirect, sites, before, output)
            )
            await self._expect_lossless_redirects(sites)
            added += sites
        disabled = self._rng.choice(added)
        self._host.locate(disabled.path).unlink()
        before = await self._publish()
        assert not list(find_pages_of_site(disabled, before))
        await self._run(f"{SYNC} --prune --no-wait")
        await self._expect(partial(find_lost_pages, before), partial(find_pages_of_site, disabled))
        await self._host.run(build_stop_script("/run/web.pid"))
        await remove_hosts(self._server)

    async def run_with_aliases(self) -> None:
        """Give two sites a name in only their blocks for port 80, and undo the sync that follows."""
        find_program(self._web_server.program)
        await self._enroll()
        sites = [self._layout.add_plain_site(is_simple=True), self._layout.add_tls_site()]
        await self._publish()
        await self._sync_with_confirmation(*(site.names[0] for site in sites))
        for index, site in enumerate(sites):
            sites[index], text = self._layout.add_alias(site, self._host.locate(site.path).read_text())
            self._host.write_file(site.path, text)
        before = await self._publish()
        assert "only the site's block for port 80" not in await self._sync_with_confirmation()
        await self._expect(partial(find_lost_pages, before), partial(find_unserved_aliases, sites))
        await self._run("acme-manager-client setup --undo --yes")
        await self._expect(partial(find_changed_visits, before, [site.names[0] for site in sites]))
        await self._host.run(build_stop_script("/run/web.pid"))
        await remove_hosts(self._server)

    async def run_with_site_below_wildcard(self) -> None:
        """Add a site that overrides the wildcard of a site with TLS, and undo the sync that follows."""
        find_program(self._web_server.program)
        await self._reset_host()
        parent = self._layout.add_wildcard_site()
        await self._publish()
        await issue_new_certificate(self._server, self._name, [parent.names[0], f"*.{parent.names[0]}"], exists=False)
        await self._run(await create_install_command(self._server, self._name))
        site = self._layout.add_site_below(parent)
        before = await self._publish()
        visit = Visit(f"https://{site.names[0]}/", (IPV4,))
        assert before[visit].page.startswith(f"{parent.label}:")
        assert "repaired" in await self._run(SYNC)
        expected = {
            other: result._replace(page=result.page.replace(parent.label, site.label))
            if urlsplit(other.url).hostname in site.names
            else result
            for other, result in before.items()
        }
        await self._expect(partial(find_lost_pages, expected))
        assert "repaired" not in await self._run(SYNC)
        await self._run("acme-manager-client setup --undo --yes")
        await self._expect(partial(find_changed_visits, before, [*site.names, *parent.names]))
        await self._host.run(build_stop_script("/run/web.pid"))
        await remove_hosts(self._server)

    async def _reset_host(self) -> None:
        await self._host.forget_agent(self._name)
        folder = self._web_server.main_file.parent
        await self._run(f"rm -rf {folder}/sites {folder}/acme-manager; echo 'hosts: files' >/etc/nsswitch.conf")

    async def _enroll(self) -> None:
        await self._reset_host()
        for _ in range(self._rng.randrange(3)):
            self._layout.add_tls_site()
        site = self._layout.add_plain_site(is_simple=True)
        before = await self._publish()
        await issue_new_certificate(self._server, self._name, site.names, exists=False)
        await self._run(await create_install_command(self._server, self._name))
        await self._expect(partial(find_lost_pages, before))

    async def _publish(self) -> Results:
        """Write the layout's new files and the AAAA records, and return what visitors then get."""
        for path in sorted(self._layout.files.keys() - self._written):
            self._host.write_file(path, self._layout.files[path])
            self._written.add(path)
        records = "".join(f"{IPV6} {name}\n" for name in sorted(self._layout.ipv6_names))
        self._host.write_file(Path("/etc/hosts"), f"{IPV4} localhost {self._name}\n{records}")
        await SiteFiles(self._host, self._web_server).restart_web_server()
        await self._run(f"tail -n +1 {self._web_server.main_file} {self._web_server.sites_folder}/*")
        return await self._visit()

    async def _sync_with_confirmation(self, *names: str) -> str:
        """Run `sync` with a proposal, because a host without systemd has no relay for the verification of names."""
        command = " ".join([SYNC, "--propose", "--no-wait", *names])
        await self._run(command)
        migrations = await self._server.interfaces.get("migrations")
        (proposal_id,) = (migration["id"] for migration in migrations if migration["state"] == "proposed")
        proposal = await self._server.interfaces.get(f"migrations/{proposal_id}")
        keys = [certificate["key"] for certificate in proposal["certificates"]]
        await self._server.post(f"migrations/{proposal_id}/confirm", keys=keys, issuer=ISSUER)
        return await self._run(command)

    async def _run(self, command: str) -> str:
        exit_code, output = await self._host.run(command)
        with self._transcript.open("a") as transcript:
            transcript.write(f"$ {command}\n{output}exit code {exit_code}\n\n")
        assert exit_code in {0, 3}, output
        assert "The previous configuration" not in output, f"the plan needed a rollback:\n{output}"
        return output

    async def _visit(self) -> Results:
        names = [*(name for site in self._layout.sites for name in site.names), "unknown.example.test"]
        return await trio.to_thread.run_sync(self._visitor.visit_all, names, self._layout.ipv6_names)

    async def _expect_lossless_redirects(self, sites: Sequence[Site]) -> None:
        """Check that a POST passes each redirect with its body, and that no request for a page bypasses a redirect."""
        results = await self._visit()
        labels_by_url = {f"http://{site.names[0]}/": site.label for site in sites}
        for visit, result in results.items():
            label = labels_by_url.get(visit.url)
            if not (label and result.url.startswith("https:") and result.page.startswith(f"{label}:")):
                continue
            name = urlsplit(visit.url).hostname
            posted = results[Visit(f"http://{name}{APPLICATION_PATH}", visit.addresses, "POST")]
            assert posted == Result(f"https://{name}{APPLICATION_PATH}", f"{label}: POST {POSTED_BODY}")
            requests = self._visitor.list_requests_with_private_page(name, visit.addresses)
            assert await trio.to_thread.run_sync(list, requests) == [], f"see {self._transcript}"

    async def _expect(self, *checks: Callable[[Results], Iterable[str]]) -> None:
        for seconds in BACKOFF_SECONDS:
            await trio.sleep(seconds)
            results = await self._visit()
            faults = [fault for check in checks for fault in check(results)]
            if not faults:
                return
        raise AssertionError("\n".join([f"see {self._transcript}:", *faults]))


def find_lost_pages(before: Results, after: Results) -> Iterator[str]:
    for visit, result in before.items():
        if result.page and after[visit].page != result.page:
            yield f"{visit} got '{result.page}', and now gets {after[visit]}"


def find_changed_visits(before: Results, names: Sequence[str], after: Results) -> Iterator[str]:
    for visit, result in before.items():
        if urlsplit(visit.url).hostname in names and after[visit] != result:
            yield f"{visit} got {result}, and now gets {after[visit]}"


def find_unserved_aliases(sites: Sequence[Site], results: Results) -> Iterator[str]:
    """Yield the visits in which a site's last name does not get the page and the scheme that its first name gets."""
    for site in sites:
        name, *_, alias = site.names
        visits = [
            visit
            for visit, result in results.items()
            if urlsplit(visit.url).hostname == name and result.page.startswith(f"{site.label}:")
        ]
        if not any(visit.url.startswith("https:") for visit in visits):
            yield f"{name} has no HTTPS"
        for visit in visits:
            expected = results[visit]
            result = results[visit._replace(url=visit.url.replace(name, alias))]
            if (result.page, urlsplit(result.url).scheme) != (expected.page, urlsplit(expected.url).scheme):
                yield f"{visit} gets {expected}, but {alias} gets {result}"


def find_pages_of_site(site: Site, results: Results) -> Iterator[str]:
    for visit, result in results.items():
        if result.page.startswith(f"{site.label}:"):
            yield f"{visit} still gets '{result.page}' of the disabled site"


def find_sites_without_redirect(sites: Sequence[Site], before: Results, output: str, after: Results) -> Iterator[str]:
    """Yield the sites that stay on HTTP, unless the output says why. Otherwise, doing nothing would pass."""
    for site in sites:
        name = site.names[0]
        reasons = [line for line in output.splitlines() if name in line and any(excuse in line for excuse in EXCUSES)]
        for visit, result in before.items():
            is_own_page = visit.url == f"http://{name}/" and result.page.startswith(f"{site.label}:")
            if is_own_page and not (after[visit].url.startswith("https:") or reasons):
                yield f"{visit} is not redirected to HTTPS"
        if not site.may_loop and any("could form a loop" in reason for reason in reasons):
            yield f"{name} has no redirect because of a loop that does not exist"


SCENARIOS = {"sites": Trial.run, "aliases": Trial.run_with_aliases, "wildcard": Trial.run_with_site_below_wildcard}


def list_trials() -> Iterator[object]:
    """Yield the scenarios and seeds that share a server and a host. Even seeds use nginx, and odd seeds use Apache."""
    yield pytest.param([("sites", 0), ("sites", 1), ("aliases", 0), ("aliases", 1), ("wildcard", 0)], id="from0")
    yield pytest.param([("wildcard", 1)], id="wildcard-apache", marks=pytest.mark.long)
    for first in range(2, 42, 4):
        trials = [("sites", seed) for seed in range(first, first + 4)]
        yield pytest.param(trials, id=f"from{first}", marks=pytest.mark.long)


@pytest.fixture(name="application_url")
def fixture_application_url() -> Iterator[str]:
    with run_application() as url:
        yield url


@pytest.mark.parametrize("trials", list(list_trials()))
async def test_visitors_keep_every_page_and_get_the_new_sites(
    tmp_path: Path, application_url: str, trials: Sequence[tuple[str, int]]
) -> None:
    source = extract_commit(AGENT_COMMIT, tmp_path / "source") if AGENT_COMMIT else THIS_CHECKOUT
    async with open_server(tmp_path, sections=TLS) as server, open_host(tmp_path, source) as host:
        roots = await read_roots(server)
        host.write_file(ROOTS_FILE, roots)
        for scenario, seed in trials:
            name = f"{scenario}{seed}"
            reason = "the visitor judges the sites, some of which the layout hides at some addresses"
            closing_check.allow("unseen", "old_served", "not_served", "alert", about=name, reason=reason)
            with case(scenario, f"seed {seed}"):
                await SCENARIOS[scenario](Trial(server, host, Visitor(roots), name, seed, tmp_path, application_url))
