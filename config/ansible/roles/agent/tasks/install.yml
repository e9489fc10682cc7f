---
# An include, so that `run_once` chooses among the hosts that the role applies to.
- name: Check the variables against the host and the cluster
  ansible.builtin.include_tasks: preflight.yml

- name: Retire the agent
  ansible.builtin.include_tasks: retire.yml
  when: agent_state == 'absent'

- name: Deploy the agent
  ansible.builtin.include_tasks: deploy.yml
  when: agent_state == 'present'
