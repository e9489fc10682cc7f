"""The commands of `acme-manager-client`: the source of its help, man page and shell completions."""

from __future__ import annotations

from collections.abc import Sequence

from acme_manager.common.cli.commands import HELP_COMMAND, VERSION_COMMAND, CliCommand

_CONNECTION_FLAGS = (
    "client.config-path",
    "client.manager-url",
    "client.token-file",
    "client.tls-ca-file",
    "client.tls-pinned-key",
)
_NAME_ARGUMENT_HELP = "NAME is a certificate's name, its domain, or ISSUER/DOMAIN."


def _define_agent_command(
    name: str,
    arguments: str,
    summary: str,
    details: str,
    *,
    flags: Sequence[str],
    examples: Sequence[str],
    manual_page: str = "deployment/agent.md",
) -> CliCommand:
    """Return a command that uses the agent's flags, and checks its arguments itself."""
    return CliCommand(
        name=name,
        summary=summary,
        details=details,
        arguments=arguments,
        max_arguments=None,
        examples=examples,
        shown_flags=(*_CONNECTION_FLAGS, *flags),
        manual_page=manual_page,
    )


_SERVICE_FLAGS_MODULE = "acme_manager.agent.cli.service_flags"
_SERVICE_COMMAND = CliCommand(
    name="service",
    summary="List, change or remove the services and destinations that use this host's certificates.",
    details="Run the commands as root. They use /etc/acme-manager/client-config.yml, and need no enrollment token.",
    arguments="COMMAND",
    min_arguments=1,
    examples=("list", "update app --owner=1000", "remove app --dry-run"),
    flags_class=f"{_SERVICE_FLAGS_MODULE}:ServiceFlags",
    manual_page="deployment/install.md",
    commands=(
        CliCommand(
            name="list",
            summary="Show each service and destination: certificate, files, owner, deploy hook and last check.",
            arguments="[NAME…]",
            max_arguments=None,
            examples=("", "app --json"),
            flags_class=f"{_SERVICE_FLAGS_MODULE}:ServiceListFlags",
            manual_page="deployment/install.md",
        ),
        CliCommand(
            name="update",
            summary="Change some answers of a service or destination, and keep the other answers.",
            details="Each question has the same flag as in the install command, and 'none' clears an answer. Without "
            "flags, the command asks each question. The plan shows the old and new values.",
            arguments="NAME",
            min_arguments=1,
            max_arguments=1,
            examples=("app --check=localhost:8443", "app --certificate=wildcard", "nas --password-file=/root/password"),
            flags_class=f"{_SERVICE_FLAGS_MODULE}:ServiceChangeFlags",
            manual_page="deployment/install.md",
        ),
        CliCommand(
            name="remove",
            summary="Stop deploying to a service or destination.",
            details="The certificate's files stay. A web server's sites go back to their earlier certificates.",
            arguments="NAME",
            min_arguments=1,
            max_arguments=1,
            examples=("app --dry-run", "app"),
            flags_class=f"{_SERVICE_FLAGS_MODULE}:ServiceRemoveFlags",
            manual_page="deployment/install.md",
        ),
    ),
)

AGENT = CliCommand(
    name="acme-manager-client",
    summary="Run the ACME Manager agent, which requests, installs and renews this host's certificates.",
    details="With a command, the program runs that command and exits.",
    arguments="[COMMAND]",
    examples=(
        "sync --automatic  # give each new site HTTPS after a reload",
        "sync              # follow added and removed sites now",
        "status            # show the certificates, and what is served",
        "setup --undo      # revert the most recent change",
        "--dry-run         # show what the agent's next run would do",
        "--client.once     # run the agent once, for example from cron",
    ),
    main_flags=("client.config-path", "client.once", "config-check", "dry-run", "json", "log.level"),
    flags_class="acme_manager.agent.flags:AgentFlags",
    manual_page="deployment/agent.md",
    commands=(
        CliCommand(
            name="sync",
            summary="Make the certificates follow the sites of nginx, Apache or HAProxy.",
            details="Run the command as root after you have added or removed a site or a name. With --automatic, "
            "additions follow each reload of the web server from then on. Otherwise the command shows a "
            "plan, and asks once. SITE is any name of a site, and limits the plan. The exit code is 3 if a part has "
            "failed, or waits for a person.",
            arguments="[SITE…]",
            max_arguments=None,
            examples=("--automatic", "", "--dry-run", "shop.example.com --yes"),
            flags_class="acme_manager.agent.cli.sync_flags:SyncFlags",
            manual_page="getting-started/manage-sites.md",
        ),
        _define_agent_command(
            "status",
            "[NAME…]",
            "Show this host's certificates: days left, next renewal and pending actions.",
            _NAME_ARGUMENT_HELP,
            flags=("json",),
            examples=("", "--json"),
        ),
        _define_agent_command(
            "list",
            "[NAME…]",
            "List the certificates on the server that this API token can read.",
            _NAME_ARGUMENT_HELP,
            flags=("json",),
            examples=("", "--json"),
        ),
        _define_agent_command(
            "get",
            "NAME…",
            "Print a certificate and its chain as PEM.",
            f"{_NAME_ARGUMENT_HELP} With --json, the output includes the private key if the server generated it.",
            flags=("json",),
            examples=("www.example.com > www.pem",),
        ),
        _define_agent_command(
            "renew",
            "NAME…",
            "Renew certificates now.",
            f"{_NAME_ARGUMENT_HELP} The agent service then installs the new certificates.",
            flags=("json", "yes", "dry-run"),
            examples=("www.example.com",),
        ),
        _define_agent_command(
            "accept-server-key",
            "NAME…",
            "Install a key from the server for a certificate whose key has been on this host.",
            f"{_NAME_ARGUMENT_HELP} Run the command as root, after 'acme-manager certificate move-key ID --to server'.",
            flags=("json", "dry-run"),
            examples=("www.example.com",),
        ),
        _define_agent_command(
            "revoke",
            "NAME…",
            "Revoke certificates and delete them on the server.",
            f"{_NAME_ARGUMENT_HELP} The command asks for confirmation.",
            flags=("json", "yes", "dry-run"),
            examples=("letsencrypt/www.example.com",),
        ),
        _define_agent_command(
            "delete",
            "NAME…",
            "Delete certificates on the server, and their files on this host.",
            f"{_NAME_ARGUMENT_HELP} The command asks for confirmation. It also revokes a private CA's client "
            "certificates. With common.revoke_on_delete, it revokes all certificates (true) or none (false).",
            flags=("json", "yes", "dry-run", "remove-entry"),
            examples=("www.example.com", "www.example.com --remove-entry"),
        ),
        _define_agent_command(
            "deliver",
            "DESTINATION…",
            "Deploy certificates to destinations, such as appliances, now.",
            "DESTINATION is a name under 'destinations' in the agent's configuration. With --dry-run, the command "
            "only tests the login and shows what would change.",
            flags=("json", "dry-run"),
            examples=("firewall --dry-run", "firewall"),
            manual_page="deployment/agent.md",
        ),
        _define_agent_command(
            "run-hooks",
            "[NAME…]",
            "Run the deploy hooks of installed certificates now, to test the hooks.",
            f"{_NAME_ARGUMENT_HELP} The command runs post_cmd_run, needs no server, and changes no certificate. The "
            "exit code is 5 if a hook fails.",
            flags=("json", "dry-run"),
            examples=("", "www.example.com --client.config-path=new-config.yml"),
            manual_page="deployment/agent.md",
        ),
        _define_agent_command(
            "report",
            "PATH…",
            "Add certificates found in files to the server's discovered certificates.",
            "PATH is a certificate file, a directory, or the XML output of 'nmap --script ssl-cert -oX'.",
            flags=("password-file", "dry-run"),
            examples=("/etc/ssl/private scan.xml",),
            manual_page="certificates/endpoints.md",
        ),
        _define_agent_command(
            "eab",
            "[CLIENT…]",
            "Print this API token's External Account Binding (EAB) credentials.",
            "An ACME client uses them to order from the built-in ACME server. With the name of a client, the command "
            "prints the complete setup for that client.",
            flags=("json",),
            examples=("", "certbot"),
            manual_page="deployment/acme-server.md",
        ),
        _define_agent_command(
            "upgrade",
            "",
            "Upgrade the agent to the version that the server offers.",
            "Run it as root. With --dry-run, the command only compares the versions.",
            flags=("dry-run",),
            examples=("--dry-run", ""),
        ),
        CliCommand(
            name="setup",
            summary="Enroll this host, install a certificate and configure the web server.",
            details="The install command on a certificate's page in the web UI runs setup for you. setup reads the "
            "enrollment token from ACME_MANAGER_CODE or asks for it, and shows each change before making it.",
            arguments="[SITE]",
            max_arguments=1,
            examples=(
                "--retry                  # continue after you have fixed a failure",
                "--undo                   # revert the most recent change",
                "--undo shop.example.com  # revert one site",
                "--stop-old-client        # stop certbot's renewals after a migration",
                "--server=https://acme.example.com:8989",
            ),
            main_flags=("all", "dry-run", "retry", "stop-old-client", "undo", "yes"),
            flags_class="acme_manager.agent.cli.setup_flags:SetupFlags",
            manual_page="deployment/install.md",
        ),
        _SERVICE_COMMAND,
        CliCommand(
            name="relay",
            summary="Pass HTTP-01 challenges to the server. systemd runs this command.",
            details="The install command enables the relay's socket if a name on this host needs the relay.",
            examples=("",),
            manual_page="certificates/http-01.md",
        ),
        HELP_COMMAND,
        VERSION_COMMAND,
    ),
)
