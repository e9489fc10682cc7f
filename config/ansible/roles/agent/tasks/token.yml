---
# _agent_token_step is `enroll` before the configuration changes, `narrow` after the verification, or `restore`.
- name: Create or update the host's token
  acme_manager.deploy.host_token:
    url: "{{ _agent_admin_url }}"
    pin: "{{ _agent_admin_pin }}"
    api_key: "{{ acme_manager_api_key }}"
    owner: "{{ agent_owner }}"
    host: "{{ inventory_hostname }}"
    hostname: "{{ ansible_facts.nodename }}"
    installed_id: "{{ _agent_old_token_id if _agent_token_step == 'enroll' else _agent_token.id }}"
    rights: "{{ _agent_token.previous_rights if _agent_token_step == 'restore' else _agent_rights }}"
    exclusive: "{{ _agent_token_step == 'restore' or agent_pull_only | bool }}"
    requested: "{{ _agent_requested }}"
    removed: "{{ _agent_removed }}"
    pending_rights: "{{ _agent_pending_rights }}"
    reenroll: "{{ _agent_token_step == 'enroll' and (agent_reenroll | bool or _agent_is_unmanaged) }}"
    duration: "{{ agent_token_duration }}"
    renewable_for: "{{ agent_token_renewable_for }}"
    unshared: "{{ [] if _agent_shares_keys or _agent_old_config_text == _agent_config_text else _agent_requested }}"
  delegate_to: "{{ _agent_node.item | default('localhost') }}"
  become: false
  throttle: 5 # sshd allows ten sessions on a connection
  register: _agent_token
  failed_when: false # the next task shows the error, which no_log would hide
  no_log: true

- name: Report a token error
  ansible.builtin.fail:
    msg: "{{ _agent_token.msg }}"
  when: _agent_token.id is undefined
