---
- name: Stop the agent and its HTTP-01 relay
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: stopped
    enabled: "{{ omit if item == 'acme-manager-client-relay' else false }}"  # only the sockets start the relay
  loop:
    - acme-manager-client
    - acme-manager-client-relay.socket
    - acme-manager-client-relay-public.socket
    - acme-manager-client-relay
  register: _agent_stop
  failed_when: _agent_stop is failed and 'Could not find the requested service' not in _agent_stop.msg

# With these settings, a reinstalled package would open the relay's port again.
- name: Delete the relay's settings
  ansible.builtin.file:
    path: /var/lib/acme-manager-client-relay
    state: absent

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
