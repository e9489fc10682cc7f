"""`/ui/hosts`: what each host has and serves, by its last report, until somebody dismisses or removes it.

The latter ends what lets it in. Machines with one name are told apart by what they fetch.

`/ui/host-add` has one line that sets up a host with a certificate, and shows live how far its hosts are. Behind the
line is a script (install_scripts.py), which hands over to the agent's `setup`.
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

_SHOWN, _LISTED = 3, 50  # certificates of a host: those that are always visible, and those that can be opened
_TICKED = "machine"


@routes.get("/hosts")
async def hosts() -> Response:
    """Show the page, or return all matches to programs."""
    viewer, args = await find_viewer(), current_request().args
    words = words_in(args.get("q", ""))
    everything = await services().hosts.all(viewer.read_access)
    offered_version = services().agent_packages.version()
    is_outdated = partial(_is_outdated, offered_version or __version__)
    found = [host for host in everything if fits(words, _haystack(host, outdated=is_outdated(host)))]
    if wants_json():
        return answer_list(found)
    return await page(
        "hosts.html",
        viewer,
        **part_of(found),
        most=(_SHOWN, _LISTED),
        silent=sum(one.silent and one.gone and may_change(viewer, one.owner) for one in everything),
        may_change=lambda one: may_change(viewer, one.owner),
        machines_of=lambda host: sum(  # with a token of their own, that report as this host
            len(services().host_codes.behind(one)) for one in services().reports.of_host(host.owner, host.name)
        ),
        unheard=_unheard(viewer, words),
        is_outdated=is_outdated,
        endpoint=server_endpoint(),
        upgrade=_upgrade_advice(sum(is_outdated(host) and not host.silent for host in everything), offered_version),
    )


class UpgradeAdvice(msgspec.Struct, frozen=True, kw_only=True):
    """What the page says about agent upgrades. `command` is empty if this server can't offer one."""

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
    """Return machines that were let in, and have not reported: somebody may have used a code that is not theirs."""
    found = services().host_codes.unheard(services().reports.all().values()) if viewer.oversees else ()
    return [Machine(one) for one in found if fits(words, searchable(f"{host_of(one)} {one.username}"))][:ROWS]


def _haystack(host: Host, *, outdated: bool) -> str:
    labels = {USES[one.use] for one in host.certificates}
    if outdated:
        labels.add("outdated agent")
    if host.silent:
        labels.update(("offline", SILENT))
    if any(one.shown_as.old and one.tone is Tone.BAD for one in host.certificates):
        labels.add("expired on host")
    texts = (host.name, host.owner, host.version, *labels, *host.senders)
    return searchable(" ".join((*texts, *(one.title for one in host.certificates))))


def may_change(viewer: Viewer, owner: str) -> bool:
    """Return whether the viewer may change an owner's hosts: not who sees only some of their certificates."""
    return viewer.session is not None and viewer.may(Scope.UPDATE, owner) and not viewer.write_access.limited


@submitted(routes, "hosts-dismiss", "host.dismiss")
async def dismiss(viewer: Viewer, form: Form) -> Response:
    """Dismiss a host that reports no longer, or all that are silent."""
    owner, name, reports = form.sent.get("owner", ""), form.sent.get("host", ""), services().reports
    current_request().audited = f"{owner}/{name}" if name else "silent hosts"
    if name and viewer.sees(owner):
        viewer.require(Scope.UPDATE, owner, current_request().audited)
    found = reports.of_host(owner, name) if name else list(filter(services().hosts.is_gone, reports.silent()))
    found = [one for one in found if may_change(viewer, one.owner)]
    if not found:
        raise NotFound(f"there is no host '{name}' that you may remove" if name else "no hosts are offline")
    if not all(map(services().hosts.is_gone, found)):
        raise InvalidRequest(
            f"host '{name}' can't be removed from the list until it has been offline for 7 days, or its token has been"
            " revoked",
            "host",
        )
    await services().host_records.dismiss(found)
    return go_to("hosts", said="dismissed-host")


@submitted(routes, "hosts-redeliver", "host.redeliver")
async def redeliver(viewer: Viewer, form: Form) -> Response:
    """Have a destination get its certificates again, whatever its agent waits for."""
    owner, name = form["owner"], form["host"]
    current_request().audited = f"{owner}/{name}"
    if viewer.sees(owner):
        viewer.require(Scope.UPDATE, owner, current_request().audited)
    found = [one for one in services().reports.of_host(owner, name) if one.report.redelivers]
    if not (found and may_change(viewer, owner)):
        raise NotFound(
            f"there is no deployment target '{name}' that you may redeploy to: check its name on the Hosts page"
        )
    services().reports.redeliver(*found)
    return go_to("hosts", said="redelivering")


class Machine:
    """A machine that was let in: its token, what that reaches, and who has fetched that with it, the latest first.

    Of other tokens, only the owner and the purpose are shown: they may reach thousands.
    """

    def __init__(self, token: Token) -> None:
        self.token, by = token, f"token {token.id}"
        self.certificates = services().certificates.list(token.write_access) if host_of(token) else ()
        found = (one for each in self.certificates for one in services().fetches.of(each.id) if one.by == by)
        self.fetches = [*{one.address: one for one in sorted(found, key=lambda one: one.at)}.values()][::-1]
        self.value = f"{token.id}:{mark(token)}"  # in a form: nobody removes what somebody has replaced meanwhile


@form_page(routes, "host-remove")
async def ask(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show what ends, and ask for confirmation: the machines that report as a host, or that whose token has the ID."""
    viewer.require_manager(viewer.owner)
    id, owner, host = form["id"], form.sent.get("owner", ""), form.sent.get("host", "")
    tokens = [one for one in (services().tokens.get(id),) if host_of(one)] if id else []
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
        id=id,
        machines=[Machine(one) for one in tokens],
        failure=error,
    )


@ask.submitted("token.revoke")
async def remove(viewer: Viewer, form: Form) -> Response:
    """Revoke the tokens of the chosen machines."""
    viewer.require_manager(viewer.owner)
    request, ticked = current_request(), (one.rpartition(":") for one in form.all(_TICKED))
    chosen = {id: seen for id, _, seen in ticked}
    request.audited = ", ".join(chosen)
    tokens = [services().tokens.get(id) for id in chosen]
    if not tokens or not all(viewer.manages(one.username) for one in tokens):
        raise InvalidRequest("select at least one machine", _TICKED)
    form.require_typed(tokens[0].username)
    await revoke_noted(tokens, known=chosen)
    request.action = None  # each has an entry
    return go_to("hosts", said="host-removed")


_MOST_OFFERED = 500  # certificates to choose from
_MOST_SHOWN = 10  # hosts
_AGAIN = "Fix the problem, then run the same install command again."
_LOG = "If this persists, check the agent's log on the host: `journalctl -u acme-manager-client`"
_UNKNOWN = "If you don't recognise this host, somebody else has used the install command: remove it on the Hosts page."


class HostArrival(msgspec.Struct, frozen=True, kw_only=True):
    """How far a host is, and what to do if something is in the way."""

    host: str
    tone: Tone
    state: str
    advice: str = ""


@routes.get("/host-add")
async def choose() -> Response:
    """Offer the certificates that a host can get, or show the hosts of the chosen one."""
    viewer, key = await find_viewer(), current_request().args.get("certificate", "")
    if not viewer.auditor:
        viewer.require_manager(viewer.owner)
    return await _page(viewer, _find(viewer, key) if key else None, id=current_request().args.get("line", ""))


@routes.post("/host-add")
@recorded_as("host.invite")
async def make_line() -> Response:
    """Make a code, and show the command with it this once. Any node does that: the command has its address and key."""
    viewer, form = await read_form()
    viewer.require_manager(viewer.owner)
    form.refuse_private_keys()
    certificate = _find(viewer, form.sent.get("certificate", ""))
    current_request().audited = certificate.key
    services().authorization.check(viewer.acting_for(certificate.owner), certificate)
    code, expires = await services().host_codes.make(certificate, actor=viewer.actor, actor_purpose=viewer.purpose)
    line = install_command(code)
    return await _page(viewer, certificate, line, expires, id=code.host_id)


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
    """Show the page; `id` is that of the last line's code, whose host may have said what is in the way."""
    host, trouble = await services().host_codes.trouble(id) if id else ("", "")
    stuck = [HostArrival(host=host, tone=Tone.WARN, state=trouble, advice=_AGAIN)] if trouble else []
    offered = () if certificate else services().host_codes.offered(viewer.read_access, _MOST_OFFERED)
    choices = ((one.key, f"{title_of(one)}, {one.issuer}, {one.owner}") for one in offered)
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
        arrivals=[*stuck, *islice(_arrivals(certificate), _MOST_SHOWN)] if certificate else (),
    )


def _arrivals(certificate: Certificate) -> Iterator[HostArrival]:
    """Yield the hosts that have the certificate, or are about to get it, the latest first."""
    reports = services().reports.of(certificate.id)
    for token in services().tokens.list():
        waits = host_of(token) and token.username == certificate.owner and token.write_access.covers(certificate)
        if waits and not any(is_from(report, token) for report, _ in reports):
            advice, state = f"{_LOG}. {_UNKNOWN}", "agent installed, fetching the certificate"
            yield HostArrival(host=host_of(token), tone=Tone.BUSY, state=state, advice=advice)
    heard = (one for one in reports if not services().reports.is_silent(one[0], one[1:]))
    for report, installed in sorted(heard, key=lambda one: -one[0].at):
        one = _arrival(report.report.host, installed, certificate)
        ago = services().clock.now() - from_milliseconds(report.reported(installed))
        if ago > QUIET:
            state = f"last seen {span(ago.total_seconds())} ago: {one.state.removesuffix(' ✓')}"
            one = replace(one, tone=Tone.QUIET, state=state, advice=_LOG)
        yield one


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
