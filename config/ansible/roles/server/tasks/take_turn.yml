---
- name: Stop if the previous node has failed
  ansible.builtin.import_tasks: require_no_failure.yml

- name: Update {{ _server_current_node }}
  ansible.builtin.include_tasks: update.yml
  when: inventory_hostname == _server_current_node
