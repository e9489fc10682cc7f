"""Translates the sentences of agents that report no facts. No other module may search the sentences of a report.

Stored reports and the agents of unsupported releases use these phrases. Never change a pattern.
"""

from __future__ import annotations

import re

from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFault, ServiceFaultCode

NO_LONGER_LISTED_ERROR = "the server no longer lists the certificate"
REMOVED_NAME_ERROR = "the certificate no longer has that name"
MISSING_CHAIN_WARNING = "sends the certificate without its intermediate CA certificate"
OLDER_VERSION_ERROR = "the server has an older version"
FAILED_RELOAD_ERROR = "services may still use an earlier version of the certificate"
_WRONG_CERTIFICATE_ERROR = re.compile(
    r" (?:answers|serves (?:the|a self-signed|an unmanaged) certificate[^:]*?) for "
    r"([\w.*-]+)(?:: | with another | that )"
)
_REMOVED_NAME_SITE = re.compile(rf" for ([\w.*-]+), but {REMOVED_NAME_ERROR}")
_OTHER_WRONG_SITES_PREFIX = "; other sites with a wrong certificate: "
_OTHER_WRONG_SITES = re.compile(rf"{_OTHER_WRONG_SITES_PREFIX}([\w.*, -]+)")
_UNRECOGNIZED = "unrecognized"  # the code of a translated step without a known phrase
_TRANSLATED_STEP_CODES = frozenset(
    {
        ManualStepCode.NOT_LISTED,
        ManualStepCode.MISSING_CHAIN,
        ManualStepCode.OLDER_VERSION,
        ManualStepCode.RELOAD_FAILED,
    }
)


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


def translate_manual_step(message: str) -> ManualStep:
    """Return the facts of a step in the form `IDENTITY: REASON` or `ACTION IDENTITY: ERROR`."""
    subject, _, reason = message.partition(": ")
    action, _, certificate = subject.rpartition(" ")
    code = _UNRECOGNIZED
    if NO_LONGER_LISTED_ERROR in reason and not action:
        code = ManualStepCode.NOT_LISTED
    elif MISSING_CHAIN_WARNING in reason:
        code = ManualStepCode.MISSING_CHAIN
    elif reason.startswith(OLDER_VERSION_ERROR) and action:
        code = ManualStepCode.OLDER_VERSION
    elif reason.startswith(FAILED_RELOAD_ERROR) and not action:
        code = ManualStepCode.RELOAD_FAILED
    return ManualStep(code=code, certificate=certificate, action=action, topic=subject, message=message)


def shorten_failed_reload(step: ManualStep) -> str:
    """Return only the cause and the fix of a failed reload, which all certificates with the same hook share."""
    return step.message.removeprefix(f"{step.certificate}: ").replace(f"{FAILED_RELOAD_ERROR}, because ", "")


def identify_step(step: ManualStep) -> str:
    """Return the facts that identify a step, limited to the facts that a translation yields too.

    The result therefore stays the same when the agent is upgraded.
    """
    return f"{step.subject} ({step.code if step.code in _TRANSLATED_STEP_CODES else ManualStepCode.OTHER})"
