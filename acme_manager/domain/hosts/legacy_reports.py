"""Translates the messages of probes that were stored without facts. Never change a pattern.

Both the server's storage and the agent's files have such messages, so the converters of both share this module.
"""

from __future__ import annotations

import re

from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.report_phrases import MISSING_CHAIN_WARNING, REMOVED_NAME_ERROR

_WRONG_CERTIFICATE_ERROR = re.compile(
    r" (?:answers|serves (?:the|a self-signed|an unmanaged) certificate[^:]*?) for "
    r"([\w.*-]+)(?:: | with another | that )"
)
_REMOVED_NAME_SITE = re.compile(rf" for ([\w.*-]+), but {REMOVED_NAME_ERROR}")
_OTHER_WRONG_SITES_PREFIX = "; other sites with a wrong certificate: "
_OTHER_WRONG_SITES = re.compile(rf"{_OTHER_WRONG_SITES_PREFIX}([\w.*, -]+)")


def translate_probe_message(message: str, *, ok: bool) -> tuple[ServiceFault, ...]:
    """Return the faults that the message of a probe names."""
    faults = []
    if not ok:
        sites = _parse_wrong_sites(message)
        if sites:
            faults.append(ServiceFault(code=ServiceFaultCode.WRONG_CERTIFICATE, sites=tuple(sites), message=message))
        if REMOVED_NAME_ERROR in message:
            sites = _REMOVED_NAME_SITE.findall(message)
            faults.append(ServiceFault(code=ServiceFaultCode.NAME_REMOVED, sites=tuple(sites), message=message))
    if MISSING_CHAIN_WARNING in message:
        faults.append(ServiceFault(code=ServiceFaultCode.MISSING_CHAIN, message=message))
    return tuple(faults)


def _parse_wrong_sites(message: str) -> list[str]:
    sites = _WRONG_CERTIFICATE_ERROR.findall(message)
    for listed in _OTHER_WRONG_SITES.findall(message):
        sites += listed.split(", ")
    return sites
