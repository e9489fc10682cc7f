---
- name: Find the server, if this run has skipped the entry point install
  ansible.builtin.include_tasks: preflight.yml
  when: _agent_old_files is undefined

- name: Verify the deployment
  when: agent_state == 'present' and not ansible_check_mode
  block:
    - name: Make the agent report what the services serve now
      ansible.builtin.systemd:
        name: acme-manager-client
        state: reloaded
      changed_when: false

    - name: Wait until the certificates are verified
      acme_manager.deploy.agent_status:
        certificates: "{{ _agent_identities }}"
        installs: "{{ _agent_rights.installs }}"
        state: "{{ 'served' if agent_require_served | bool else 'healthy' }}"
        unserved: "{{ agent_unserved_certificates }}"
        without_hook: "{{ _agent_config_text | from_yaml | acme_manager.deploy.certificates_without_hook }}"
        retry: true
        timeout: "{{ agent_timeout }}"
      register: _agent_status
      changed_when: _agent_status is changed or _agent_written_config | default({}) is changed
      notify: Make the ACME Manager agent report

    - name: Remove the rights that the token no longer needs
      ansible.builtin.include_tasks: token.yml
      vars:
        _agent_token_step: narrow
      when: _agent_token.has_other_rights | default(false)

    - name: Require that the server sees no outage
      acme_manager.deploy.host_health:
        url: "{{ _agent_admin_url }}"
        pin: "{{ _agent_admin_pin }}"
        api_key: "{{ acme_manager_api_key }}"
        owner: "{{ agent_owner }}"
        host: "{{ inventory_hostname }}"
        token_id: "{{ _agent_token.id | default(_agent_old_token_id) }}"
        served_count: "{{ _agent_status.served_count }}"
        unlisted: "{{ _agent_status.unlisted | union(_agent_removed) }}"
        timeout: "{{ agent_timeout }}"
      delegate_to: "{{ _agent_node.item | default('localhost') }}"
      become: false
      throttle: 5 # sshd allows ten sessions on a connection
