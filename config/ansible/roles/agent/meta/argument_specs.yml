---
argument_specs:
  main:
    short_description: Install the agent and its certificates, and wait until the certificates are verified
    description: Runs the entry points C(install) and C(verify). Call them separately to configure a service in between.
    options: &options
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
      agent_owner:
        description: The team or service that owns the host's token and certificates.
        type: str
        required: true
      agent_state:
        description: C(present) needs a certificate, or C(common.trust) in C(agent_config). C(absent) retires the agent, and keeps the certificate files.
        type: str
        choices: [present, absent]
        default: present
      agent_certificates:
        description: The list C(certificate) of the agent's configuration, with hooks in C(post_cmd_run). An entry is a request, or has C(install).
        type: list
        elements: dict
        default: []
      agent_config:
        description: The other sections of the agent's configuration, such as C(common) and C(destinations).
        type: dict
        default: {}
      agent_pull_only:
        description: Treat every entry as if it had C(install).
        type: bool
        default: false
      agent_require_served:
        description: Fail unless a service serves each certificate.
        type: bool
        default: true
      agent_unserved_certificates:
        description: Exceptions to C(agent_require_served), such as client certificates, by name or as C(ISSUER/DOMAIN).
        type: list
        elements: str
        default: []
      agent_url:
        description: The server's URL, such as that of a load balancer. If empty, the agent gets the addresses and the pin of the nodes.
        type: str
        default: ""
      agent_pinned_key:
        description: The public key pin for C(agent_url), if the host does not trust the server's certificate.
        type: str
        default: ""
      agent_flags:
        description: Additional flags of the service.
        type: list
        elements: str
        default: []
      agent_variables:
        description: Environment variables of the service, such as C(HTTPS_PROXY).
        type: dict
        default: {}
        no_log: true
      agent_token_duration:
        description: >-
          The lifetime of each secret. If this variable and agent_token_renewable_for are both auto, the host gets an
          agent token, which does not expire. Otherwise, auto means 90d. A change applies at the next enrollment.
        type: str
        default: auto
      agent_token_renewable_for:
        description: >-
          How long the agent can renew its token. If you set agent_token_duration, auto means 10y. A change applies at
          the next enrollment.
        type: str
        default: auto
      agent_timeout:
        description: Seconds to wait for the installation, and again for the verification.
        type: int
        default: 300
      agent_reenroll:
        description: Give the host a new token secret in this run, also if its token was revoked.
        type: bool
        default: false
      agent_adopt:
        description: Replace a configuration and a token that the role has not written.
        type: bool
        default: false
      agent_test_hooks:
        description: Run a changed C(post_cmd_run) once, and install the new configuration only if the hook succeeds.
        type: bool
        default: true
      agent_allow_certificate_removal:
        description: Accept that this play removes certificates that only another play or playbook has listed, or all certificates.
        type: bool
        default: false
      agent_site_names:
        description: For the entry point C(sites), all names of the sites that your templates render.
        type: list
        elements: str
        default: []
      agent_site_tasks:
        description: For the entry point C(sites), the path of your task file that renders the sites and reloads the web server.
        type: str
        default: ""
      agent_prune_sites:
        description: For the entry point C(sites), also drop the names and certificates of removed sites.
        type: bool
        default: false
      agent_automatic_sync:
        description: >-
          For the entry point C(sites), turn automatic sync on or off. The host then gets the certificates of its sites between
          two runs, and edits no site. By default, the role keeps the host's setting.
        type: bool
        default: null
      agent_issuer:
        description: For the entry point C(sites), the issuer of a new host's certificates. Required if there are several issuers.
        type: str
        default: ""
      agent_server_keys:
        description: For the entry point C(sites), let the server generate a new host's keys, so that the hosts of a pool share certificates.
        type: bool
        default: false
  sites:
    short_description: Enroll a web host, and make its certificates follow the sites that your templates render
    options: *options
  install:
    short_description: Install and enroll the agent, and wait until the certificate files exist
    options: *options
  verify:
    short_description: After the entry point install, wait until the certificates are served
    options: *options
