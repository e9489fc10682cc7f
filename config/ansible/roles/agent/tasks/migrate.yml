---
# The steps of an install command. A host without a site that can get a certificate stays unenrolled.
- name: Find the server
  ansible.builtin.import_tasks: find_server.yml

- name: Create an enrollment token
  acme_manager.deploy.enrollment_token:
    url: "{{ _agent_admin_url }}"
    pin: "{{ _agent_admin_pin }}"
    api_key: "{{ acme_manager_api_key }}"
    owner: "{{ agent_owner }}"
    issuer: "{{ agent_issuer }}"
    server_keys: "{{ agent_server_keys }}"
  delegate_to: "{{ _agent_node.item | default('localhost') }}"
  become: false
  throttle: 5 # sshd allows ten sessions on a connection
  register: _agent_enrollment
  failed_when: false # the next task shows the error, which no_log would hide
  no_log: true

- name: Report an enrollment token error
  ansible.builtin.fail:
    msg: "{{ _agent_enrollment.msg }}"
  when: _agent_enrollment.id is undefined

- name: Propose the host's certificates
  block:
    - name: Submit the proposal
      acme_manager.deploy.host_migration:
        state: proposed
        url: "{{ _agent_enrollment_url }}"
        pin: "{{ _agent_pin }}"
        enrollment_token: "{{ _agent_enrollment.secret }}"
        timeout: "{{ agent_timeout }}"
  always:
    - name: Confirm the proposal, or cancel the enrollment token
      acme_manager.deploy.migration_decision:
        url: "{{ _agent_admin_url }}"
        pin: "{{ _agent_admin_pin }}"
        api_key: "{{ acme_manager_api_key }}"
        id: "{{ _agent_enrollment.id }}"
        site_names: "{{ agent_site_names }}"
      delegate_to: "{{ _agent_node.item | default('localhost') }}"
      become: false
      throttle: 5 # sshd allows ten sessions on a connection
      register: _agent_decision

- name: Order the certificates, and switch the sites
  acme_manager.deploy.host_migration:
    state: migrated
    timeout: "{{ agent_timeout }}"
  when: _agent_decision.confirmed

- name: Record whether the host is enrolled
  ansible.builtin.set_fact:
    _agent_is_enrolled: "{{ _agent_decision.confirmed }}"
