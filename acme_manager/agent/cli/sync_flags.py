"""The flags of `acme-manager-client sync`."""

from __future__ import annotations

import attrs

from acme_manager.common.config.flag_types import flag


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SyncFlags:
    """The flags of `sync`."""

    automatic: bool = flag(
        "automatic",
        False,
        "Turn automatic sync on: from now on, new sites and names get certificates after a reload of the web server. "
        "Remembers --files-only and --no-redirect, and asks nothing.",
    )
    no_automatic: bool = flag("no-automatic", False, "Only turn automatic sync off.")
    yes: bool = flag(
        "yes",
        False,
        "Add certificates and names without asking. Without --prune, drops only a name without a site that would fail "
        "an order.",
    )
    prune: bool = flag("prune", False, "With --yes: also drop the names and certificates of removed sites.")
    dry_run: bool = flag("dry-run", False, "Print the plan, and change nothing.")
    json: bool = flag("json", False, "Print the result as JSON, and all other text on stderr.")
    no_redirect: bool = flag("no-redirect", False, "Don't redirect HTTP to HTTPS in a site that gets TLS.")
    files_only: bool = flag(
        "files-only",
        False,
        "Edit no site. Link each site's certificate and key in the folder sites/NAME of the certificate folder.",
    )
    propose: bool = flag(
        "propose",
        False,
        "Have a person confirm the certificates, even for names that the server can't verify to reach this host.",
    )
    no_wait: bool = flag("no-wait", False, "Don't wait for a person's confirmation. The next sync continues.")
    automatic_run: bool = flag(
        "automatic-run",
        False,
        "Perform one run of automatic sync, as its systemd unit or cron line does.",
        common=False,
    )
    root: str = flag("root", "/", "Use the agent's files below this directory instead of /, for testing.", common=False)
