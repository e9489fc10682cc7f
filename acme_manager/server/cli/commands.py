"""The commands of `acme-manager-server`: the source of its help, man page and shell completions."""

from __future__ import annotations

from acme_manager.common.cli.commands import HELP_COMMAND, VERSION_COMMAND, CliCommand

_FILE_FLAGS = ("config-path", "env-config-path")
_NODE_FLAGS = (*_FILE_FLAGS, "ring.instance-addr", "ring.instance-port", "ring.join-members")
_DRY_RUN_FLAGS_CLASS = "acme_manager.server.cli.data.storage_flags:DryRunFlags"


def _define_storage_command(name: str, summary: str, details: str, argument: str = "", example: str = "") -> CliCommand:
    argument_count = 1 if argument else 0
    return CliCommand(
        name=name,
        summary=summary,
        details=details,
        arguments=argument,
        min_arguments=argument_count,
        max_arguments=argument_count,
        examples=(example,),
        flags_class=_DRY_RUN_FLAGS_CLASS,
        shown_flags=(*_NODE_FLAGS, "dry-run"),
        manual_page="certificates/own-ca.md" if name.startswith("ca-") else "installation/storage.md",
    )


_STORAGE_COMMAND = CliCommand(
    name="storage",
    summary="Inspect, snapshot or repair embedded storage.",
    details="Run these commands on a node, with the same flags as its server.",
    arguments="COMMAND",
    min_arguments=1,
    examples=("status", "snapshot /var/backups"),
    shown_flags=_NODE_FLAGS,
    manual_page="installation/storage.md",
    commands=(
        CliCommand(
            name="status",
            summary="Show the storage nodes and their problems.",
            details="The exit code is 1 if there is a problem.",
            examples=("", "--json"),
            flags_class="acme_manager.server.cli.data.storage_status:StatusFlags",
            shown_flags=(*_NODE_FLAGS, "json"),
            manual_page="installation/storage.md",
        ),
        _define_storage_command(
            "create",
            "Initialize the storage of a new cluster without waiting for all nodes.",
            "Nodes that are unreachable now can join later.",
        ),
        _define_storage_command(
            "forget",
            "Remove a permanently lost node from the storage cluster.",
            "'storage status' shows the addresses of the nodes.",
            "ADDRESS",
            "10.0.0.3",
        ),
        _define_storage_command(
            "recover",
            "Continue with this node's data after most nodes have lost their disks.",
            "All servers must be running, the affected ones with empty disks. Changes that had not reached this node "
            "are lost.",
        ),
        _define_storage_command(
            "snapshot",
            "Save a snapshot of the whole storage.",
            "If FILE is a directory, a new file is created in it. Restoring the snapshot requires the storage secret.",
            "FILE",
            "/var/backups",
        ),
        _define_storage_command(
            "restore-snapshot",
            "Replace the whole storage with a snapshot.",
            "The current data is saved to a new snapshot first. For a backup, use the command 'restore' instead.",
            "FILE",
            "storage.snap",
        ),
        _define_storage_command(
            "ca-request",
            "Write a CSR for the private CA's intermediate, to be signed by your own root CA.",
            "Import the signed certificate with 'storage ca-import'.",
            "FILE",
            "intermediate.csr",
        ),
        CliCommand(
            name="ca-import",
            summary="Import an intermediate certificate or a CRL signed by your own root CA.",
            details="FILE contains the intermediate, the root certificate and the root's CRL, or only a new CRL.",
            arguments="FILE",
            min_arguments=1,
            max_arguments=1,
            examples=("signed.pem", "root.crl"),
            flags_class="acme_manager.server.cli.data.storage_flags:CaImportFlags",
            shown_flags=(*_NODE_FLAGS, "dry-run", "drop-revocations", "yes"),
            manual_page="certificates/own-ca.md",
        ),
        _define_storage_command(
            "reset",
            "Move this node's data aside, so that the node rejoins the cluster empty.",
            "Stop the server on this node first. The other nodes must be running.",
        ),
    ),
)

SERVER = CliCommand(
    name="acme-manager-server",
    summary="Run an ACME Manager server, which issues, stores and renews certificates.",
    details="With a command, the program runs that command and exits.",
    arguments="[COMMAND]",
    examples=(
        "--dev                              # try it, with a test CA",
        "init                               # set up a production server",
        "backup-schedule --folder=/mnt/nas  # copy the daily backups to a mount",
        "--config-check                     # validate an edited configuration",
        "--config-path=config.yml           # run the server without systemd",
    ),
    main_flags=("config-check", "config-path", "dev", "dev.data", "log.level", "server.listen-address"),
    flags_class="acme_manager.common.config.flags:Flags",
    manual_page="index.md",
    commands=(
        CliCommand(
            name="init",
            summary="Create this node's configuration, or change an existing one.",
            details="On a terminal, init asks for every setting that no flag provides. If a configuration exists, "
            "only the settings named by flags change.",
            examples=("", "--contact=admin@example.com --ca=letsencrypt --challenge=http-01", "--private-ca"),
            flags_class="acme_manager.server.cli.installation.init_questions:InitFlags",
            manual_page="installation/install.md",
        ),
        CliCommand(
            name="invite",
            summary="Invite other hosts to join the cluster as nodes.",
            details="Run it on a running node. For each address, it prints a join command and a one-time code.",
            arguments="ADDRESS…",
            max_arguments=None,
            examples=("10.0.0.2 10.0.0.3",),
            flags_class="acme_manager.server.cli.installation.invite:InviteFlags",
            manual_page="installation/install.md",
        ),
        CliCommand(
            name="join",
            summary="Add this host to a cluster as a new node.",
            details="Run 'acme-manager-server invite' on a running node first. HOST is that node's address or URL. "
            "join asks for the one-time code, and copies the cluster's configuration and secrets to this host.",
            arguments="HOST",
            min_arguments=1,
            max_arguments=1,
            examples=("https://10.0.0.1:8989",),
            flags_class="acme_manager.server.cli.installation.join:JoinFlags",
            manual_page="installation/install.md",
        ),
        CliCommand(
            name="api-key",
            summary="Rotate an admin API key on all nodes, or create one.",
            details="PURPOSE selects the key by its 'purpose' in common.api_keys, and is optional if there is only "
            "one key. The old key stays valid for the time set by --overlap.",
            arguments="[PURPOSE]",
            max_arguments=1,
            examples=("", "anna@example.com --new", "--end-old"),
            flags_class="acme_manager.server.cli.installation.api_key:ApiKeyFlags",
            manual_page="access/roles.md",
        ),
        CliCommand(
            name="kubernetes-secret",
            summary="Generate a cluster's secrets into a Kubernetes Secret.",
            details="The Helm chart runs this command in a Job. An existing Secret is never changed. The ConfigMap "
            "gets the nodes' CA certificate and public key pin.",
            arguments="SECRET CONFIGMAP",
            min_arguments=2,
            max_arguments=2,
            examples=("acme-manager-secrets acme-manager-ca",),
            flags_class="acme_manager.server.cli.installation.kubernetes_secret:KubernetesSecretFlags",
            manual_page="installation/kubernetes.md",
        ),
        CliCommand(
            name="backup-schedule",
            summary="Turn on daily backups, or change their folders and keys.",
            details="Run the command as root on each node with embedded storage. The server restarts if systemd "
            "must give it access to a folder.",
            examples=("", "--folder=/mnt/nas"),
            flags_class="acme_manager.server.cli.installation.backup_schedule:BackupScheduleFlags",
            manual_page="operations/backup.md",
        ),
        CliCommand(
            name="backup",
            summary="Write an encrypted backup of all data in storage.",
            details="If FILE is a directory, a new file is created in it; - is standard output. With embedded storage, "
            "the backup has the content and the keys of a daily backup. With --backup.recipient, which Vault "
            "requires, the result is a data-only backup, without config.yml or .env.",
            arguments="FILE",
            min_arguments=1,
            max_arguments=1,
            examples=(
                "/var/backups",
                '/var/backups --backup.recipient="$(age-keygen -y backup-key.txt)"',
            ),
            flags_class=_DRY_RUN_FLAGS_CLASS,
            shown_flags=(
                *_FILE_FLAGS,
                "backup.recipient",
                "backup.interval",
                "backup.keep",
                "backup.keep-for",
                "backup.previous-cluster",
                "backup.from",
                "ring.force-new-cluster",
                "dry-run",
            ),
            manual_page="operations/backup.md",
        ),
        CliCommand(
            name="restore",
            summary="Restore a server, or only its data, from a backup.",
            details="Run it on one host, before you start the server there. Without a configuration on that host, the "
            "command asks for the storage secret, and also restores the configuration and the server's identity. If "
            "FILE is a directory, its newest backup is restored, unless the directory has backups of several "
            "clusters; - is standard input. If the restore is interrupted, run it again.",
            arguments="FILE",
            min_arguments=1,
            max_arguments=1,
            examples=(
                "backup.age",
                "backup.age --backup.secret-file=storage.secret --start",
                "backup.age --backup.identity-file=backup-key.txt",
            ),
            flags_class="acme_manager.server.cli.data.storage_flags:RestoreFlags",
            shown_flags=(
                *_FILE_FLAGS,
                "backup.secret-file",
                "backup.test-copy",
                "start",
                "backup.identity-file",
                "backup.passphrase-file",
                "backup.replace",
                "backup.skip-safety-copy",
                "ring.force-new-cluster",
                "dry-run",
            ),
            manual_page="operations/backup.md",
        ),
        CliCommand(
            name="backup-key",
            summary="Print the age private key that is derived from a storage secret.",
            details="The program age and earlier releases need this key to read a backup that the secret opens.",
            examples=("--backup.secret-file=/etc/acme-manager/storage.secret",),
            flags_class="acme_manager.server.cli.data.backup_keys:BackupKeyFlags",
            manual_page="operations/backup.md",
        ),
        _STORAGE_COMMAND,
        HELP_COMMAND,
        VERSION_COMMAND,
    ),
)
