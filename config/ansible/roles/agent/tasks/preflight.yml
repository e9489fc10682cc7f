---
- name: Check the names of the variables
  ansible.builtin.import_role:
    name: acme_manager.deploy.variables
  vars:
    variables_role: agent

- name: Read the host name
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", platform]
  when: ansible_facts.nodename is undefined

- name: Read the installed configuration
  ansible.builtin.import_tasks: read_files.yml

- name: Protect a manual installation
  ansible.builtin.assert:
    that: agent_adopt | bool or not _agent_is_unmanaged
    fail_msg: >-
      The role has not written /etc/acme-manager/client-config.yml. Copy that file's settings and the service's flags
      into the role's variables, and run the playbook once with '-e agent_adopt=true'.
    quiet: true

- name: Find the server
  ansible.builtin.import_tasks: find_server.yml
