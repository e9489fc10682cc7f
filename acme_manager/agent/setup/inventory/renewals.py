"""Tells which renewals of other ACME clients a setup concerns, and resumes stopped renewals for an undo."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.host.service_config import is_autorenew_enabled
from acme_manager.agent.setup.inventory import certbot
from acme_manager.agent.setup.inventory.model import CERTBOT, ClientCertificate
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.migration import STOP_OLD_CLIENT_COMMAND

_DEFAULT_CERTBOT_FOLDER = "/etc/letsencrypt"


def find_replaced_certificates(survey: HostSurvey, names: Collection[str]) -> Sequence[ClientCertificate]:
    """Return the renewed certificates of other clients that have one of the names of the agent's certificates.

    One name is enough, because a migration can drop names.
    """
    return [
        certificate
        for certificate in survey.client_certificates
        if certificate.is_renewed and any(is_name_covered(names, name) for name in certificate.names)
    ]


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
    yield from (f"Depends on these renewals: {hook}" for hook in certificate.hooks)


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


@attrs.frozen
class NameRemoval:
    """The names that certbot still requests for a certificate, although this host has given them up."""

    certificate: ClientCertificate
    names: Sequence[str]

    @property
    def _kept_names(self) -> Sequence[str]:
        return [name for name in self.certificate.names if name not in self.names]

    @property
    def is_automatic(self) -> bool:
        """Whether `allow_subset_of_names` helps. With that setting, certbot drops even a wildcard that works."""
        return not any(name.startswith("*") for name in self._kept_names)

    def describe(self) -> str:
        """Return the line of the plan. certbot takes names only with `certonly`, which needs the original options."""
        certificate = self.certificate
        fact = f"{certificate} still has {', '.join(self.names)}, which this host no longer serves."
        if self.is_automatic:
            return f"{fact} certbot will renew without the names that the CA can't validate (allow_subset_of_names)."
        options = ["--cert-name", certificate.name]
        if certificate.home != _DEFAULT_CERTBOT_FOLDER:
            options += ["--config-dir", certificate.home]
        command = shlex.join(["certbot", "certonly", *options, "-d", ",".join(self._kept_names)])
        return (
            f"Warning: {fact} If the CA can't validate one of these names, every renewal fails, and the certificate "
            f"expires. To drop the names, add the options of your original certbot command to this one:\n  {command}"
        )


def allow_renewals_without_names(removals: Iterable[NameRemoval]) -> Sequence[str]:
    """Let certbot drop the failing names, and return instructions for the files that can't be changed."""
    lines = []
    for removal in removals:
        file = Path(removal.certificate.renewal_file)
        try:
            certbot.allow_subset_of_names(file)
        except (OSError, AcmeManagerError) as error:
            lines.append(
                f"certbot still needs every name of {file.stem} ({error}): add the line `allow_subset_of_names = True` "
                f"below [renewalparams] in {file}."
            )
    return lines


def resume_renewals(renewal_files: Iterable[str]) -> Sequence[str]:
    """Have certbot renew these certificates again, and return instructions for the files that can't be changed."""
    lines = []
    for file in filter(is_stopped_certbot_renewal, map(Path, renewal_files)):
        try:
            certbot.set_autorenew(file, enabled=True)
        except (OSError, AcmeManagerError) as error:
            lines.append(f"certbot does not renew {file.stem} yet ({error}): remove the line `autorenew` from {file}.")
    return lines


def _is_still_renewed(certificate: ClientCertificate) -> bool:
    """`acme.sh --remove` renames the renewal file. lego has no such file."""
    file = Path(certificate.renewal_file or certificate.file)
    return file.exists() and not is_stopped_certbot_renewal(file)


def is_stopped_certbot_renewal(file: Path) -> bool:
    """Return True for a renewal file of certbot that turns the renewal off."""
    return file.match("renewal/*.conf") and not is_autorenew_enabled(file)
