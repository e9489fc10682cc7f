"""What a command wants the host to be like. Everything that a desired state doesn't mention stays as it is."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.inventory.model import Candidate, ClientCertificate
from acme_manager.agent.setup.journal.changes import ChangeMetadata, ChangeRecord
from acme_manager.agent.setup.targets.model import TargetPlan
from acme_manager.agent.setup.web_servers.change import WebServerDriver
from acme_manager.agent.site_changes.model import TlsAlias
from acme_manager.domain.hosts.sync import HttpsResult


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Binding:
    """An issued certificate that the host installs, and the web servers whose sites get the certificate.

    The web server None gets only the files. A binding that `requires_all_sites` gets all its sites or none, and leaves
    nothing behind if it fails. Any other binding keeps its files, so that the user can configure the remaining sites.
    """

    enrollment: HostEnrollment
    web_servers: Sequence[WebServerDriver | None] = ()
    requires_all_sites: bool = False
    replaces_exact: bool = False
    replaces_other_key_type: bool = False
    redirects_to_https: bool = False  # in the sites that get TLS, and for the names that certbot's redirect lacks
    older_site_names: Collection[str] = ()  # of the sites whose redirect needs a person's `sync`
    https_results: Mapping[str, HttpsResult] = attrs.field(factory=dict)  # the server's, for the redirects
    only_drops_names: bool = False  # edits no site, or else a name without a site would give TLS to the default site
    dropped_names: Collection[str] = ()  # that the sites may lose
    skipped_names: Collection[str] = ()  # whose sites stay as they are, even if the certificate covers them
    tls_aliases: Sequence[TlsAlias] = ()
    candidate: Candidate | None = None  # whose services and renewals the certificate takes over
    request_key: str = ""  # of the certificate in its host request
    routed_names: Collection[str] = ()  # whose challenges the command has already routed


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DesiredState:
    """The difference between the host as it is and as it should be.

    The routes, the relay, the access to keys and the renewals to resume are not part of the state, but follow from it.
    """

    command: ChangeMetadata | None = None  # for the journal; None: the change can't be undone
    summary: Sequence[str] = ()  # what the command means, for the confirmation
    bindings: Sequence[Binding] = ()
    replaced_certificates: Sequence[ClientCertificate] = ()  # of other clients, which keep renewing them for an undo
    service: TargetPlan | None = None  # a service or destination to add or change
    agent_files: Mapping[Path, str | None] = attrs.field(factory=dict)  # None deletes a file
    identity_without_sites: str = ""  # of the entry whose web server is removed as a service
    restored: Sequence[ChangeRecord] = ()  # whose sites get their original state, the most recent first
    undone: Sequence[ChangeRecord] = ()  # that leave the journal, the most recent first
    undo_description: str = ""  # a phrase for the undo of `undone`
    renewals_to_stop: Sequence[ClientCertificate] = ()
    dropped_names: Collection[str] = ()  # whose old renewals stop, unless the remaining names may need their hooks
    renewals_to_stop_for_port_80: Sequence[ClientCertificate] = ()  # only if they compete for that port
    keeps_site_files: bool = False  # templates own the sites: web servers only get reloads and the route's own file
    wanted_names: Collection[str] | None = None  # that lack a certificate, and may keep their route; None: unknown
    skipped_names: Collection[str] = ()  # whose sites don't get a lost route back
    force: bool = False  # accept files that lose their renewals, and sites that can't be restored
    may_skip_sites: bool = True  # with `force`; False if the command exists only for the restored sites
