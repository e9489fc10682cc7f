"""The agent's flags, including those of the Go original. Each field has its flag's default; durations are seconds."""

from __future__ import annotations

from pathlib import Path

import attrs

from acme_manager.common.config.flag_types import flag
from acme_manager.common.errors import make_setting_error
from acme_manager.common.util.files import read_single_value_file

DEFAULT_URL = "http://localhost:8989/api/v1"
UNLIMITED = "unlimited"
PASSWORD_HINT = "To read protected files as they are, save the password in a file and add --password-file=FILE."  # noqa: S105
_MIN_INTERVAL_SECONDS = 0.001  # zero would be a busy loop


@attrs.frozen(kw_only=True)
class AgentFlags:
    """The agent's command line."""

    log_level: str = flag("log.level", "info", "Log level: debug, info, warn or error. Anything else means info.")
    log_format: str = flag("log.format", "logfmt", "Log format: logfmt or json. Anything else means logfmt.")

    listen_address: str = flag(
        "server.listen-address", ":8989", "Address to serve /metrics on: host:port, or :port. Empty: disabled."
    )
    tls_cert_file: str = flag("server.tls-cert-file", "", "File with the TLS certificate and chain for /metrics.")
    tls_key_file: str = flag("server.tls-key-file", "", "File with the TLS private key for /metrics.")
    http_read_timeout: int = flag(
        "server.http-read-timeout", 300, "Seconds that a connection for /metrics may be idle.", low=1
    )
    http_read_header_timeout: int = flag(
        "server.http-read-header-timeout", 10, "Seconds a client may take to send a request for /metrics.", low=1
    )

    pull_only: bool = flag(
        "client.pull-only",
        False,
        "Only download and install certificates that already exist on the server. The agent never orders, changes or "
        "deletes certificates on the server.",
    )
    manager_url: str = flag(
        "client.manager-url",
        DEFAULT_URL,
        "URL of the server, with or without /api/v1. Separate several with commas. Or set ACME_MANAGER_URL.",
    )
    manager_token: str = flag(
        "client.manager-token",
        "",
        "API token. Other users can see it in the process list, so prefer --client.token-file or ACME_MANAGER_TOKEN.",
    )
    token_file: str = flag(
        "client.token-file", "", "File with the API token for the server. The agent rereads the file before each check."
    )
    tls_ca_file: str = flag(
        "client.tls-ca-file",
        "",
        "File with the CA certificates used to verify the server's TLS certificate. Or set ACME_MANAGER_CA_FILE.",
    )
    tls_pinned_key: str = flag(
        "client.tls-pinned-key",
        "",
        "Trust the server by its public key pin (sha256//…, printed by the server's init) instead of by a CA. "
        "Separate several with commas. Or set ACME_MANAGER_PINNED_KEY.",
    )
    client_cert_file: str = flag(
        "client.tls-cert-file",
        "",
        "File with a TLS client certificate, if the server requires one. Or set ACME_MANAGER_CLIENT_CERT_FILE.",
    )
    client_key_file: str = flag(
        "client.tls-key-file",
        "",
        "File with the private key of the TLS client certificate. Or set ACME_MANAGER_CLIENT_KEY_FILE.",
    )
    tls_skip_verify: bool = flag(
        "client.tls-skip-verify", False, "Do not verify the server's certificate. For tests only."
    )
    config_path: str = flag("client.config-path", "client-config.yml", "Path of the agent's configuration file.")
    check_config_interval: float = flag(
        "client.check-config-interval",
        300.0,
        "How often the agent rereads its configuration, asks the server for new certificates, and installs them. "
        "A duration such as 5m.",
        low=_MIN_INTERVAL_SECONDS,
    )
    cleanup_enabled: bool = flag(
        "client.cleanup-enabled",
        False,
        "Remove files that the agent wrote for certificates that are neither on the server nor in the configuration.",
    )
    cleanup_interval: float = flag(
        "client.cleanup-interval",
        1800.0,
        "With --client.cleanup-enabled: how often to remove the files of deleted certificates.",
        low=_MIN_INTERVAL_SECONDS,
    )
    max_deletions: str = flag(
        "client.max-deletions",
        "1",
        "Safety limit: how many certificates the agent may delete on the server at once, after you remove them from "
        "the agent's configuration. A number or 'unlimited'. If more are due, the agent deletes none.",
    )
    once: bool = flag(
        "client.once", False, "Request, renew and install certificates once, then exit. Useful with cron."
    )
    dry_run: bool = flag(
        "dry-run", False, "Print what the agent would change and why, then exit without changing anything."
    )
    import_from: str = flag(
        "import", "", "Import certificates and keys from this directory, such as /etc/letsencrypt, then exit.", low=1
    )
    password_file: str = flag(
        "password-file",
        "",
        "File with the password of the PKCS#12 files and encrypted keys that --import and the report command read.",
    )
    json: bool = flag("json", False, "Print JSON instead of tables.")
    yes: bool = flag(
        "yes",
        False,
        "Skip the confirmation prompt of the revoke and delete commands. With the renew command, order the "
        "certificate even if the preflight check (such as DNS and CAA) finds a problem.",
    )
    remove_entry: bool = flag(
        "remove-entry", False, "With the delete command: also remove the certificate from the configuration file."
    )
    config_check: bool = flag("config-check", False, "Validate the configuration file, then exit.")
    config_check_lenient: bool = flag(
        "config-check.lenient",
        False,
        "With --config-check: fail only for errors that stop the agent from starting, and warn about the rest.",
        common=False,
    )
    version: bool = flag("version", False, "Print the version, then exit.")

    def read_password(self) -> str:
        """Return the password in --password-file, or an empty string without that flag. Raises ConfigInvalid."""
        try:
            return read_single_value_file(self.password_file) if self.password_file else ""
        except ValueError as error:
            raise make_setting_error("--password-file", f"'{self.password_file}' can't be read: {error}") from None

    @property
    def secret_files(self) -> tuple[Path, ...]:
        """The files with secrets that the flags refer to."""
        return tuple(Path(name) for name in (self.token_file, self.client_key_file, self.tls_key_file) if name)

    @property
    def deletion_limit(self) -> int | None:
        """`max_deletions` as a number; None means unlimited. Raises ValueError."""
        if self.max_deletions == UNLIMITED:
            return None
        if not (self.max_deletions.isascii() and self.max_deletions.isdecimal()):
            raise ValueError(f"'{self.max_deletions}' is neither a number nor '{UNLIMITED}'")
        return int(self.max_deletions)
