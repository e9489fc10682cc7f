"""The facts about a host's web servers, including the edits that a change would take."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from pathlib import Path

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.challenges.routes import (
    are_routes_in_place,
    find_http_web_server,
    has_route,
    plan_routes,
    restore_routes,
)
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import ChangeRecord
from acme_manager.agent.setup.sites.originals import SiteOriginals
from acme_manager.agent.setup.sites.records import read_originals, read_site_facts
from acme_manager.agent.setup.sites.restore import SiteFacts
from acme_manager.agent.setup.sites.switching import SiteSwitch, SwitchOptions, plan_site_switch
from acme_manager.agent.setup.transaction.comparison import read_configured_leaves
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    PlannedConfigFiles,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
)
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import WebConfigBroken, WebConfigUnreadable
from acme_manager.common.errors import Conflict
from acme_manager.common.tls_probe.leaf import LeafCertificate


class WebServerFacts:
    """Asks the web servers' drivers, which read their files and change nothing. Methods raise AcmeManagerError."""

    def __init__(self, places: AgentInstallation) -> None:
        self._places = places
        self._readings = defaultdict[str, ConfigReadings](ConfigReadings)  # by program

    @cached_property
    def installed(self) -> Mapping[str, WebServerDriver]:
        """The installed web servers, by name."""
        return {name: server for name, server in WEB_SERVERS.items() if server.is_installed}

    @cached_property
    def on_port_80(self) -> WebServerDriver | None:
        """The web server that listens on port 80."""
        return find_http_web_server()

    def get_files(self, server: WebServerDriver) -> ConfigFiles:
        """Return a web server's files, whose readings all plans share. The caller has checked the programs."""
        if server.program not in self._readings:
            self._readings[server.program] = server.resume_readings()
        return PlannedConfigFiles(readings=self._readings[server.program])

    def require_safe_to_run(self, server: WebServerDriver) -> None:
        """Raise WritableByOtherUser unless only root can change a web server, and check once for this observation."""
        if server.program not in self._readings:
            self._readings[server.program] = server.require_safe_to_run(())
        server.require_safe_once(self._readings[server.program])

    def has_route(self, server: WebServerDriver) -> bool:
        """Return True if a web server has a route to the relay."""
        return has_route(server)

    def are_routes_in_place(
        self, server: WebServerDriver, earlier_edits: Sequence[ConfigFileEdit], names: Collection[str]
    ) -> bool:
        """Return True if no edit would give the route to more of these names."""
        self.require_safe_to_run(server)
        return are_routes_in_place(server, names, earlier_edits, self._readings[server.program])

    def predict_route_change(
        self,
        server: WebServerDriver,
        earlier_edits: Sequence[ConfigFileEdit],
        *,
        add: Collection[str] = (),
        remove: Collection[str] = (),
        keep: Collection[str] = (),
    ) -> WebServerConfigChange:
        """Return the edits that would change the routes of some names, as `plan_routes` describes them."""
        readings = self._readings[server.program]
        return plan_routes(server, add=add, remove=remove, keep=keep, earlier_edits=earlier_edits, readings=readings)

    def predict_switch(
        self,
        server: WebServerDriver | None,
        enrollment: HostEnrollment,
        entry: EnrolledEntry,
        options: SwitchOptions,
        earlier: Sequence[SiteSwitch],
    ) -> SiteSwitch:
        """Return the edits that would give a web server's sites a certificate, after the `earlier` switches."""
        readings = self._readings[server.program] if server else None
        return plan_site_switch(server, enrollment, entry, self._places, options, earlier, readings)

    def read_sites_to_restore(
        self, name: str, records: Sequence[ChangeRecord], retired_files: Collection[Path]
    ) -> tuple[SiteFacts, Sequence[SiteOriginals]]:
        """Return a web server's files as they are now, and the original state of the sites of each record."""
        originals = [read_originals(record) for record in records]
        return read_site_facts(name, originals, retired_files), originals

    def predict_restoration(self, server: WebServerDriver, edits: Sequence[ConfigFileEdit]) -> WebServerConfigChange:
        """Return the change with these edits, in which the remaining sites keep their routes."""
        try:
            edits = restore_routes(server, edits)
            server.require_safe_to_run(edits)
        except WebConfigBroken as error:
            raise Conflict(
                f"nothing was changed, because {server.kind.name} could not load its restored configuration: {error}\n"
                "Restore or repair that file. If the purge of certbot has deleted the file, restore /etc/letsencrypt "
                "from a backup, or install certbot again, and give each site a certificate with `certbot --nginx` or "
                "`certbot --apache`. Then run this command again"
            ) from error
        no_certificate = NewCertificate(names=(), paths=[os.devnull])
        try:
            return WebServerConfigChange(edits=edits, outcomes=server.predict_outcomes(edits, no_certificate))
        except (WebServerRefused, WebConfigUnreadable) as error:
            warning = f"The sites of {server.kind.name} can't be compared before and after the change: {error}"
            return WebServerConfigChange(edits=edits, warnings=[warning])

    def read_leaves(self, outcomes: Sequence[NameOutcome]) -> Mapping[Path, LeafCertificate]:
        """Return the certificates in the readable files that names get before or after a change."""
        return read_configured_leaves(outcomes)
