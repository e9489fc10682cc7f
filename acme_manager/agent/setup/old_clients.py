"""Stops another ACME client's renewal of each certificate that nothing serves or reads any more.

Nothing is deleted, and the client's timer stays, because other certificates and an undo need both.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import acme_sh, certbot
from acme_manager.agent.setup.inventory.model import ACME_SH, CERTBOT, LEGO, ClientCertificate
from acme_manager.agent.setup.inventory.renewals import (
    is_stopped_certbot_renewal,
)
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list


@attrs.frozen(kw_only=True)
class RenewalStop:
    """The stop of one certificate's renewals. The `obstacles` say what still serves or reads the certificate.

    `names_needing_hooks` stay in use after a `sync` that drops other names. They keep the renewals and their hooks.
    """

    certificate: ClientCertificate
    obstacles: Sequence[str]
    warnings: Sequence[str]
    names_needing_hooks: Sequence[str] = ()

    @property
    def is_automatic(self) -> bool:
        """Whether `apply` can stop the renewals. Only certbot has a setting for that."""
        keeps_renewals = self.obstacles or self.names_needing_hooks or self.certificate.forcing_jobs
        return self.certificate.client == CERTBOT and not keeps_renewals

    @property
    def needs_user(self) -> bool:
        """Whether the user has work left. Only a job shows that lego still renews a certificate."""
        if self.obstacles or self.certificate.forcing_jobs or self.certificate.client == ACME_SH:
            return True
        return self.certificate.client == LEGO and bool(self.certificate.jobs)

    def describe(self) -> Iterator[str]:
        """Yield what will become of the renewals, what depends on them, and what the user has to do."""
        certificate = self.certificate
        instruction = _format_stop_instruction(certificate)
        if self.obstacles:
            yield f"\n{certificate} keeps its renewals, because the certificate may still be in use:"
            yield from (f"  {obstacle}" for obstacle in self.obstacles)
            yield "  Switch each service or script to the agent's files, and reload the services."
            yield f"  To stop the renewals regardless, {instruction}"
        elif self.names_needing_hooks:
            names = format_truncated_name_list(self.names_needing_hooks)
            yield f"\n{certificate} keeps its renewals, because its hooks may still be needed for {names}."
            yield "  These renewals fail once a dropped name no longer points to this host."
            yield f"  Replace the hooks with the agent's deploy hooks, and run `{STOP_OLD_CLIENT_COMMAND}`."
        elif certificate.forcing_jobs:
            yield f"\n{certificate} keeps its renewals, because `--force-renewal` ignores certbot's setting."
            yield f"  Remove that option from {' and '.join(certificate.forcing_jobs)}, or from its script."
        elif self.is_automatic:
            yield f"\ncertbot will no longer renew its certificate {certificate.name}."
        else:
            yield f"\nNothing was found to serve or read {certificate}."
            yield f"  To stop the renewals, {instruction}"
        if certificate.hooks:
            yield "\n    ".join(["  These hooks and scripts depend on the renewals:", *certificate.hooks])
        yield from (f"  Warning: {warning}" for warning in self.warnings)

    def apply(self) -> str:
        """Turn certbot's renewal off, and return the result for the user."""
        certificate = self.certificate
        try:
            certbot.set_autorenew(Path(certificate.renewal_file), enabled=False)
        except (OSError, AcmeManagerError) as error:
            return (
                f"certbot still renews its certificate {certificate.name}, because its settings can't be changed: "
                f"{error}. To stop the renewals, {_format_stop_instruction(certificate)}"
            )
        return f"certbot no longer renews its certificate {certificate.name} (autorenew = False). Its files remain."


@attrs.frozen
class StopPlan:
    """The stops of some certificates' renewals, and `warnings` about what could not be examined."""

    stops: Sequence[RenewalStop]
    warnings: Sequence[str] = ()

    @property
    def automatic_stops(self) -> Sequence[RenewalStop]:
        """The stops that need no work of the user."""
        return [stop for stop in self.stops if stop.is_automatic]

    @property
    def is_applied(self) -> bool:
        """Whether the renewals of all automatic stops are off now."""
        files = (Path(stop.certificate.renewal_file) for stop in self.automatic_stops)
        return all(map(is_stopped_certbot_renewal, files))

    def describe(self) -> Iterator[str]:
        """Yield the lines for a confirmation."""
        for stop in self.stops:
            yield from stop.describe()
        yield from (f"Warning: {warning}." for warning in self.warnings)


def list_valid_names(places: AgentInstallation) -> set[str]:
    """Return the names of the installed server certificates that have not expired."""
    from acme_manager.agent.setup.inventory.served import read_installed_leaves  # noqa: PLC0415 imports all probes

    now = SystemClock().now()
    leaves = read_installed_leaves(places).values()
    return {name for leaf in leaves if leaf.not_after > now and not leaf.client_only for name in leaf.names}


def examine_stops(places: AgentInstallation, survey: HostSurvey, certificates: Sequence[ClientCertificate]) -> StopPlan:
    """Return what still serves or reads each certificate. Blocks."""
    if not certificates:
        return StopPlan(())
    from acme_manager.agent.setup.inventory.served import find_serving_ports  # noqa: PLC0415 imports all probes

    ports = find_serving_ports(places, certificates)
    installed_names = list_valid_names(places)
    stops = []
    for certificate in certificates:
        search = survey.find_readers(certificate)
        obstacles = [
            *(f"Port {port} serves the certificate." for port in ports.by_file.get(certificate.file, ())),
            *search.readers,
            *(f"Other readers are unknown, because {problem}." for problem in search.problems),
        ]
        warnings = [
            f"{user.location} still names the old files, but no site includes that file. Change its paths before you "
            "use the file again."
            for user in survey.list_users(search.leftovers)
        ]
        other_names = [name for name in certificate.names if not is_name_covered(installed_names, name)]
        if other_names:
            warnings.append(f"the agent has no certificate for {format_truncated_name_list(other_names)}.")
        stops.append(RenewalStop(certificate=certificate, obstacles=obstacles, warnings=warnings))
    silent_ports = [f"port {port} did not answer a TLS handshake in time" for port in ports.unanswered]
    return StopPlan(stops, [*survey.problems, *silent_ports])


def _format_stop_instruction(certificate: ClientCertificate) -> str:
    if certificate.client == CERTBOT:
        return f"add the line `autorenew = False` directly below [renewalparams] in {certificate.renewal_file}."
    if certificate.client == ACME_SH:
        return f"run: {acme_sh.format_remove_command(certificate)}"
    jobs = " and ".join(certificate.jobs) or "lego's job, if there is one (no cron job or timer was found)"
    return f"remove {certificate.name} from {jobs}."
