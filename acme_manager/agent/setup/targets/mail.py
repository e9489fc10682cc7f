"""Decides which of Postfix and Dovecot get the printed lines, which set a program's certificate for all names."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping

from acme_manager.agent.config.services import LocalService, ServiceSettings
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.common.tls_probe.target import parse_probe_target

MAIL_TARGET_ID = "mail"
_HOOK_PATTERNS = {"postfix": re.compile(r"\bpostfix\b"), "dovecot": re.compile(r"\b(?:dovecot|doveadm)\b")}
_PORTS = {"postfix": {25, 465, 587}, "dovecot": {110, 143, 993, 995, 4190}}


def list_mail_programs(settings: ServiceSettings) -> Collection[str]:
    """Return the mail programs that a service's hook reloads, or whose ports the service's `check` has."""
    ports = {parse_probe_target(address).port for address in settings.check.split()}
    return [
        program
        for program, pattern in _HOOK_PATTERNS.items()
        if pattern.search(settings.post_cmd_run) or ports & _PORTS[program]
    ]


def select_mail_programs(settings: ServiceSettings) -> Collection[str]:
    """Return the programs that a service of the target `mail` is for: both, unless its settings name only one."""
    return list_mail_programs(settings) or list(_PORTS)


def find_competing_services(settings: ServiceSettings, others: Iterable[LocalService]) -> Mapping[str, LocalService]:
    """Return, by program, the service whose certificate the printed lines for a mail service would displace."""
    programs = select_mail_programs(settings)
    return {program: other for other in others for program in list_mail_programs(other.settings) if program in programs}


def describe_competing_services(competitors: Mapping[str, LocalService], enrollment: HostEnrollment) -> Iterator[str]:
    """Yield the ways to serve a second certificate's names without breaking the names of the first certificate."""
    for key, identity in {service.key: service.identity for service in competitors.values()}.items():
        programs = " and ".join(program.title() for program, service in competitors.items() if service.key == key)
        arguments = shlex.join([f"{enrollment.owner}/{identity}", "--add-domain", ",".join(enrollment.names)])
        yield (
            f"\nThe certificate '{identity}' in {key} is already set up for {programs}. The usual settings are not "
            "shown, because the names of that certificate would then get the wrong certificate."
        )
        yield "To serve all names with that certificate, cancel or undo this setup, and have an administrator run:"
        yield f"    acme-manager certificate update {arguments}"
        yield "To serve both certificates, select this certificate's files by name (SNI) in the mail configuration."
