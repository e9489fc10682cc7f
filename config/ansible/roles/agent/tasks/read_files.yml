---
- name: Read the installed configuration
  ansible.builtin.slurp:
    src: /etc/acme-manager/{{ item }}
  loop: [client-config.yml, token, ansible-plays.json]
  register: _agent_old_files
  failed_when: false # a new host has no files
  no_log: true
