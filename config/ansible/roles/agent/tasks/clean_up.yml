---
- name: Revoke the previous token, and remove outdated host entries
  acme_manager.deploy.host_cleanup:
    url: "{{ _agent_admin_url }}"
    pin: "{{ _agent_admin_pin }}"
    api_key: "{{ acme_manager_api_key }}"
    owner: "{{ agent_owner }}"
    host: "{{ inventory_hostname }}"
    inventory: "{{ groups.all }}"
    reported_names: "{{ [ansible_facts.nodename] + _agent_old_config.destinations | default([], true) | map(attribute='name') | list }}"
    old_id: "{{ _agent_old_token_id }}"
    new_id: "{{ _agent_token.id if agent_state == 'present' else '' }}"
  delegate_to: "{{ _agent_node.item | default('localhost') }}"
  become: false
  throttle: 5 # sshd allows ten sessions on a connection
