"""Stops another ACME client's renewals once no service needs them, and resumes them for an undo.

Nothing is deleted, and the client's timer stays, because other certificates and an undo need both.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import acme_sh, certbot
from acme_manager.agent.setup.inventory.model import ACME_SH, CERTBOT, ClientCertificate
from acme_manager.agent.setup.inventory.survey import SEARCH_INCOMPLETE, HostSurvey
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND


def find_replaced_certificates(survey: HostSurvey, names: Collection[str]) -> Sequence[ClientCertificate]:
    """Return the renewed certificates of other clients that have one of the names of the agent's certificates.

    One name is enough, because a migration can drop names.
    """
    return [
        certificate
        for certificate in survey.client_certificates
        if certificate.is_renewed and any(is_name_covered(names, name) for name in certificate.names)
    ]


def list_port_80_certificates(places: AgentInstallation) -> Sequence[ClientCertificate]:
    """Return the certificates whose renewal fails while another program listens on port 80."""
    certificates = HostSurvey(places).client_certificates
    return [certificate for certificate in certificates if certificate.is_renewed and certificate.needs_port_80]


def list_renewal_files(certificates: Iterable[ClientCertificate]) -> Sequence[str]:
    """Return the files for `resume_renewals`. A renewal that was off before the setup stays off after an undo."""
    return [certificate.renewal_file or certificate.file for certificate in certificates if certificate.is_renewed]


def describe_stopping_renewal(certificate: ClientCertificate) -> Iterator[str]:
    """Yield the part of a proposal that asks to stop a renewal. Only a client that listens on port 80 has to stop."""
    if not (certificate.is_renewed and certificate.needs_port_80):
        return
    conflict = f"{certificate.client} listens on port 80 itself. If a web server or the agent's relay needs that port"
    if certificate.client == CERTBOT:
        yield f"{conflict}, {certificate} will no longer be renewed, once nothing serves or reads its files."
    else:
        yield f"{conflict}, you have to stop the renewals of {certificate}."
    yield from (f"Runs only with these renewals: {hook}" for hook in certificate.hooks)


def describe_continuing_renewal(certificate: ClientCertificate) -> Iterator[str]:
    """Yield the hooks that a client keeps running after a migration."""
    if certificate.is_renewed and not certificate.needs_port_80:
        yield from (f"{certificate.client} keeps renewing, and keeps running: {hook}" for hook in certificate.hooks)


def advise_stopping(certificates: Iterable[ClientCertificate]) -> Iterator[str]:
    """Yield the advice for the replaced certificates whose clients still renew them now."""
    clients = sorted({certificate.client for certificate in certificates if _is_still_renewed(certificate)})
    if clients:
        yield (
            f"The old certificates are still renewed by {' and '.join(clients)}, with their hooks. Once nothing needs "
            f"the old files, stop those renewals with `{STOP_OLD_CLIENT_COMMAND}`."
        )


def stop_renewals(places: AgentInstallation, certificates: Sequence[ClientCertificate]) -> Sequence[str]:
    """Stop certbot's renewal of each certificate that no service reads any more, and return what the user must know."""
    if not certificates:
        return []
    survey = HostSurvey(places)
    files = {certificate.file for certificate in certificates}
    lines = list[str]()
    for certificate in survey.client_certificates:
        if certificate.file in files and certificate.is_renewed:
            lines += _stop_renewal(survey, certificate)
            leftovers = survey.list_users(survey.select_references(certificate, survey.leftovers))
            lines += [
                f"  {user.location} still names the old files, but no site includes that file. Change its paths "
                "before you use the file again."
                for user in leftovers
            ]
    return lines


def describe_planned_resumption(renewal_files: Sequence[str]) -> Iterator[str]:
    """Yield the part of an undo's confirmation that says who will renew the old certificates."""
    for file in filter(_is_stopped_certbot_renewal, map(Path, renewal_files)):
        yield f"certbot will renew its certificate {file.stem} again."
    yield from describe_manual_resumption(renewal_files)


def describe_manual_resumption(renewal_files: Iterable[str]) -> Iterator[str]:
    """Yield what the user has to do for the renewals that an undo can't resume."""
    for file in map(Path, renewal_files):
        removed_file = file.with_name(f"{file.name}.removed")
        if file.suffix == ".crt":
            yield f"If you have removed lego's job for {file}, restore that job."
        elif not file.exists() and removed_file.exists():
            yield f"For acme.sh to renew {file.stem} again, run: {shlex.join(['mv', str(removed_file), str(file)])}"
        elif not file.exists():
            yield f"Nothing will renew the old certificate {file.stem}, because {file} was deleted."


def resume_renewals(renewal_files: Iterable[str]) -> Sequence[str]:
    """Have certbot renew these certificates again, and return instructions for the files that can't be changed."""
    lines = []
    for file in filter(_is_stopped_certbot_renewal, map(Path, renewal_files)):
        try:
            certbot.set_autorenew(file, enabled=True)
        except (OSError, AcmeManagerError) as error:
            lines.append(f"certbot does not renew {file.stem} yet ({error}): remove the line `autorenew` from {file}.")
    return lines


def _is_still_renewed(certificate: ClientCertificate) -> bool:
    """`acme.sh --remove` renames the renewal file. lego has no such file."""
    file = Path(certificate.renewal_file or certificate.file)
    return file.exists() and not _is_stopped_certbot_renewal(file)


def _is_stopped_certbot_renewal(file: Path) -> bool:
    return file.match("renewal/*.conf") and not certbot.is_autorenew_enabled(file)


def _stop_renewal(survey: HostSurvey, certificate: ClientCertificate) -> Sequence[str]:
    still_renews = f"{certificate.client} still renews its certificate {certificate.name}"
    instruction = _format_stop_instruction(certificate)
    hooks = [f"  Runs only with these renewals: {hook}" for hook in certificate.hooks]
    users = survey.list_users(survey.select_references(certificate, survey.references))
    if users:
        return [
            f"{still_renews}, because its files are used by {', '.join(map(str, users))}.",
            *hooks,
            f"  To stop the renewals yourself once nothing needs the files, {instruction}",
        ]
    if not survey.is_complete:
        return [f"{still_renews}, because {SEARCH_INCOMPLETE}.", *hooks, f"  If nothing needs the files, {instruction}"]
    if certificate.client != CERTBOT:
        return [
            f"{still_renews}, with {_describe_jobs(certificate)}.",
            *hooks,
            f"  To stop the renewals, {instruction}",
        ]
    try:
        certbot.set_autorenew(Path(certificate.renewal_file), enabled=False)
    except (OSError, AcmeManagerError) as error:
        return [f"{still_renews}, because its settings can't be changed: {error}.", f"  To fix this, {instruction}"]
    return [
        f"certbot no longer renews its certificate {certificate.name} (autorenew = False). Its files remain.",
        *(f"  No longer runs for this certificate: {hook}" for hook in certificate.hooks),
    ]


def _describe_jobs(certificate: ClientCertificate) -> str:
    return " and ".join(certificate.jobs) or "its job, if there is one (no cron job or timer was found)"


def _format_stop_instruction(certificate: ClientCertificate) -> str:
    if certificate.client == CERTBOT:
        return f"add the line `autorenew = False` directly below [renewalparams] in {certificate.renewal_file}."
    if certificate.client == ACME_SH:
        return f"run: {acme_sh.format_remove_command(certificate)}"
    return f"remove the command for {certificate.name} from {_describe_jobs(certificate)}."
