---
- name: Verify the deployment
  when: agent_state == 'present' and not ansible_check_mode
  block:
    - name: Wait until the certificates are verified
      acme_manager.deploy.agent_status:
        certificates: "{{ _agent_identities }}"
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
        _agent_exclusive: true
      when:
        - _agent_token.has_other_rights | default(false)
        - agent_pull_only | bool or _agent_status.undeclared | length == 0
