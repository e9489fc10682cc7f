---
- name: Require certificates
  ansible.builtin.assert:
    that:
      - agent_certificates | length > 0 # a token without names would be unrestricted
      - agent_certificates | rejectattr('domain', 'defined') | length == 0
      - agent_certificates | rejectattr('issuer', 'defined') | length == 0
      - agent_config.certificate is undefined
    fail_msg: List all certificates in agent_certificates, at least one, and each with a domain and an issuer.
    quiet: true

- name: Refuse a second list of certificates for the host
  ansible.builtin.fail:
    msg: >-
      This playbook has already given the host these certificates: {{ _agent_applied_identities | join(', ') }}. A host has
      one agent, which deletes certificates that are not listed. Put all of the host's certificates into one agent_certificates.
  when: _agent_applied_identities is defined and _agent_applied_identities | sort != _agent_identities | sort

- name: Record the host's certificates
  ansible.builtin.set_fact:
    _agent_applied_identities: "{{ _agent_identities }}"
    _agent_unshared_ids: "{{ [] if _agent_shares_keys else [agent_owner] | product(_agent_identities) | map('join', '/') | list }}"

- name: Collect the unshared certificates of all hosts # noqa: run-once[task] with the free strategy, each host repeats the task
  ansible.builtin.set_fact:
    _agent_all_unshared_ids: >-
      {{ ansible_play_hosts_all | map('extract', hostvars) | map(attribute='_agent_unshared_ids', default=[]) | flatten }}
  run_once: true

- name: Refuse one certificate with several keys
  ansible.builtin.assert:
    that: _agent_all_unshared_ids | select('in', _agent_unshared_ids) | length == _agent_unshared_ids | length
    fail_msg: >-
      Another host also declares one of {{ _agent_unshared_ids | join(', ') }}, and each host would replace the
      certificate for its own key. Give each host's entry a different 'name', or set agent_pull_only.
    quiet: true

- name: Read the host name
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", platform]
  when: ansible_facts.nodename is undefined

- name: Read the installed configuration
  ansible.builtin.slurp:
    src: /etc/acme-manager/{{ item }}
  loop: [client-config.yml, token]
  register: _agent_old_files
  failed_when: false # a new host has no files
  no_log: true

- name: Protect a manual installation
  ansible.builtin.assert:
    that: agent_adopt | bool or not _agent_is_unmanaged
    fail_msg: >-
      The role has not written /etc/acme-manager/client-config.yml. Copy that file's settings and the service's flags
      into the role's variables, and run the playbook once with '-e agent_adopt=true'.
    quiet: true

- name: List the settings that change
  ansible.builtin.debug:
    msg: >-
      {{ _agent_old_config_text | from_yaml | acme_manager.deploy.changed_settings(_agent_config_text | from_yaml)
         + _agent_old_config_text | from_yaml | acme_manager.deploy.certificate_changes(_agent_config_text | from_yaml) }}
  when: _agent_old_config_text not in ['', _agent_config_text]

- name: Read the state of the nodes # noqa: run-once[task] with the free strategy, each host repeats the task
  acme_manager.deploy.node_info:
    port: "{{ _agent_port }}"
  delegate_to: "{{ item }}"
  loop: "{{ _agent_nodes }}"
  run_once: true
  ignore_unreachable: true
  register: _agent_node_states

- name: Require a server
  ansible.builtin.assert:
    that:
      - _agent_urls | length > 0
      - _agent_has_server or ansible_check_mode
      - _agent_node | length == 0 or _agent_node.item in _agent_nodes
    fail_msg: >-
      No node in the group acme_manager_servers or in acme_manager_nodes is ready. Start the nodes, and use a separate
      play for each cluster. For a server that is not in the inventory, set agent_url.
    quiet: true

- name: Require a lasting way to verify the server
  ansible.builtin.assert:
    that: (agent_url ~ agent_pinned_key) | length > 0 or _agent_node.self_signed | default(true)
    fail_msg: The nodes have their own certificate, whose key may change. Set agent_url to a name in that certificate.
    quiet: true
