---
- name: Install the agent and its certificates
  ansible.builtin.import_tasks: install.yml

- name: Verify the certificates
  ansible.builtin.import_tasks: verify.yml
