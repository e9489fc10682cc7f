"""A hosting company: what its customers do with their sites and DNS, and what they may expect in return."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime

import attrs

from tests.integration.automatic.lab import HostingLab
from tests.integration.automatic.visitor import Visit
from tests.integration.automatic.web_hosts import WebHost
from tests.integration.changing_world.timeline import require_none
from tests.integration.migration.lab import ZONE

REPAIR_LIMIT = 2  # of one site within 30 days
_IGNORE_COMMENT = "# acme-manager: ignore"
_DRAFT_PAGE = "draft"


@attrs.define(kw_only=True, eq=False)
class Site:
    """A site with the page that its web server has loaded. `revert_count` counts the overwrites by a template."""

    host: WebHost
    first_name: str
    page: str
    is_ignored: bool = False
    revert_count: int = 0

    @property
    def is_given_up(self) -> bool:
        return self.revert_count > REPAIR_LIMIT


@attrs.define(kw_only=True, eq=False)
class Name:
    """A name of a site. `arrived_at` is when the name first pointed to the site's host, `left_at` when it last left."""

    text: str
    site: Site
    arrived_at: datetime | None = None
    points_here_since: datetime | None = None
    left_at: datetime | None = None

    @property
    def has_left(self) -> bool:
        return self.left_at is not None and self.points_here_since is None

    @property
    def needs_certificate(self) -> bool:
        return self.points_here_since is not None and not self.site.is_ignored and not self.site.is_given_up

    def was_late_at(self, time: datetime) -> bool:
        return self.arrived_at is None or time < self.arrived_at


@attrs.define(eq=False)
class Company:
    """Changes sites and DNS, and keeps the records from which the expectations follow."""

    lab: HostingLab
    names: dict[str, Name] = attrs.field(factory=dict)

    def log(self, message: str) -> None:
        print(f"{self.lab.clock.now():%F %T} day {self.lab.clock.day}: {message}")  # noqa: T201 shown after a failure

    def visit(self, name: Name) -> Visit:
        return self.lab.visitor.visit(name.text, name.site.host.machine.address, self.lab.clock.now())

    def find_visitor_errors(self, names: Sequence[Name]) -> Iterator[str]:
        for name in names:
            visit = self.visit(name)
            if visit.error:
                yield f"the visitor of {name.text} gets {visit.error}"
            elif visit.page != name.site.page:
                yield f"the visitor of {name.text} gets the page {visit.page!r}"

    async def create_site(self, host: WebHost, *names: str, is_late: bool = False, is_ignored: bool = False) -> None:
        """Write a plain HTTP site without a reload. Unless DNS is late, the names already point to the host."""
        site = Site(host=host, first_name=names[0], page=names[0], is_ignored=is_ignored)
        for name in names:
            await self._register_name(site, name, is_late=is_late)
        host.write_site(names, _IGNORE_COMMENT if is_ignored else "")

    async def add_site(self, host: WebHost, *names: str, is_late: bool = False) -> None:
        await self.create_site(host, *names, is_late=is_late)
        await self._reload_and_wait_for_sync(host)
        await self._expect_service_at_once(*names)

    async def add_name(self, site_name: str, name: str, *, is_late: bool = False, is_held_back: bool = False) -> None:
        """Add a name to a site. A name that `is_held_back` by a departed name of its certificate gets an hour."""
        site = self.names[site_name].site
        await self._register_name(site, name, is_late=is_late)
        site.host.add_name(site.first_name, name)
        await self._reload_and_wait_for_sync(site.host)
        if not is_held_back:
            await self._expect_service_at_once(name)

    async def point_here(self, *names: str) -> None:
        """Point names to their host, for the first time or after an absence."""
        for text in names:
            name = self.names[text]
            name.points_here_since = self.lab.clock.now()
            name.arrived_at = name.arrived_at or name.points_here_since
            await self._set_address(text, name.site.host.machine.address)

    async def point_away(self, *names: str, is_deleted: bool = False) -> None:
        """Point names to another provider, or delete their records. Any sites stay on the host."""
        for text in names:
            if text in self.names:
                self.names[text].points_here_since = None
                self.names[text].left_at = self.lab.clock.now()
            await self._set_address(text, None if is_deleted else self.lab.other_provider_address)

    async def apply_template(self, site_name: str) -> None:
        """Restore a site's plain HTTP file and reload the web server, unless the file already matches the template."""
        site = self.names[site_name].site
        file = site.host.get_site_file(site_name)
        previous_text = file.read_text()
        site.host.write_site([site_name])
        assert (file.read_text() == previous_text) == site.is_given_up, previous_text
        if not site.is_given_up:
            site.revert_count += 1
            await self._reload_and_wait_for_sync(site.host)
            await self._expect_service_at_once(site_name)

    async def point_here_after_chmod(self, site_name: str, name: str) -> None:
        """Change the mode of one site's file without a reload, and point a waiting name to the same host."""
        self.names[site_name].site.host.get_site_file(site_name).chmod(0o640)
        await self.point_here(name)

    async def point_here_during_edit(self, site_name: str, name: str) -> None:
        """Point a waiting name to a host while another site has an edit, which only the person's reload may load."""
        edited_name = self.names[site_name]
        host = edited_name.site.host
        host.change_page(site_name, _DRAFT_PAGE)
        await self.point_here(name)
        await require_none(lambda: self._wake_until_reload_is_awaited(host))
        await require_none(lambda: find_running_syncs([host]))
        assert list(self.find_visitor_errors([edited_name])) == []
        edited_name.site.page = _DRAFT_PAGE
        await self._reload_and_wait_for_sync(host)
        await self._expect_service_at_once(site_name, name)

    def _wake_until_reload_is_awaited(self, host: WebHost) -> Iterator[str]:
        (row,) = (row for row in self.lab.server.get("/hosts") if row["name"] == host.machine.name)
        if not row["automatic_sync"]["pending_reloads"]:
            host.wake_agent()
            yield f"{host.machine.name} does not wait for a reload: {row['automatic_sync']}"

    async def _register_name(self, site: Site, name: str, *, is_late: bool) -> None:
        self.names[name] = Name(text=name, site=site)
        if not is_late:
            await self.point_here(name)

    async def _set_address(self, name: str, address: str | None) -> None:
        await self.lab.dns.remove(ZONE, name, "A")
        if address:
            await self.lab.dns.add(ZONE, name, "A", address)

    async def _reload_and_wait_for_sync(self, host: WebHost) -> None:
        """Reload a web server, which alone must start a run: the agent gets no signal."""
        run_count = host.count_sync_runs()
        if host.is_sync_running():  # that run may read the change
            run_count -= 1
        await host.reload()

        def find_missing_run() -> Iterator[str]:
            if host.count_sync_runs() == run_count:
                yield f"the reload of {host.service} has not started automatic sync"

        await require_none(find_missing_run)
        await require_none(lambda: find_running_syncs([host]))

    async def _expect_service_at_once(self, *names: str) -> None:
        expected = [self.names[name] for name in names if self.names[name].needs_certificate]
        await require_none(lambda: self.find_visitor_errors(expected))


def find_running_syncs(hosts: Sequence[WebHost]) -> Iterator[str]:
    return (f"automatic sync still runs on {host.machine.name}" for host in hosts if host.is_sync_running())
