"""Replaces the pages and buttons of the web UI in the server's advice with the commands that do the same.

The server has one text for all readers, and stores such texts with failed orders and alerts.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple


class PageCommands(NamedTuple):
    """The command that shows what a page shows, and the commands for its actions, by a pattern for the verb."""

    show: str
    actions: Mapping[str, str] = {}


COMMANDS_BY_PAGE = {
    "ACME clients": PageCommands("acme-client pending", {"approve": "acme-client approve"}),
    "Approvals": PageCommands("approval list", {"approved": "approval approve", "withdraw": "approval withdraw"}),
    "Bulk operations": PageCommands(
        "operation list", {"move": "operation move", "replace": "operation replace", "resume": "operation"}
    ),
    "certificate's": PageCommands(
        "certificate show",
        {
            "earlier versions": "certificate revoke --earlier-versions",
            "revoke": "certificate revoke",
            "steps": "certificate replace-key",
        },
    ),
    "Backups": PageCommands("backup show", {"confirm": "get-started --dismiss backup"}),
    "Cluster": PageCommands("cluster show", {"remove": "cluster remove-node"}),
    "DNS providers": PageCommands("dns show", {"add": "dns create", "correct|edit": "dns update"}),
    "Hosts": PageCommands("host list", {"remove": "host remove", "lock": "host lock-out", "reason|error": "host show"}),
    "Issuers": PageCommands(
        "issuer list", {"revoke": "issuer revoke", "add": "issuer create", "edit|set": "issuer update"}
    ),
    "Notifications": PageCommands("receiver list", {"test": "receiver test"}),
    "Overview": PageCommands("status", {"replace now": "operation replace"}),
    "Teams": PageCommands("team list", {"add|change|restrict": "team update"}),
    "Tokens": PageCommands(
        "token list",
        {
            "EAB": "acme-client eab",
            "create": "token create",
            "revoke": "token revoke",
            "rotate": "token rotate",
            "replace": "token rotate --duration DURATION",
            "allow renewal": "token update --renewable-for DURATION",
        },
    ),
}
_PAGE_REFERENCE = re.compile(
    r"""\b(?:
        (?P<button>(?:[Cc]hoose|[Ss]elect)\ "?[A-Z][a-z ]+"?(?:\ in\ this\ alert)?\ on\ )
        | (?P<open>[Oo]pen\ )
        | (?P<on>(?:with\ Actions\ >\ [A-Za-z ]+\ )?[Oo]n\ )
    )?[Tt]he\ (?:server's\ )?"""
    rf"(?P<page>{'|'.join(map(re.escape, COMMANDS_BY_PAGE))})\ page(?:\ in\ the\ web\ UI)?",
    re.VERBOSE,
)
_CLAUSE_END = re.compile(r"[.:;] ")
_CSR_REFERENCES = (
    "Choose Renew for the certificate to get a CSR,",
    "On the certificate's page, choose Renew: get a CSR,",  # from older servers
)
_OTHER_REFERENCES = {
    "from the copy's menu on the Deployments tab": "with 'acme-manager certificate download NAME --place PLACE'",
    "select No longer used in the copy's menu": "run 'acme-manager certificate forget-copy NAME --place PLACE'",
    "Under Certificates > Discovered,": "List the certificates with 'acme-manager discovery list'. Then",
    "certificate on its page": "certificate on the certificate's page",
}


def adapt_advice_to_terminal(text: str, csr_command: str = "acme-manager certificate csr NAME") -> str:
    """Return a text from the server with commands in place of the web UI's pages and buttons."""
    for reference in _CSR_REFERENCES:
        text = text.replace(reference, f"Get a CSR with '{csr_command}',")
    for reference, replacement in _OTHER_REFERENCES.items():
        text = text.replace(reference, replacement)
    return _PAGE_REFERENCE.sub(_replace_page_reference, text)


def _replace_page_reference(reference: re.Match[str]) -> str:
    commands = COMMANDS_BY_PAGE[reference["page"]]
    clause = _CLAUSE_END.split(reference.string[: reference.end()])[-1]
    command = next(
        (action for verb, action in commands.actions.items() if re.search(rf"\b({verb})\b", clause, re.IGNORECASE)),
        commands.show,
    )
    if reference["button"] or reference["open"]:
        lead_in = "run"
    elif reference["on"]:
        lead_in = "in the output of" if command == commands.show else "with"
    else:
        lead_in = "the output of"
    if reference[0][0].isupper():
        lead_in = lead_in.capitalize()
    return f"{lead_in} 'acme-manager {command}'"
