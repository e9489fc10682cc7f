---
- name: Check the names of the variables
  ansible.builtin.import_role:
    name: acme_manager.deploy.variables
  vars:
    variables_role: server

- name: Require one, three or five nodes
  ansible.builtin.assert:
    that:
      - inventory_hostname in _server_nodes
      - _server_nodes | length in [1, 3, 5]
    fail_msg: List one, three or five hosts, including this host, in the group acme_manager_servers or in acme_manager_nodes.
    quiet: true

- name: Require strong secrets
  ansible.builtin.assert:
    that:
      - acme_manager_api_key | length >= 32
      - server_metrics_api_key is undefined or server_metrics_api_key | length >= 32
      - server_metrics_api_key is undefined or server_metrics_api_key | trim != acme_manager_api_key | trim
      - server_tls_secret is match(_server_secret_pattern)
      - server_ring_keys is not string and server_ring_keys | length > 0
      - server_storage_secret is defined or 'storage' in server_config
      - server_storage_secret is undefined or server_storage_secret is match(_server_secret_pattern)
    fail_msg: Generate the secret that the assertion names with 'openssl rand -base64 32'. server_ring_keys is a list.
    quiet: true
  vars:
    _server_secret_pattern: "[A-Za-z0-9+/]{43}=$"

- name: Require a public key for backups
  ansible.builtin.assert:
    that: server_backup_recipient | trim is match('(age1[a-z0-9]+|ssh-.+)?$')
    fail_msg: Set server_backup_recipient to one public key, which starts with 'age1' or 'ssh-'. Keep the private key off the nodes.
    quiet: true

- name: Require a listener that the role can reach
  ansible.builtin.assert:
    that:
      - server_config.tls.client_ca_file is undefined
      - server_flags | select('search', 'server.listen-address|server.tls-client-ca-file') | length == 0
    fail_msg: The role supports neither mutual TLS nor --server.listen-address. To change the port, set acme_manager_port.
    quiet: true

- name: Read the node's addresses
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", network]
  when: ansible_facts.all_ipv4_addresses is undefined

- name: Require an address that belongs to the node
  ansible.builtin.assert:
    that: _server_address in _server_own_addresses
    fail_msg: >-
      {{ _server_address }} is not an IP address of this host. In the inventory, set the host's acme_manager_address to
      one of: {{ _server_own_addresses | join(', ') }}.
    quiet: true
  vars:
    _server_own_addresses: "{{ ansible_facts.all_ipv4_addresses + ansible_facts.all_ipv6_addresses }}"

- name: Read the installed configuration
  ansible.builtin.slurp:
    src: /etc/acme-manager/{{ item }}
  loop: [config.yml, storage.secret]
  register: _server_old_files
  failed_when: false # a new node has no files
  no_log: true

- name: Protect a manual installation
  ansible.builtin.assert:
    that: server_adopt | bool or not _server_old_config_text | acme_manager.deploy.is_unmanaged
    fail_msg: >-
      The role has not written /etc/acme-manager/config.yml. Copy that file's settings and secrets, .env and the
      service's flags into the role's variables, and run the playbook once with '-e server_adopt=true'.
    quiet: true

- name: Require a readable configuration
  ansible.builtin.fail:
    msg: >-
      /etc/acme-manager/config.yml is not valid YAML, so the role can't check for changed secrets and removed issuers. Correct
      the file. To replace the file without these checks, run the playbook once with '-e server_adopt=true'.
  when: _server_has_damaged_config and not server_adopt | bool

# In check mode, the node does not get a new key, so the role `agent` can't preview tokens.
- name: Record what the node lacks
  ansible.builtin.set_fact:
    _server_lacks_api_key: "{{ ansible_check_mode and _server_api_key_hash not in _server_old_config_text }}"
    _server_is_new: "{{ _server_old_config_text | length == 0 }}"

- name: Report a new cluster
  ansible.builtin.debug:
    msg: >-
      No node has a configuration, so the role creates a new, empty cluster. If the nodes replace a lost cluster, follow
      'Restore with Ansible' in docs/operations/backup.md before you enroll hosts.
  when:
    - _server_is_embedded and inventory_hostname == _server_nodes | first
    - _server_nodes | map('extract', hostvars) | map(attribute='_server_is_new', default=false) is all

- name: Protect the storage secret
  ansible.builtin.assert:
    that: _server_old_storage_secret in ['', _server_files['storage.secret'] | trim]
    fail_msg: >-
      server_storage_secret differs from /etc/acme-manager/storage.secret, without which the data can't be decrypted.
      Set the variable to the content of that file.
    quiet: true
  when: "'storage.secret' in _server_files"

- name: Refuse changes that would cut the node off
  ansible.builtin.fail:
    msg: "{{ _server_errors | join(' ') }}"
  when: _server_errors | length > 0
  vars:
    _server_errors: >-
      {{ _server_old_config
         | acme_manager.deploy.unsafe_server_changes(_server_config_text | from_yaml, server_allow_new_tls_secret | bool) }}

- name: List the settings that change
  ansible.builtin.debug:
    msg: "{{ _server_old_config | acme_manager.deploy.changed_settings(_server_config_text | from_yaml) }}"
  when: _server_old_config_text not in ['', _server_config_text]

- name: Plan the packages
  ansible.builtin.import_role:
    name: acme_manager.deploy.packages
    tasks_from: plan
  vars:
    packages_names: "{{ _server_packages }}"

- name: Read the node's state
  acme_manager.deploy.node_info:
    port: "{{ _server_port }}"
  register: _server_state

- name: Protect the issuers
  when: _server_removed_issuers | length > 0 and not server_allow_issuer_removal | bool
  block:
    - name: Find the removed issuers that have no certificates
      acme_manager.deploy.issuer_info:
        issuers: "{{ _server_removed_issuers }}"
        port: "{{ _server_port }}"
        pin: "{{ _server_state.pin }}"
        api_key: "{{ acme_manager_api_key }}"
      register: _server_issuers
      when: _server_state.ready

    - name: Refuse to remove an issuer that may have certificates
      ansible.builtin.fail:
        msg: >-
          server_config no longer has these issuers, so their certificates would not be renewed:
          {{ _server_needed_issuers | join(', ') }}. Restore the issuers. If 'acme-manager certificate list --issuer NAME'
          shows no certificate that you need, run the playbook once with '-e server_allow_issuer_removal=true'.
      when: _server_needed_issuers | length > 0
      vars:
        _server_needed_issuers: "{{ _server_removed_issuers | difference(_server_issuers.unused | default([])) }}"

- name: Require all running nodes in the inventory
  ansible.builtin.fail:
    msg: >-
      The inventory lacks running nodes of this cluster, which would keep their old settings and admin API keys:
      {{ _server_unlisted_members | join(', ') }}. Add the nodes to the inventory, or first follow 'Remove a node' in
      docs/installation/high-availability.md.
  when: _server_unlisted_members | length > 0
  vars:
    _server_unlisted_members: >-
      {{ _server_state.running_members | default([])
         | acme_manager.deploy.unlisted_members(_server_old_config, _server_config_text | from_yaml) }}
