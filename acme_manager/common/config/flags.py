"""The server's flags. A field has its flag's default; durations are in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs

from acme_manager.common.config.flag_types import Flag, FlagValue, flag, flag_group
from acme_manager.common.errors import make_flag_error

MEMBERLIST_FLAG_PREFIX = "ring.memberlist."
_NO_EFFECT = "has no effect; accepted so that existing unit files keep working."
DEFAULT_LEADER_LEASE_SECONDS = 6.0
MAX_LEADER_LEASE_SECONDS = 15.0
_MIN_INTERVAL_SECONDS = 0.001  # the shortest interval, to prevent accidental busy loops


def _declare_memberlist_flag(name: str, default: FlagValue, help: str, **limits: Any) -> Flag:
    own = name in {"advertise-addr", "bind-addr", "nodename"}
    return Flag(name=MEMBERLIST_FLAG_PREFIX + name, default=default, help=f"Gossip: {help}", own=own, **limits)


def _declare_ignored_flag(name: str, default: FlagValue) -> Flag:
    return _declare_memberlist_flag(name, default, _NO_EFFECT)


MEMBERLIST_FLAGS = (
    _declare_memberlist_flag("nodename", "", "name of this node. Empty: the value of --ring.instance-id."),
    _declare_memberlist_flag("randomize-node-name", True, "has no effect; a node always keeps its name."),
    _declare_memberlist_flag(
        "stream-timeout", 2.0, "timeout for a TCP exchange with another node.", low=_MIN_INTERVAL_SECONDS
    ),
    _declare_memberlist_flag(
        "retransmit-factor",
        4,
        "how often a message is resent. The count is this factor times the logarithm of the number of nodes.",
        low=1,
    ),
    _declare_memberlist_flag("join", (), "a node to join, as host:port; may be given several times."),
    _declare_memberlist_flag(
        "min-join-backoff", 1.0, "initial delay between attempts to join the cluster.", low=_MIN_INTERVAL_SECONDS
    ),
    _declare_memberlist_flag(
        "max-join-backoff", 60.0, "maximum delay between attempts to join the cluster.", low=_MIN_INTERVAL_SECONDS
    ),
    _declare_ignored_flag("max-join-retries", 10),
    _declare_ignored_flag("abort-if-fast-join-fails", False),
    _declare_ignored_flag("abort-if-join-fails", False),
    _declare_memberlist_flag("rejoin-interval", 60.0, "how often to rejoin, to heal a split cluster. 0: never.", low=0),
    _declare_memberlist_flag("left-ingesters-timeout", 300.0, "how long to remember nodes that have left.", low=0),
    _declare_ignored_flag("obsolete-entries-timeout", 30.0),
    _declare_memberlist_flag(
        "leave-timeout", 20.0, "timeout for announcing a shutdown to other nodes, capped at 2s.", low=0
    ),
    _declare_memberlist_flag(
        "gossip-interval", 0.2, "how often to send pending updates to other nodes.", low=_MIN_INTERVAL_SECONDS
    ),
    _declare_memberlist_flag("gossip-nodes", 3, "number of nodes that each round of messages is sent to.", low=1),
    _declare_memberlist_flag(
        "pullpush-interval", 30.0, "how often to exchange the full state with another node.", low=0
    ),
    _declare_memberlist_flag(
        "gossip-to-dead-nodes-time", 30.0, "how long to keep sending updates to a node that appears to be down.", low=0
    ),
    _declare_memberlist_flag(
        "dead-node-reclaim-time",
        0.0,
        "how long after a node fails a node at another address may take its name. 0: immediately.",
        low=0,
    ),
    _declare_ignored_flag("message-history-buffer-bytes", 0),
    _declare_ignored_flag("compression-enabled", True),
    _declare_ignored_flag("notify-interval", 0.0),
    _declare_memberlist_flag("advertise-addr", "", "address to advertise to other nodes. Empty: the listen address."),
    _declare_memberlist_flag("advertise-port", 7946, "port to advertise to other nodes."),
    _declare_memberlist_flag(
        "cluster-label", "", "name that must match on all nodes of a cluster; messages with another label are ignored."
    ),
    _declare_memberlist_flag(
        "cluster-label-verification-disabled",
        False,
        "accept messages with a different cluster label, or without a label.",
    ),
    _declare_ignored_flag("broadcast-timeout-for-local-updates-on-shutdown", 10.0),
    _declare_ignored_flag("watch-prefix-buffer-size", 128),
    _declare_memberlist_flag("bind-addr", (), "address to listen on. 0.0.0.0: all IPv4 addresses."),
    _declare_memberlist_flag("bind-port", 7946, "port to listen on."),
    _declare_ignored_flag("packet-dial-timeout", 0.5),
    _declare_ignored_flag("packet-write-timeout", 0.5),
    _declare_ignored_flag("max-concurrent-writes", 5),
    _declare_ignored_flag("acquire-writer-timeout", 1.0),
    _declare_ignored_flag("transport-debug", False),
    _declare_memberlist_flag(
        "delegate-version", 0, "memberlist delegate protocol version to announce. Serf requires 5.", low=0, high=5
    ),
    _declare_ignored_flag("tls-enabled", False),
    _declare_ignored_flag("tls-cert-path", ""),
    _declare_ignored_flag("tls-key-path", ""),
    _declare_ignored_flag("tls-ca-path", ""),
    _declare_ignored_flag("tls-server-name", ""),
    _declare_ignored_flag("tls-cipher-suites", ""),
    _declare_ignored_flag("tls-min-version", ""),
    _declare_ignored_flag("tls-insecure-skip-verify", False),
)
"""Gossip settings that unit files of existing clusters may have. Names and types are the Go original's.

The defaults are those it actually uses, even if its help says otherwise.
"""


def list_ineffective_flags(given: Mapping[str, FlagValue]) -> list[str]:
    """Return the flags that are set, but have no effect. Raises ConfigInvalid if one would promise what isn't done.

    `given` is `Flags.ring_memberlist`.
    """
    if given["tls-enabled"]:
        message = (
            "isn't supported: remove this flag. Gossip between nodes is encrypted without it (see common.ring_keys)"
        )
        raise make_flag_error(f"--{MEMBERLIST_FLAG_PREFIX}tls-enabled", message)
    return [
        f"--{declared.name}"
        for declared in MEMBERLIST_FLAGS
        if declared.help.endswith(_NO_EFFECT)
        and given[declared.name.removeprefix(MEMBERLIST_FLAG_PREFIX)] != declared.default
    ]


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Flags:
    """The server's command line."""

    log_level: str = flag("log.level", "info", "Log level: debug, info, warn or error. Anything else means info.")
    log_format: str = flag("log.format", "logfmt", "Log format: logfmt or json. Anything else means logfmt.")

    listen_address: str = flag(
        "server.listen-address", ":8989", "Address to serve HTTP on: host:port, or :port for all addresses."
    )
    advertise_url: str = flag(
        "server.advertise-url",
        "",
        "URL at which other nodes reach this node, for example through a reverse proxy. Empty: the listen address.",
        common=False,
        own=True,
    )
    tls_cert_file: str = flag("server.tls-cert-file", "", "File with the server's TLS certificate and chain.")
    tls_key_file: str = flag("server.tls-key-file", "", "File with the server's TLS private key.")
    tls_client_ca_file: str = flag(
        "server.tls-client-ca-file",
        "",
        "File with CA certificates. If set, clients must present a TLS certificate issued by one of these CAs.",
    )
    tls_alpn_address: str = flag(
        "server.tls-alpn-address",
        "",
        "Additional address for answering TLS-ALPN-01 challenges: host:port or :port. Empty: none.",
        common=False,
    )
    self_signed_names: str = flag(
        "server.self-signed-names",
        "",
        "Comma-separated DNS names to add to the self-signed certificate, such as the name of a Kubernetes Service.",
        common=False,
    )
    proxy_protocol_from: str = flag(
        "server.proxy-protocol-from",
        "",
        "Comma-separated IP addresses and networks of proxies that send the PROXY protocol header.",
        common=False,
    )
    agent_packages: str = flag(
        "server.agent-packages",
        "",
        "Directory with the agent's .deb and .rpm packages, which hosts download from this server. Empty: the "
        "packages shipped with the server.",
        common=False,
    )
    http_read_timeout: int = flag(
        "server.http-read-timeout", 300, "Seconds a client may take to send a whole request. 0: no limit.", low=0
    )
    http_read_header_timeout: int = flag(
        "server.http-read-header-timeout",
        10,
        "Seconds a client may take to send the request headers. 0: same as --server.http-read-timeout.",
        low=0,
    )
    shutdown_delay: float = flag(
        "server.shutdown-delay",
        0.0,
        "How long to keep serving requests after a stop signal, while /ready fails, so that load balancers can stop "
        "sending requests first.",
        low=0,
        high=30,
        common=False,
    )

    config_path: str = flag("config-path", "config.yml", "Path of the configuration file.", own=True)
    env_config_path: str = flag(
        "env-config-path",
        ".env",
        "Optional file with environment variables (NAME=VALUE). The process environment takes precedence.",
        own=True,
    )
    config_check: bool = flag("config-check", False, "Validate the configuration file, then exit.")
    config_check_lenient: bool = flag(
        "config-check.lenient",
        False,
        "With --config-check: fail only for errors that stop the server from starting, and warn about the rest.",
        common=False,
    )
    health: bool = flag(
        "health",
        False,
        "Check whether the server on this host responds, then exit with 0 (healthy) or 1. Pass the same --server.* "
        "flags as the running server.",
    )
    health_rollout: bool = flag(
        "health.rollout",
        False,
        "With --health: also require that the node has fully joined its cluster, as /ready/rollout does.",
        common=False,
    )
    version: bool = flag("version", False, "Print the version, then exit.")

    check_renewal_interval: float = flag(
        "check-renewal-interval",
        1800.0,
        "How often to check for certificates that are due for renewal.",
        low=_MIN_INTERVAL_SECONDS,
    )
    check_config_interval: float = flag(
        "check-config-interval",
        30.0,
        "How often to check the configuration file for changes.",
        low=_MIN_INTERVAL_SECONDS,
    )
    check_token_interval: float = flag(
        "check-token-interval", 60.0, "How often to check for expired API tokens.", low=_MIN_INTERVAL_SECONDS
    )
    check_issuer_interval: float = flag(
        "check-issuer-interval",
        600.0,
        "How often to check that each configured CA (issuer) is reachable.",
        low=_MIN_INTERVAL_SECONDS,
    )

    ring_instance_id: str = flag(
        "ring.instance-id", "", "Unique name of this node in the cluster. Empty: the host name.", own=True
    )
    ring_instance_addr: str = flag(
        "ring.instance-addr",
        "",
        "IP address at which other nodes reach this node. Empty: detected automatically.",
        own=True,
    )
    ring_instance_port: int = flag(
        "ring.instance-port",
        7946,
        "TCP and UDP port for gossip between cluster nodes. 0: any free port.",
        low=0,
        high=65535,
    )
    ring_join_members: str = flag(
        "ring.join-members", "", "Cluster nodes to join: host:port, separated by commas.", own=True
    )
    ring_heartbeat_period: float = flag(
        "ring.heartbeat-period",
        5.0,
        "How often this node updates its heartbeat, which the /ring status page shows.",
        low=_MIN_INTERVAL_SECONDS,
    )
    ring_heartbeat_timeout: float = flag(
        "ring.heartbeat-timeout",
        60.0,
        "One third of the time that a node may be down before it is excluded from the quorum for leader election. "
        "With 1m, a node is excluded after 3 minutes.",
        low=_MIN_INTERVAL_SECONDS,
    )
    ring_leader_lease: float = flag(
        "ring.leader-lease",
        DEFAULT_LEADER_LEASE_SECONDS,
        "How long the other nodes wait for a silent leader before they elect another, from 2s to 15s. A longer lease "
        "tolerates longer stalls, but delays the failover after a crash.",
        low=2.0,
        high=MAX_LEADER_LEASE_SECONDS,
        common=False,
    )
    ring_instance_interface_names: str = flag(
        "ring.instance-interface-names",
        "",
        "Comma-separated network interfaces on which to detect this node's address. Empty: all.",
        common=False,
        own=True,
    )
    ring_force_new_cluster: bool = flag(
        "ring.force-new-cluster",
        False,
        "Recover from quorum loss: let this node become leader without the other nodes. Use this flag only if most "
        "nodes are permanently lost, and remove it after one start.",
        common=False,
        own=True,
    )
    ring_keep_instance_in_ring_on_shutdown: bool = flag(
        "ring.keep-instance-in-ring-on-shutdown",
        True,
        "After a shutdown, keep this node in the list of cluster members, marked LEAVING, instead of removing it.",
        common=False,
    )
    ring_memberlist: Mapping[str, FlagValue] = flag_group(MEMBERLIST_FLAG_PREFIX, MEMBERLIST_FLAGS)

    storage_start_empty: str = flag(
        "storage.start-empty",
        "",
        "After the loss of all stored data: start a new cluster without any data, instead of waiting for a restore. "
        "The value is the ID of the lost cluster, which the server logs, so the flag has no effect on later losses.",
        common=False,
        own=True,
    )

    cleanup: bool = flag(
        "cleanup",
        False,
        "Periodically revoke and delete certificates that a renewal has replaced.",
    )
    cleanup_interval: float = flag(
        "cleanup.interval",
        3600.0,
        "With --cleanup: how often to check storage for certificates that a renewal has replaced.",
        low=_MIN_INTERVAL_SECONDS,
    )
    cleanup_cert_expire_days: int = flag(
        "cleanup.cert-expire-days",
        10,
        "With --cleanup: revoke and delete an old, already renewed certificate this many days before it expires. "
        "Certificates still in use on a host are kept.",
        low=0,
        high=36500,
    )
    cleanup_cert_revoke_last_version: bool = flag(
        "cleanup.cert-revoke-last-version",
        False,
        "With --cleanup: also revoke and delete a current certificate that is about to expire and was not renewed.",
    )
    cleanup_dry_run: bool = flag(
        "cleanup.dry-run",
        False,
        "Print which old certificates --cleanup would revoke or delete, and why, then exit.",
        common=False,
    )
    audit_keep: float = flag(
        "audit.keep",
        9600 * 3600.0,
        "How long to keep audit log entries before deleting them.",
        low=3600.0,
        common=False,
    )

    backup_recipient: tuple[str, ...] = flag(
        "backup.recipient",
        (),
        "For backup: age or SSH public key to encrypt the backup to. Repeat the flag for several keys.",
        common=False,
    )
    backup_interval: float = flag(
        "backup.interval",
        0.0,
        "For the backup command: how often your scheduler runs it, such as 24h. The server raises an alert if the next "
        "backup is late. 0: one-time backup.",
        low=0,
        common=False,
    )
    backup_from: str = flag(
        "backup.from",
        "",
        "For backup: host name or address of a running node whose embedded storage to read, over the network. Needs "
        "the storage secret, but no local data. Empty: this host's storage.",
        common=False,
    )
    backup_keep: int = flag(
        "backup.keep",
        0,
        "For backup into a directory: afterwards delete all but this many of this cluster's newest backups there. 0: "
        "keep all.",
        low=0,
        common=False,
    )
    backup_keep_for: float = flag(
        "backup.keep-for",
        0.0,
        "With --backup.keep: also keep all backups that are younger than this, such as 720h. Older backups are deleted "
        "before the new backup is written, to free disk space.",
        low=0,
        high=876_000 * 3600.0,
        common=False,
    )
    backup_previous_cluster: tuple[str, ...] = flag(
        "backup.previous-cluster",
        (),
        "With --backup.keep: ID of a cluster whose backups count as this cluster's, and are deleted in turn. 'unknown' "
        "selects backups without an ID in their name. Repeat the flag for several clusters.",
        common=False,
    )
    backup_identity_file: str = flag(
        "backup.identity-file",
        "",
        "For restore: file with the age or SSH private key that decrypts the backup.",
        common=False,
    )
    backup_passphrase_file: str = flag(
        "backup.passphrase-file",
        "",
        "For restore: file with the passphrase of --backup.identity-file, if the key is encrypted.",
        common=False,
    )
    backup_replace: bool = flag(
        "backup.replace",
        False,
        "For restore: first delete ACME Manager's existing data, which is everything under the storage paths that "
        "certificate_prefix and token_prefix set in config.yml, except for facts such as revocations and compromised "
        "keys. The command saves a safety copy of that data.",
        common=False,
    )
    backup_skip_safety_copy: bool = flag(
        "backup.skip-safety-copy",
        False,
        "For restore with --backup.replace: erase the existing data without saving a copy of it.",
        common=False,
    )

    allow_unverified_plugins: bool = flag(
        "allow-unverified-plugins", False, "Run plugins that have no checksum in common.plugins.", common=False
    )
    account_rollover: str = flag(
        "account.rollover",
        "",
        "Rotate the ACME account key of the issuer with this name, then exit.",
        low=1,
        common=False,
    )
    dns_list: bool = flag("dns.list", False, "List the supported DNS providers and how each was tested, then exit.")
    dns_show: str = flag("dns.show", "", "Print a .env template for the DNS provider with this name, then exit.", low=1)
    dns_check: str = flag(
        "dns.check",
        "",
        "Test a DNS provider by creating and deleting a TXT record, then exit. Format: PROVIDER:ZONE, such as "
        "ovh:example.com.",
        low=1,
    )
    notifications_test: str = flag(
        "notifications.test",
        "",
        "Send a test notification to the receiver with this name in common.notifications, then exit.",
        low=1,
        common=False,
    )
    dev: bool = flag(
        "dev", False, "Run in development mode, with local storage and a local test CA. Needs no configuration."
    )
    dev_data: str = flag(
        "dev.data", "", "With --dev: directory to keep data in. Empty: a temporary directory, deleted on exit."
    )
    dev_first_certificate: str = flag(
        "dev.first-certificate",
        "demo.example.test",
        "With --dev: domain to issue a certificate for at startup. Empty: none.",
    )
