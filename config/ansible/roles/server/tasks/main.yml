---
# Ansible rejects this task in strategies that let hosts run ahead, where all nodes would restart together.
- name: Require the linear strategy
  ansible.builtin.pause:
    seconds: 1
  when: false

- name: Record the nodes that take part
  ansible.builtin.set_fact:
    _server_batch: "{{ ansible_play_batch | select('in', _server_nodes) | list }}"

- name: Check the variables against the node
  ansible.builtin.import_tasks: preflight.yml

- name: Stop if a node has failed
  ansible.builtin.import_tasks: require_no_failure.yml

# New embedded storage waits for all nodes, and a node that is down can't cause an outage.
- name: Start the nodes that are not running
  ansible.builtin.include_tasks: start.yml
  when: not _server_state.running

- name: Update the running nodes one at a time, and the leader last
  ansible.builtin.include_tasks: take_turn.yml
  loop: >-
    {{ _server_batch | map('extract', hostvars) | selectattr('_server_state.running')
       | sort(attribute='_server_state.ready,_server_state.leader') | map(attribute='inventory_hostname') }}
  loop_control:
    loop_var: _server_current_node

- name: Stop if the last node has failed
  ansible.builtin.import_tasks: require_no_failure.yml

- name: Configure the backup job
  ansible.builtin.include_tasks: "{{ 'enable_backups.yml' if server_backup_recipient else 'disable_backups.yml' }}"
