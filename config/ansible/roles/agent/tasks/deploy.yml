---
- name: Check the list of certificates
  ansible.builtin.import_tasks: check_certificates.yml

- name: Install or upgrade the agent
  ansible.builtin.import_tasks: package.yml

- name: Validate the configuration
  acme_manager.deploy.service_config:
    service: acme-manager-client
    config: "{{ _agent_config_text }}"
    variables: "{{ _agent_variables_text }}"
    flags: "{{ _agent_flags }}"
  check_mode: true
  changed_when: false
  when: not (ansible_check_mode and packages_plan is changed)

- name: Enroll the host
  ansible.builtin.import_tasks: token.yml
  vars:
    _agent_token_step: enroll
  when: _agent_has_server

- name: Write the token
  ansible.builtin.copy:
    content: "{{ _agent_token.secret }}\n"
    dest: /etc/acme-manager/token
    owner: root
    group: root
    mode: "0600"
    backup: "{{ _agent_is_unmanaged }}"
  when: _agent_token.secret | default('') | length > 0
  diff: false
  no_log: true

- name: Clean up after the replaced token
  ansible.builtin.import_tasks: clean_up.yml
  when: _agent_token.id is defined and _agent_old_token_id not in ['', _agent_token.id]

- name: Save the agent's files for a rollback
  acme_manager.deploy.file_snapshot:
    save: [/etc/default/acme-manager-client, /etc/acme-manager/client-config.yml, /etc/acme-manager/ansible-plays.json]
  register: _agent_snapshot
  no_log: true

- name: Configure the agent
  block:
    - name: Test changed hooks, and write the configuration
      acme_manager.deploy.service_config:
        service: acme-manager-client
        config: "{{ _agent_config_text }}"
        variables: "{{ _agent_variables_text }}"
        flags: "{{ _agent_flags }}"
        backup: "{{ _agent_is_unmanaged }}"
        validate: false
        test_hooks: "{{ _agent_changed_hooks if agent_test_hooks | bool else [] }}"
        timeout: "{{ agent_timeout }}"
      register: _agent_written_config
  rescue:
    - name: Undo the change of the token
      ansible.builtin.import_tasks: restore_rights.yml

    - name: Report the configuration error
      ansible.builtin.fail:
        msg: "{{ _agent_written_config.msg }}"

- name: Record which plays list the certificates
  ansible.builtin.copy:
    content: "{{ _agent_old_plays | acme_manager.deploy.record_play(_agent_identities, _agent_play) | to_nice_json }}\n"
    dest: /etc/acme-manager/ansible-plays.json
    mode: "0600"

- name: Start the agent
  ansible.builtin.systemd:
    name: acme-manager-client
    state: "{{ 'restarted' if _agent_written_config.restart_required else 'started' }}"
    enabled: true
  register: _agent_service
  when: not (ansible_check_mode and packages_plan is changed)

- name: Wait for the agent
  block:
    - name: Wait until the certificates are installed
      acme_manager.deploy.agent_status:
        certificates: "{{ _agent_identities or _agent_trusted_roots }}"
        installs: "{{ [] if _agent_pending_rights else _agent_rights.installs }}"
        state: installed
        retry: "{{ _agent_service is not changed }}"
        timeout: "{{ agent_timeout }}"
      when: not ansible_check_mode
  rescue:
    # An agent that reaches the server may have ordered certificates, which the previous files would delete.
    - name: Roll back connection settings that don't work
      ansible.builtin.include_tasks: roll_back.yml
      when:
        - ansible_failed_result.disconnected | default(false)
        - _agent_written_config.restart_required
        - _agent_old_config_text | length > 0 and _agent_token.id == _agent_old_token_id

    - name: Report the agent's error
      ansible.builtin.fail:
        msg: "{{ ansible_failed_result.msg }}"
