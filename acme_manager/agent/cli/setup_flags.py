"""The flags of `acme-manager-client setup`."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.agent.setup.installation.agent_files import CERT_FLAG, KEY_FLAG, PIN_FLAG
from acme_manager.agent.setup.targets.dialogue import declare_question_flags
from acme_manager.agent.setup.web_servers.detection import NO_WEB_SERVER, WEB_SERVERS
from acme_manager.common.config.flag_types import flag, flag_group
from acme_manager.domain.hosts.migration import MIGRATION_FLAG, STOP_OLD_CLIENT_FLAG
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID, TARGET_FLAG, list_offered_targets

_OFFERED_TARGET_IDS = [target.id for target in list_offered_targets() if target.has_install_command]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SetupFlags:
    """The flags of `setup`."""

    server: str = flag("server", "", "URL of the ACME Manager server, such as https://HOST:8989.")
    pinned_key: str = flag(
        PIN_FLAG, "", "The server's public key pin (sha256//…). Empty: verify the server with the system's CAs."
    )
    client_cert_file: str = flag(
        CERT_FLAG,
        "",
        "PEM file with a TLS client certificate and its chain. Only needed if the ACME Manager server requires "
        "mutual TLS. The agent also uses this certificate for all later connections.",
    )
    client_key_file: str = flag(KEY_FLAG, "", "PEM file with the private key of the TLS client certificate.")
    migrate: bool = flag(
        MIGRATION_FLAG,
        False,
        "Propose all certificates and sites of this host, and migrate those that a person confirms. The install "
        "command for a host sets this flag.",
    )
    target: str = flag(
        TARGET_FLAG,
        "",
        f"What will use the certificate: {', '.join(_OFFERED_TARGET_IDS)}. "
        f"Empty: {DEFAULT_TARGET_ID}. Each question of a target has a flag, which --help-all lists.",
    )
    answers: Mapping[str, str] = flag_group("", declare_question_flags())
    web_server: str = flag(
        "web-server",
        "",
        f"Web server to configure: {', '.join(WEB_SERVERS)}, or {NO_WEB_SERVER}. Empty: detected automatically.",
    )
    replace: bool = flag(
        "replace",
        False,
        "Replace a site's certificate of the other key type, instead of serving both, and give a wildcard certificate "
        "also to the sites that have a certificate for their exact name. "
        "With --target: switch the service or destination from another certificate to this certificate.",
    )
    yes: bool = flag("yes", False, "Make the changes and reload the service without asking for confirmation.")
    retry: bool = flag(
        "retry", False, "Continue an unfinished setup, migration, removal or undo. Needs no enrollment token."
    )
    no_wait: bool = flag(
        "no-wait", False, "With --migrate: submit the proposal, and don't wait for its confirmation. --retry continues."
    )
    force: bool = flag(
        "force",
        False,
        "With --undo: go back even to a certificate that clients reject or that the server does not restore, or while "
        "a service reads the files.",
    )
    automatic_sync: bool = flag(
        "automatic-sync",
        False,
        "With --migrate: afterwards, turn automatic sync on without asking. On a terminal, the command offers that.",
    )
    undo: bool = flag(
        "undo",
        False,
        "Undo the changes of the most recent setup, migration, sync or service command. With a site's name as the "
        "argument, revert only that site.",
    )
    undo_all: bool = flag("all", False, "With --undo: undo every setup on this host, to retire the host.")
    discard_pending: bool = flag(
        "discard-pending",
        False,
        "Only discard the removals and undos that the server has not confirmed, such as after the loss of the server.",
    )
    stop_old_client: bool = flag(
        STOP_OLD_CLIENT_FLAG,
        False,
        "Only stop the renewals of certbot, acme.sh or lego for the certificates that the agent has replaced, unless "
        "a service still serves or reads such a certificate.",
    )
    copy_tls_options: bool = flag(
        "copy-tls-options",
        False,
        "Only switch the sites that have the agent's certificates from the TLS options in another ACME client's folder "
        "to copies, so that the client can be removed.",
    )
    dry_run: bool = flag("dry-run", False, "Print what the command would change, and change nothing.")
    reload: str = flag(
        "reload",
        "",
        "Only reload this web server, unless a user other than root can write its program or configuration. setup "
        "uses this as the deploy hook on hosts without systemd.",
        common=False,
    )
    root: str = flag(
        "root", "/", "Write the agent's files below this directory instead of /, for testing.", common=False
    )
