---
argument_specs:
  main:
    short_description: Set up, reconfigure and upgrade the nodes of an ACME Manager cluster
    description: New and stopped nodes start together. Running nodes change one at a time, and the first failure stops the rollout.
    options:
      acme_manager_api_key:
        description: The admin API key with which Ansible manages the tokens of hosts. Hosts with agents never get the key.
        type: str
        required: true
        no_log: true
      acme_manager_release_dir:
        description: The absolute path of a release on the control node. If unset, the package repositories of the host are used.
        type: str
      acme_manager_version:
        description: The version to install. Required unless C(acme_manager_release_dir) has exactly one version.
        type: str
      acme_manager_nodes:
        description: The inventory names of all nodes of the cluster. If unset, the group C(acme_manager_servers).
        type: list
        elements: str
      acme_manager_address:
        description: An inventory variable of each node, with the IP address that nodes and agents connect to. If unset, C(ansible_host).
        type: str
      acme_manager_port:
        description: The HTTPS port of all nodes. If unset, 8989.
        type: int
      acme_manager_unrelated_variables:
        description: Names of your own variables that the roles would otherwise refuse as misspelled, or report as unknown.
        type: list
        elements: str
      server_config:
        description: The content of C(config.yml). The role adds the secrets, the node addresses and, without C(storage), embedded storage.
        type: dict
        required: true
      server_storage_secret:
        description: The secret of embedded storage, 32 bytes in base64. Required unless C(server_config) has C(storage).
        type: str
        no_log: true
      server_tls_secret:
        description: The secret from which the nodes derive their TLS key, 32 bytes in base64.
        type: str
        required: true
        no_log: true
      server_ring_keys:
        description: The gossip encryption keys, each 32 bytes in base64.
        type: list
        elements: str
        required: true
        no_log: true
      server_metrics_api_key:
        description: A read-only API key of at least 32 characters, with which Prometheus gets all labels of the metrics.
        type: str
        no_log: true
      server_variables:
        description: The content of C(.env), such as DNS provider credentials.
        type: dict
        default: {}
        no_log: true
      server_files:
        description: The text of further files in C(/etc/acme-manager), such as CA bundles, by file name.
        type: dict
        default: {}
        no_log: true
      server_flags:
        description: Additional flags of the service.
        type: list
        elements: str
        default: []
      server_install_lego:
        description: Install C(acme-manager-lego), which most DNS providers need, if the release directory or repository has that package.
        type: bool
        default: true
      server_extra_packages:
        description: Further packages of the release.
        type: list
        elements: str
        default: []
      server_backup_recipient:
        description: >-
          The public age or SSH key for a daily backup job on this node, which writes to C(/var/lib/acme-manager-backup).
          If empty, the role schedules no job.
        type: str
        default: ""
      server_timeout:
        description: Seconds to wait for a node to become ready.
        type: int
        default: 300
      server_adopt:
        description: Replace a configuration that the role has not written.
        type: bool
        default: false
      server_allow_new_tls_secret:
        description: Accept a changed C(server_tls_secret). Agents can't connect until the role C(agent) has given them the new pin.
        type: bool
        default: false
      server_allow_issuer_removal:
        description: Accept that an issuer with certificates is removed or renamed. Its certificates are no longer renewed.
        type: bool
        default: false
