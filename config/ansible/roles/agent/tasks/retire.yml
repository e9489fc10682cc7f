---
- name: Stop the agent
  ansible.builtin.systemd:
    name: acme-manager-client
    state: stopped
    enabled: false
  register: _agent_stop
  failed_when: _agent_stop is failed and 'Could not find the requested service' not in _agent_stop.msg

- name: Remove the host from the server
  ansible.builtin.import_tasks: clean_up.yml
  when: _agent_has_server

# The file is deleted last, because a repeated run needs the token's ID.
- name: Delete the token
  ansible.builtin.file:
    path: /etc/acme-manager/token
    state: absent

- name: Report the files that stay
  ansible.builtin.debug:
    msg: >-
      The agent is retired. The certificates and keys in {{ _agent_old_config.common.certificate_dir }} stay, and will expire.
      Delete the files when no service uses them.
  when: _agent_old_config.common.certificate_dir is defined
