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
from acme_manager.agent.setup.inventory.references import SEARCHED_PLACES
from acme_manager.agent.setup.inventory.survey import SEARCH_INCOMPLETE, HostSurvey
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.wildcards import is_name_covered

_REMAINING_JOB_PREFIX = "To stop the renewals of"


def find_superseded_certificates(places: AgentInstallation, names: Collection[str]) -> Sequence[ClientCertificate]:
    """Return the renewed certificates of other clients that a new certificate for these names may replace.

    A certificate without a known user counts only if the new certificate has all its names.
    """
    survey = HostSurvey(places)
    superseded = []
    for certificate in survey.client_certificates:
        shared_names = [name for name in certificate.names if is_name_covered(names, name)]
        shared_names += [name for name in names if is_name_covered(certificate.names, name)]
        has_all_names = set(certificate.names) <= set(names)
        if has_all_names or (shared_names and survey.select_references(certificate, survey.references)):
            superseded.append(certificate)
    return [certificate for certificate in superseded if certificate.is_renewed]


def list_port_80_certificates(places: AgentInstallation) -> Sequence[ClientCertificate]:
    """Return the certificates whose renewal fails while another program listens on port 80."""
    certificates = HostSurvey(places).client_certificates
    return [certificate for certificate in certificates if certificate.is_renewed and certificate.needs_port_80]


def list_renewal_files(certificates: Iterable[ClientCertificate]) -> Sequence[str]:
    """Return the files for `resume_renewals`. A renewal that was off before the setup stays off after an undo."""
    return [certificate.renewal_file or certificate.file for certificate in certificates if certificate.is_renewed]


def describe_planned_stop(certificates: Sequence[ClientCertificate], *, keeps_hooks: bool = False) -> Sequence[str]:
    """Return the part of a confirmation that says which renewals and hooks will stop."""
    lines = [
        line for certificate in certificates for line in describe_stopping_renewal(certificate, keeps_hooks=keeps_hooks)
    ]
    if not lines:
        return []
    searched = (
        f"Searched for users of the files: {', '.join(SEARCHED_PLACES)}. Copies on other machines can't be found."
    )
    return ["\nRenewals by other ACME clients:", *lines, searched]


def describe_stopping_renewal(certificate: ClientCertificate, *, keeps_hooks: bool = False) -> Iterator[str]:
    """Yield what will become of one certificate's renewals and hooks."""
    if not certificate.is_renewed:
        return
    if certificate.client != CERTBOT:
        yield f"  {certificate} is renewed until you change {_describe_jobs(certificate)}."
    elif keeps_hooks and certificate.hooks:
        yield f"  {certificate} will still be renewed, because of its hooks."
    else:
        yield f"  {certificate} will no longer be renewed, once no service reads its files."
    yield from (f"    Runs only with these renewals: {hook}" for hook in certificate.hooks)


def stop_renewals(
    places: AgentInstallation, certificates: Sequence[ClientCertificate], *, keeps_hooks: bool = False
) -> Sequence[str]:
    """Stop certbot's renewal of each certificate that no service reads any more, and return what the user must know.

    With `keeps_hooks`, a certificate with a hook stays with its client, because nobody has chosen to lose the hook.
    """
    if not certificates:
        return []
    survey = HostSurvey(places)
    files = {certificate.file for certificate in certificates}
    lines = list[str]()
    for certificate in survey.client_certificates:
        if certificate.file in files and certificate.is_renewed:
            lines += _stop_renewal(survey, certificate, keeps_hooks=keeps_hooks)
            leftovers = survey.list_users(survey.select_references(certificate, survey.leftovers))
            lines += [
                f"  {user.location} still names the old files, but no site includes that file. Change its paths "
                "before you use the file again."
                for user in leftovers
            ]
    return lines


def update_remaining_jobs(result: str, certificates: Iterable[ClientCertificate]) -> str:
    """Return a result's text with an instruction for each renewal that only the user can stop.

    `acme.sh --remove` renames the renewal file. lego has no such file, and its job may be unknown, so its line stays.
    """
    lines = [line for line in result.splitlines() if not line.startswith(_REMAINING_JOB_PREFIX)]
    for certificate in certificates:
        is_removed = not Path(certificate.renewal_file or certificate.file).exists()
        if certificate.is_renewed and certificate.client != CERTBOT and not is_removed:
            lines.append(f"{_REMAINING_JOB_PREFIX} {certificate}, {_format_stop_instruction(certificate)}")
    return "\n".join(lines)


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


def _is_stopped_certbot_renewal(file: Path) -> bool:
    return file.match("renewal/*.conf") and not certbot.is_autorenew_enabled(file)


def _stop_renewal(survey: HostSurvey, certificate: ClientCertificate, *, keeps_hooks: bool) -> Sequence[str]:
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
    if keeps_hooks and hooks:
        return [f"{still_renews}, because of its hooks.", *hooks, f"  Once nothing needs the hooks, {instruction}"]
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
