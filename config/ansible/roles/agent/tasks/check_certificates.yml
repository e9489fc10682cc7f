---
- name: Require certificates
  ansible.builtin.assert:
    that:
      - agent_certificates | length > 0 or _agent_trusted_roots | length > 0
      - agent_certificates | rejectattr('install', 'defined') | rejectattr('domain', 'defined') | length == 0
      - agent_certificates | rejectattr('install', 'defined') | rejectattr('issuer', 'defined') | length == 0
      - agent_certificates | selectattr('install', 'defined') | rejectattr('install') | length == 0
      - agent_config.certificate is undefined
    fail_msg: >-
      List all certificates in agent_certificates, each with 'install: NAME', or with a domain and an issuer. The list can be
      empty only with agent_config.common.trust. To retire the agent, set agent_state to absent.
    quiet: true

- name: Protect the certificates from a forgotten list
  ansible.builtin.fail:
    msg: >-
      agent_certificates is empty, but the host has certificates. To remove all certificates from the agent's configuration,
      run the playbook once with '-e agent_allow_certificate_removal=true'.
  when:
    - agent_certificates | length == 0 and not agent_allow_certificate_removal | bool
    - _agent_old_config.certificate | default(_agent_old_plays, true) | length > 0

- name: Refuse a second list of certificates for the host
  ansible.builtin.fail:
    msg: >-
      This playbook has already given the host these certificates: {{ _agent_applied_identities | join(', ') }}. A host has
      one agent, which deletes certificates that are not listed. Put all of the host's certificates into one agent_certificates.
  when: _agent_applied_identities is defined and _agent_applied_identities | sort != _agent_identities | sort

- name: Record the host's certificates
  ansible.builtin.set_fact:
    _agent_applied_identities: "{{ _agent_identities }}"
    _agent_unshared_ids: "{{ [] if _agent_shares_keys else [agent_owner] | product(_agent_requested) | map('join', '/') | list }}"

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
      certificate for its own key. Give each host's entry a different 'name', or request the certificate on the
      server, and list it as 'install: NAME'.
    quiet: true

- name: Protect the certificates of other playbooks
  ansible.builtin.fail:
    msg: >-
      agent_certificates lacks {{ _agent_foreign_removals | join(', ') }}. A host has one agent, which deletes certificates that
      are not listed. Put all of the host's certificates into one agent_certificates. To delete the certificates, run the playbook
      once with '-e agent_allow_certificate_removal=true'.
  when: _agent_foreign_removals | length > 0 and not agent_allow_certificate_removal | bool
  vars:
    _agent_foreign_removals: "{{ _agent_old_plays | acme_manager.deploy.foreign_removals(_agent_identities, _agent_play) }}"

- name: List the settings that change
  ansible.builtin.debug:
    msg: >-
      {{ _agent_old_config | acme_manager.deploy.changed_settings(_agent_config_text | from_yaml)
         + _agent_old_config | acme_manager.deploy.certificate_changes(_agent_config_text | from_yaml) }}
  when: _agent_old_config_text not in ['', _agent_config_text]
