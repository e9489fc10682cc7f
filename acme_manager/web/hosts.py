"""The pages that list, add and remove hosts.

`/ui/hosts` shows the certificates that each host has and serves according to its last report, until the host is
dismissed or removed. Removing a host revokes its token. Machines that share a name are distinguished by their
certificate downloads.

`/ui/host-add` generates the install command for a certificate, and shows the progress of its hosts live. The command
fetches a script (install_scripts.py), which runs the agent's `setup`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from glob import escape
from itertools import islice
from operator import itemgetter

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager import __version__
from acme_manager.api.middleware import recorded_as
from acme_manager.api.request import current_request, services
from acme_manager.api.responses import answer_list
from acme_manager.api.tokens import revoke_noted
from acme_manager.build import how_to_add, is_older_version
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.condition import Tone
from acme_manager.domain.host_report import Installed
from acme_manager.domain.names import searchable
from acme_manager.domain.search import Words, fits, words_in
from acme_manager.domain.service_snippets import FOLDER, entry_of, identity_in
from acme_manager.domain.times import from_milliseconds, span
from acme_manager.domain.titles import title_of
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import InvalidRequest, NotFound
from acme_manager.services.access.enrollment import host_of, is_from
from acme_manager.services.access.tokens import mark
from acme_manager.services.activity.host_reports import QUIET
from acme_manager.services.alerts.grouping import SILENT
from acme_manager.services.catalogue.hosts import Host
from acme_manager.web.filters import USES
from acme_manager.web.forms import Form, form_page, read_form, submitted
from acme_manager.web.host_access import server_endpoint
from acme_manager.web.install_scripts import install_command, unattended, upgrade_command
from acme_manager.web.page import ROWS, go_to, page, part_of, wants_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_hosts", __name__, url_prefix="/ui")

# Certificates per host: how many are always visible, and how many the expanded list has.
_SHOWN = 3
_LISTED = 50
_TICKED = "machine"


@routes.get("/hosts")
async def hosts() -> Response:
    """Show the Hosts page, or return all matching hosts as JSON."""
    viewer = await find_viewer()
    args = current_request().args
    words = words_in(args.get("q", ""))
    all_hosts = await services().hosts.all(viewer.read_access)
    offered_version = services().agent_packages.version()
    is_outdated = partial(_is_outdated, offered_version or __version__)
    matching_hosts = [host for host in all_hosts if fits(words, _haystack(host, outdated=is_outdated(host)))]
    if wants_json():
        return answer_list(matching_hosts)
    return await page(
        "hosts.html",
        viewer,
        **part_of(matching_hosts),
        most=(_SHOWN, _LISTED),
        silent=sum(host.silent and host.gone and may_change(viewer, host.owner) for host in all_hosts),
        may_change=lambda host: may_change(viewer, host.owner),
        machines_of=lambda host: sum(  # the machines that report as this host with a token of their own
            len(services().host_codes.behind(report)) for report in services().reports.of_host(host.owner, host.name)
        ),
        unheard=_unheard(viewer, words),
        is_outdated=is_outdated,
        endpoint=server_endpoint(),
        upgrade=_upgrade_advice(sum(is_outdated(host) and not host.silent for host in all_hosts), offered_version),
    )


class UpgradeAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """The agent upgrade notice on the Hosts page. `command` is empty if this server can't offer an upgrade."""

    outdated_hosts: int
    version: str
    command: str
    packages_are_outdated: bool


def _is_outdated(current_version: str, host: Host) -> bool:
    return is_older_version(host.version, current_version)


def _upgrade_advice(outdated_hosts: int, offered_version: str) -> UpgradeAdvice:
    command = ""
    if offered_version:
        with suppress(InvalidRequest):  # there is no TLS
            command = upgrade_command()
    return UpgradeAdvice(
        outdated_hosts=outdated_hosts,
        version=offered_version or __version__,
        command=command,
        packages_are_outdated=is_older_version(offered_version, __version__),
    )


def _unheard(viewer: Viewer, words: Words) -> Sequence[Machine]:
    """Return the enrolled machines that have never reported: their enrollment token may have been stolen."""
    tokens = services().host_codes.unheard(services().reports.all().values()) if viewer.oversees else ()
    return [Machine(token) for token in tokens if fits(words, searchable(f"{host_of(token)} {token.username}"))][:ROWS]


def _haystack(host: Host, *, outdated: bool) -> str:
    labels = {USES[certificate.use] for certificate in host.certificates}
    if outdated:
        labels.add("outdated agent")
    if host.silent:
        labels.update(("offline", SILENT))
    if any(certificate.shown_as.old and certificate.tone is Tone.BAD for certificate in host.certificates):
        labels.add("expired on host")
    texts = (host.name, host.owner, host.version, *labels, *host.senders)
    return searchable(" ".join((*texts, *(certificate.title for certificate in host.certificates))))


def may_change(viewer: Viewer, owner: str) -> bool:
    """Return whether the viewer may change an owner's hosts, which requires access to all of its certificates."""
    return viewer.session is not None and viewer.may(Scope.UPDATE, owner) and not viewer.write_access.limited


@submitted(routes, "hosts-dismiss", "host.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Remove one offline host from the list, or all offline hosts if the form names none."""
    owner = form.sent.get("owner", "")
    name = form.sent.get("host", "")
    reports = services().reports
    current_request().audited = f"{owner}/{name}" if name else "silent hosts"
    if name and viewer.sees(owner):
        viewer.require(Scope.UPDATE, owner, current_request().audited)
    host_reports = reports.of_host(owner, name) if name else list(filter(services().hosts.is_gone, reports.silent()))
    host_reports = [report for report in host_reports if may_change(viewer, report.owner)]
    if not host_reports:
        raise NotFound(f"there is no host '{name}' that you may remove" if name else "no hosts are offline")
    if not all(map(services().hosts.is_gone, host_reports)):
        raise InvalidRequest(
            f"host '{name}' can't be removed from the list until it has been offline for 7 days, or its token has been"
            " revoked",
            "host",
        )
    await services().host_records.dismiss(host_reports)
    return go_to("hosts", said="dismissed-host")


@submitted(routes, "hosts-redeliver", "host.redeliver")
async def redeliver(viewer: Viewer, form: Form) -> Response:
    """Make the agent redeploy a deployment target's certificates, regardless of any backoff."""
    owner = form["owner"]
    name = form["host"]
    current_request().audited = f"{owner}/{name}"
    if viewer.sees(owner):
        viewer.require(Scope.UPDATE, owner, current_request().audited)
    reports = [report for report in services().reports.of_host(owner, name) if report.report.redelivers]
    if not (reports and may_change(viewer, owner)):
        raise NotFound(
            f"there is no deployment target '{name}' that you may redeploy to: check its name on the Hosts page"
        )
    services().reports.redeliver(*reports)
    return go_to("hosts", said="redelivering")


class Machine:
    """An enrolled machine: its token, the certificates that the token covers, and their downloads, latest first.

    For a token that belongs to no host, only the owner and purpose are shown: it may cover thousands of certificates.
    """

    def __init__(self, token: Token) -> None:
        self.token = token
        actor = f"token {token.id}"
        self.certificates = services().certificates.list(token.write_access) if host_of(token) else ()
        token_fetches = [
            fetch
            for certificate in self.certificates
            for fetch in services().fetches.of(certificate.id)
            if fetch.by == actor
        ]
        token_fetches.sort(key=lambda fetch: fetch.at)
        latest_by_address = {fetch.address: fetch for fetch in token_fetches}
        self.fetches = list(reversed(latest_by_address.values()))
        # The checkbox value includes the token's version, so a token that was replaced meanwhile is not revoked.
        self.value = f"{token.id}:{mark(token)}"


@form_page(routes, "host-remove")
async def ask(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before revoking the machines that report as a host, or the machine with a token ID."""
    viewer.require_manager(viewer.owner)
    token_id = form["id"]
    owner = form.sent.get("owner", "")
    host = form.sent.get("host", "")
    tokens = [token for token in (services().tokens.get(token_id),) if host_of(token)] if token_id else []
    for report in services().reports.of_host(owner, host):
        tokens += services().host_codes.behind(report)
    if not (tokens and viewer.manages(tokens[0].username)):
        raise NotFound(
            f"host '{host}' is unknown, or was not enrolled with the install command. To remove a host that was set "
            "up manually, revoke its token on the Tokens page"
        )
    return await page(
        "host_remove.html",
        viewer,
        host=host or host_of(tokens[0]),
        owner=tokens[0].username,
        id=token_id,
        machines=[Machine(token) for token in tokens],
        failure=error,
    )


@ask.submitted("token.revoke")
async def remove(viewer: Viewer, form: Form) -> Response:
    """Revoke the tokens of the chosen machines."""
    viewer.require_manager(viewer.owner)
    request = current_request()
    checkbox_values = (value.rpartition(":") for value in form.all(_TICKED))
    versions_by_token_id = {token_id: version for token_id, _, version in checkbox_values}
    request.audited = ", ".join(versions_by_token_id)
    tokens = [services().tokens.get(token_id) for token_id in versions_by_token_id]
    if not tokens or not all(viewer.manages(token.username) for token in tokens):
        raise InvalidRequest("select at least one machine", _TICKED)
    form.require_typed(tokens[0].username)
    await revoke_noted(tokens, known=versions_by_token_id)
    request.action = None  # each revoked token already has its own audit entry
    return go_to("hosts", said="host-removed")


_MOST_OFFERED = 500
_MOST_SHOWN = 10
_AGAIN = "Fix the problem, then run the same install command again."
_LOG = "If this persists, check the agent's log on the host: `journalctl -u acme-manager-client`"
_UNKNOWN = "If you don't recognise this host, somebody else has used the install command: remove it on the Hosts page."


class HostArrival(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a host's setup, with advice if the setup is blocked."""

    host: str
    tone: Tone
    state: str
    advice: str = ""


@routes.get("/host-add")
async def choose() -> Response:
    """Offer the certificates that a host can get, or show the hosts of the selected certificate."""
    viewer = await find_viewer()
    key = current_request().args.get("certificate", "")
    if not viewer.auditor:
        viewer.require_manager(viewer.owner)
    return await _page(viewer, _find(viewer, key) if key else None, id=current_request().args.get("line", ""))


@routes.post("/host-add")
@recorded_as("host.invite")
async def make_line() -> Response:
    """Create an enrollment token, and show the install command once.

    Any node can do this, because the command contains that node's address and key pin.
    """
    viewer, form = await read_form()
    viewer.require_manager(viewer.owner)
    form.refuse_private_keys()
    certificate = _find(viewer, form.sent.get("certificate", ""))
    current_request().audited = certificate.key
    services().authorization.check(viewer.acting_for(certificate.owner), certificate)
    code, expires = await services().host_codes.make(certificate, actor=viewer.actor, actor_purpose=viewer.purpose)
    command = install_command(code)
    return await _page(viewer, certificate, command, expires, id=code.host_id)


def _find(viewer: Viewer, key: str) -> Certificate:
    return services().certificates.find(CertificateId.from_key(key), viewer.read_access)


async def _page(
    viewer: Viewer,
    certificate: Certificate | None,
    line: str = "",
    expires: datetime | None = None,
    *,
    id: str = "",
) -> Response:
    """Render the page. `id` identifies the last command's enrollment token, whose host may have reported an error."""
    host, setup_error = await services().host_codes.trouble(id) if id else ("", "")
    blocked_hosts = [HostArrival(host=host, tone=Tone.WARN, state=setup_error, advice=_AGAIN)] if setup_error else []
    offered = () if certificate else services().host_codes.offered(viewer.read_access, _MOST_OFFERED)
    choices = ((choice.key, f"{title_of(choice)}, {choice.issuer}, {choice.owner}") for choice in offered)
    return await page(
        "host_add.html",
        viewer,
        certificate=certificate,
        offered=sorted(choices, key=itemgetter(1)),
        more=len(offered) == _MOST_OFFERED,
        line=line,
        unattended=unattended(line),
        key_file=escape(f"{FOLDER}{identity_in(entry_of(certificate))}.key") if certificate else "",  # for `creates`
        expires=expires,
        without_packages="" if services().agent_packages.newest() else how_to_add("agent"),
        endpoint=server_endpoint(),
        with_key_on_host=0 if certificate else services().host_codes.count_with_key_on_host(viewer.read_access),
        id=id,
        arrivals=[*blocked_hosts, *islice(_arrivals(certificate), _MOST_SHOWN)] if certificate else (),
    )


def _arrivals(certificate: Certificate) -> Iterator[HostArrival]:
    """Yield the status of each host that has the certificate or is about to get it, latest first."""
    reports = services().reports.of(certificate.id)
    for token in services().tokens.list():
        is_enrolled_for_certificate = (
            host_of(token) and token.username == certificate.owner and token.write_access.covers(certificate)
        )
        if is_enrolled_for_certificate and not any(is_from(report, token) for report, _ in reports):
            advice = f"{_LOG}. {_UNKNOWN}"
            state = "agent installed, fetching the certificate"
            yield HostArrival(host=host_of(token), tone=Tone.BUSY, state=state, advice=advice)
    online_reports = (entry for entry in reports if not services().reports.is_silent(entry[0], entry[1:]))
    for report, installed in sorted(online_reports, key=lambda entry: -entry[0].at):
        status = _arrival(report.report.host, installed, certificate)
        report_age = services().clock.now() - from_milliseconds(report.reported(installed))
        if report_age > QUIET:
            state = f"last seen {span(report_age.total_seconds())} ago: {status.state.removesuffix(' ✓')}"
            status = replace(status, tone=Tone.QUIET, state=state, advice=_LOG)
        yield status


def _arrival(host: str, installed: Installed, certificate: Certificate) -> HostArrival:
    served = installed.served
    if installed.fingerprint != certificate.fingerprint:
        return HostArrival(host=host, tone=Tone.BUSY, state="outdated, fetching the new certificate", advice=_LOG)
    if served is None:
        advice = installed.unseen or "The agent has found no service on this host that uses the certificate."
        return HostArrival(host=host, tone=Tone.QUIET, state="installed", advice=advice)
    if served.ok:
        port = installed.check.partition("/")[0].rpartition(":")[2]
        return HostArrival(host=host, tone=Tone.GOOD, state=f"installed · serving{port and f' on :{port}'} ✓")
    advice = (
        "Check that the web server is running and uses the certificate's files, and that the firewall port is open."
    )
    return HostArrival(host=host, tone=Tone.WARN, state=f"installed, but not served: {served.why}", advice=advice)
