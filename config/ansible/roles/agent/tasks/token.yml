---
- name: Create or update the host's token
  acme_manager.deploy.host_token:
    url: "{{ _agent_admin_url }}"
    pin: "{{ _agent_admin_pin }}"
    api_key: "{{ acme_manager_api_key }}"
    owner: "{{ agent_owner }}"
    host: "{{ inventory_hostname }}"
    hostname: "{{ ansible_facts.nodename }}"
    installed_id: "{{ _agent_token.id if _agent_exclusive else _agent_old_token_id }}"
    rights: "{{ agent_certificates | acme_manager.deploy.token_rights(agent_pull_only | bool) }}"
    exclusive: "{{ _agent_exclusive }}"
    reenroll: "{{ not _agent_exclusive and (agent_reenroll | bool or _agent_is_unmanaged) }}"
    duration: "{{ agent_token_duration }}"
    renewable_for: "{{ agent_token_renewable_for }}"
    unshared: "{{ [] if _agent_shares_keys or _agent_old_config_text == _agent_config_text else _agent_identities }}"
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
